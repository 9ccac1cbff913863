//! This shard's links to other servers. `announcer` sends them interest, and `link_delivery`
//! handles their messages.

use super::announcer::Announcer;
use super::link_directory::LinkDirectory;
use super::link_move::MovingLinks;
use super::link_preparation::Preparation;
use super::lost_requests::OpenRequests;
use super::relay::{Edge, Relay};
use super::remote_backpressure::RemoteThrottles;
use super::{LinkPolicy, Outboxes, Router, Traffic};
use crate::account::Accounts;
use crate::interest::{AnnouncedPattern, marker_subject};
use crate::links::{AccountShare, LinkFamily, LinkKey, LinkKind};
use std::collections::BTreeMap;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_protocols::protocol::route::marks::NameHash;
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, writer};

/// The overhead of an interest line: the verb, the spaces, the weight and the line ending.
const INTEREST_FRAME_BYTES: usize = 20;
/// System account requests that each server handles locally, so their interest is not propagated.
const LOCAL_ONLY: [&[u8]; 5] = [
    b"$SYS.REQ.FLUSH.*",
    b"$SYS.REQ.LIST.*",
    b"$SYS.REQ.SILENCE.*",
    b"$SYS.REQ.USER.*.INFO",
    b"$SYS.DEBUG.SUBSCRIBERS",
];

/// The subject to which every nats-server with JetStream subscribes, for electing its meta leader.
pub const NATS_META_VOTE_SUBJECT: &[u8] = b"$NRG.V._meta_";

/// The links of a shard.
#[derive(Debug)]
pub struct Links {
    pub(super) shard: ShardId,
    /// The routes, sorted by slot.
    pub(super) routes: Vec<OpenLink>,
    /// Leaf nodes and gateways (the *edges* of the cluster), indexed by slot. There may be very
    /// many.
    edges: Vec<Option<Box<OpenLink>>>,
    /// The slots of all links in `routes` and `edges`.
    pub(super) by_key: BTreeMap<LinkKey, Slot>,
    /// The links of the other shards.
    pub(super) directory: LinkDirectory,
    pub(super) preparation: Preparation,
    pub(super) moving: MovingLinks,
    pub(super) relay: Option<Box<Relay>>,
    pub(super) throttles: RemoteThrottles,
    pub(super) open_requests: OpenRequests,
    pub(super) announcer: Announcer,
    /// Cumulative traffic per account and link family. Accounts without traffic have no entry.
    traffic: KeyMap<AccountId, [LinkTraffic; 3]>,
    /// The most recent oversized message that has not been logged yet.
    pub oversized: Option<Box<Oversized>>,
}

/// A message that was too large for the other end of a link.
#[derive(Debug)]
pub struct Oversized {
    /// The number of oversized messages since the last report.
    pub count: u64,
    pub link: ConnectionId,
    pub subject: Box<[u8]>,
    pub size: usize,
    pub payload_max: usize,
}

/// One account's message traffic over links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkTraffic {
    pub received: Traffic,
    pub sent: Traffic,
}

impl LinkTraffic {
    pub fn add(&mut self, other: &LinkTraffic) {
        self.received.add(other.received);
        self.sent.add(other.sent);
    }
}

/// A link, as the router sees it.
#[derive(Clone, Debug)]
pub struct OpenLink {
    pub id: ConnectionId,
    pub number: ClientNumber,
    pub kind: LinkKind,
    pub edge: Option<Edge>,
    /// The hash of a route's server ID, or of a gateway's name.
    pub hash: NameHash,
    pub share: AccountShare,
    pub has_headers: bool,
    /// Whether the remote understands Trunkline's protocol extensions.
    pub is_trunkline: bool,
    pub has_traces: bool,
    pub policy: LinkPolicy,
    /// Messages dropped because the link was full.
    pub dropped: u64,
}

impl Links {
    pub(super) fn new(shard: ShardId) -> Links {
        Links {
            shard,
            routes: Vec::new(),
            edges: Vec::new(),
            by_key: BTreeMap::new(),
            directory: LinkDirectory::default(),
            preparation: Preparation::new(shard),
            moving: MovingLinks::default(),
            relay: None,
            throttles: RemoteThrottles::default(),
            open_requests: OpenRequests::default(),
            announcer: Announcer::default(),
            traffic: KeyMap::default(),
            oversized: None,
        }
    }

    pub fn get(&self, slot: Slot) -> Option<&OpenLink> {
        match self.edges.get(slot.index()) {
            Some(Some(edge)) => Some(edge),
            _ => self.routes.get(self.route_index(slot).ok()?),
        }
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut OpenLink> {
        match self.route_index(slot) {
            Ok(index) => self.routes.get_mut(index),
            Err(_) => self.edges.get_mut(slot.index())?.as_deref_mut(),
        }
    }

    /// The leaf nodes and gateways, starting at slot `first`.
    pub fn edges_from(&self, first: Slot) -> impl Iterator<Item = &OpenLink> {
        self.edges
            .iter()
            .skip(first.index())
            .filter_map(Option::as_deref)
    }

    /// The routes.
    pub fn routes(&self) -> impl Iterator<Item = &OpenLink> {
        self.routes.iter()
    }

    pub(super) fn add(&mut self, link: OpenLink) {
        let index = link.id.slot.index();
        self.by_key.insert(link.key(), link.id.slot);
        if let Some(edge) = &link.edge {
            let relay = self.relay.as_mut().expect("a server with edges relays");
            relay.add(&link, edge);

            if self.edges.len() <= index {
                self.edges.resize_with(index + 1, || None);
            }
            self.edges[index] = Some(Box::new(link));
        } else if let Err(index) = self.route_index(link.id.slot) {
            self.routes.insert(index, link);
        }
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Option<OpenLink> {
        self.announcer.end_list(slot);
        let link = match self.route_index(slot) {
            Ok(index) => self.routes.remove(index),
            Err(_) => *self.edges.get_mut(slot.index())?.take()?,
        };
        self.by_key.remove(&link.key());
        Some(link)
    }

    pub fn traffic_for(&self, account: AccountId, family: LinkFamily) -> LinkTraffic {
        self.traffic
            .get(account)
            .map_or_else(LinkTraffic::default, |by_family| by_family[family as usize])
    }

    #[inline]
    pub fn traffic_mut(&mut self, account: AccountId, family: LinkFamily) -> &mut LinkTraffic {
        &mut self.traffic.get_or_default(account)[family as usize]
    }

    /// Panics if the state is inconsistent. The simulators call this after each turn.
    pub fn check_invariants(&self) {
        let Self {
            routes,
            by_key,
            directory,
            preparation,
            moving,
            relay,
            announcer,
            // No invariant applies to these fields.
            shard: _,
            edges: _,
            throttles: _,
            open_requests: _,
            traffic: _,
            oversized: _,
        } = self;

        assert!(routes.is_sorted_by_key(|link| link.id.slot));
        for (key, slot) in by_key {
            assert_eq!(self.get(*slot).map(OpenLink::key), Some(*key));
        }

        announcer.check_invariants(self);
        directory.check_invariants();
        moving.check_invariants(self);
        preparation.check_invariants(self);
        relay.iter().for_each(|relay| relay.check_invariants());
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.routes.is_empty()
    }

    fn route_index(&self, slot: Slot) -> Result<usize, usize> {
        self.routes.binary_search_by_key(&slot, |link| link.id.slot)
    }
}

impl Router {
    /// Whether a link of any shard leads to a nats-server with JetStream.
    pub fn has_foreign_jetstream(&self) -> bool {
        let system = self.interest.accounts().system();
        self.interest
            .has_remote_pattern(system, NATS_META_VOTE_SUBJECT)
    }

    /// Appends a protocol line that is not a message to a link's outbox.
    pub fn write_to_link(&mut self, slot: Slot, line: &[u8]) {
        if let Some(link) = self.links.get(slot) {
            link.write(&mut self.outboxes, |out| out.extend_from_slice(line));
        }
    }
}

impl OpenLink {
    /// The account name as written in this link's protocol lines. Empty on a dedicated link.
    #[inline]
    pub(super) fn account_name<'a>(&self, account: AccountId, accounts: &'a Accounts) -> &'a [u8] {
        match self.share.pinned_account() {
            Some(_) => b"",
            None => accounts.name(account).as_bytes(),
        }
    }

    /// Runs `action` on the outboxes with this link's size limit in effect. That is twice
    /// `pending_max`, because protocol lines may use as much again as messages.
    #[inline]
    pub(super) fn with_limit<T>(
        &self,
        outboxes: &mut Outboxes,
        action: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        outboxes.with_limit(self.policy.pending_max * 2, action)
    }

    /// Like `with_limit`, but for messages, which the link may receive while it migrates.
    #[inline]
    pub(super) fn deliver<T>(
        &self,
        outboxes: &mut Outboxes,
        action: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        self.with_limit(outboxes, |outboxes| {
            outboxes.with_gate_open(self.id.slot, action)
        })
    }

    pub(super) fn write(&self, outboxes: &mut Outboxes, encode: impl FnOnce(&mut Vec<u8>)) {
        self.with_limit(outboxes, |outboxes| outboxes.write(self.id.slot, encode));
    }

    /// Writes an interest line, if it belongs on this link. On a route, `origin` names the cluster
    /// of the leaf node that subscribed, and is otherwise empty.
    pub(super) fn send_interest(
        &self,
        entry: AnnouncedPattern<'_>,
        origin: &[u8],
        weight: u32,
        accounts: &Accounts,
        outboxes: &mut Outboxes,
    ) {
        let AnnouncedPattern {
            account,
            pattern,
            queue,
        } = entry;
        let account_name = self.account_name(account, accounts);

        // The other server would close the link for a longer line.
        let fits =
            origin.len() + account_name.len() + pattern.len() + queue.len() + INTEREST_FRAME_BYTES
                <= LINE_BYTES_MAX;
        let is_local_only = account == accounts.system() && LOCAL_ONLY.contains(&pattern);
        // Leader markers, the subscriptions that advertise a stream's leader, go only to Trunkline
        // routes.
        let accepts_markers = self.kind == LinkKind::Route && self.is_trunkline;

        if fits
            && writer::are_valid_args([account_name, pattern, queue])
            && !is_local_only
            && (accepts_markers || marker_subject(pattern, queue).is_none())
            && self.share.contains(accounts.name(account))
        {
            self.write(outboxes, |out| {
                if self.kind.is_leaf() || !origin.is_empty() {
                    writer::write_leaf_interest(origin, account_name, pattern, queue, weight, out)
                } else {
                    writer::write_interest(account_name, pattern, queue, weight, out)
                }
            });
        }
    }
}
