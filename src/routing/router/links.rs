//! This shard's links to other servers. `announcer` sends them interest, and `link_delivery`
//! handles their messages.

use super::announcer::Announcer;
use super::link_directory::Directory;
use super::link_move::MovingLinks;
use super::link_preparation::Preparation;
use super::lost_requests::OpenRequests;
use super::relay::{Edge, Relay};
use super::remote_backpressure::RemoteHolds;
use super::{LinkPolicy, Outboxes, Router, Traffic};
use crate::account::Accounts;
use crate::interest::{Entry, led_subject};
use crate::links::{Family, LinkKind, LinkName, Share};
use std::collections::BTreeMap;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_protocols::protocol::route::marks::NameHash;
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, writer};

/// The overhead of an interest line: the verb, the spaces, the weight and the line ending.
const INTEREST_FRAME_BYTES: usize = 20;
/// System account requests that each server handles locally, so their interest is not propagated.
const LOCAL_ONLY: [&[u8]; 4] = [
    b"$SYS.REQ.FLUSH.*",
    b"$SYS.REQ.SILENCE.*",
    b"$SYS.REQ.USER.*.INFO",
    b"$SYS.DEBUG.SUBSCRIBERS",
];

/// The subject to which every nats-server with JetStream subscribes, for electing its meta leader.
pub const FOREIGN_VOTES: &[u8] = b"$NRG.V._meta_";

/// The links of a shard.
#[derive(Debug)]
pub struct Links {
    pub(super) shard: ShardId,
    /// The routes, sorted by slot.
    pub(super) all: Vec<OpenLink>,
    /// Leaf nodes and gateways (the *edges* of the cluster), indexed by slot. There may be very
    /// many.
    edges: Vec<Option<Box<OpenLink>>>,
    /// The slots of all links in `all` and `edges`.
    pub(super) named: BTreeMap<LinkName, Slot>,
    /// The links of the other shards.
    pub(super) directory: Directory,
    pub(super) preparation: Preparation,
    pub(super) moving: MovingLinks,
    pub(super) relay: Option<Box<Relay>>,
    pub(super) holds: RemoteHolds,
    pub(super) awaited: OpenRequests,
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
    pub share: Share,
    pub has_headers: bool,
    /// Whether the remote understands Trunkline's protocol extensions.
    pub is_trunkline: bool,
    pub has_traces: bool,
    pub terms: LinkPolicy,
    /// Messages dropped because the link was full.
    pub dropped: u64,
}

impl Links {
    pub(super) fn new(shard: ShardId) -> Links {
        Links {
            shard,
            all: Vec::new(),
            edges: Vec::new(),
            named: BTreeMap::new(),
            directory: Directory::default(),
            preparation: Preparation::new(shard),
            moving: MovingLinks::default(),
            relay: None,
            holds: RemoteHolds::default(),
            awaited: OpenRequests::default(),
            announcer: Announcer::default(),
            traffic: KeyMap::default(),
            oversized: None,
        }
    }

    pub fn get(&self, slot: Slot) -> Option<&OpenLink> {
        match self.edges.get(slot.index()) {
            Some(Some(edge)) => Some(edge),
            _ => self.all.get(self.place_of(slot).ok()?),
        }
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut OpenLink> {
        match self.place_of(slot) {
            Ok(place) => self.all.get_mut(place),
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
    pub fn iter(&self) -> impl Iterator<Item = &OpenLink> {
        self.all.iter()
    }

    pub(super) fn add(&mut self, link: OpenLink) {
        let index = link.id.slot.index();
        self.named.insert(link.name(), link.id.slot);
        if let Some(edge) = &link.edge {
            let relay = self.relay.as_mut().expect("a server with edges relays");
            relay.add(&link, edge);
            self.edges
                .resize_with(self.edges.len().max(index + 1), || None);
            self.edges[index] = Some(Box::new(link));
        } else if let Err(place) = self.place_of(link.id.slot) {
            self.all.insert(place, link);
        }
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Option<OpenLink> {
        self.announcer.end_list(slot);
        let link = match self.place_of(slot) {
            Ok(place) => self.all.remove(place),
            Err(_) => *self.edges.get_mut(slot.index())?.take()?,
        };
        self.named.remove(&link.name());
        Some(link)
    }

    pub fn traffic_by(&self, account: AccountId, family: Family) -> LinkTraffic {
        self.traffic
            .get(account)
            .map_or_else(LinkTraffic::default, |all| all[family as usize])
    }

    #[inline]
    pub fn traffic_mut(&mut self, account: AccountId, family: Family) -> &mut LinkTraffic {
        &mut self.traffic.get_or_default(account)[family as usize]
    }

    /// Panics if the state is inconsistent. The simulators call this after each turn.
    pub fn check_invariants(&self) {
        let Self {
            all,
            named,
            directory,
            preparation,
            moving,
            relay,
            announcer,
            // No invariant applies to these fields.
            shard: _,
            edges: _,
            holds: _,
            awaited: _,
            traffic: _,
            oversized: _,
        } = self;
        assert!(all.is_sorted_by_key(|link| link.id.slot));
        for (name, slot) in named {
            assert_eq!(self.get(*slot).map(OpenLink::name), Some(*name));
        }
        announcer.check_invariants(self);
        directory.check_invariants();
        moving.check_invariants(self);
        preparation.check_invariants(self);
        relay.iter().for_each(|it| it.check_invariants());
    }

    pub(super) fn has_routes(&self) -> bool {
        !self.all.is_empty()
    }

    fn place_of(&self, slot: Slot) -> Result<usize, usize> {
        self.all.binary_search_by_key(&slot, |link| link.id.slot)
    }
}

impl Router {
    /// Whether a link of any shard leads to a nats-server with JetStream.
    pub fn foreign_jetstream(&self) -> bool {
        let system = self.interest.accounts().system();
        self.interest.is_linked(system, FOREIGN_VOTES)
    }

    /// Appends a protocol line that is not a message to a link's outbox.
    pub fn write_to_link(&mut self, slot: Slot, line: &[u8]) {
        if let Some(link) = self.links.get(slot) {
            link.write(&mut self.outboxes, |into| into.extend_from_slice(line));
        }
    }
}

impl OpenLink {
    /// The account name as written in this link's protocol lines. Empty on a dedicated link.
    #[inline]
    pub(super) fn name_of<'a>(&self, account: AccountId, accounts: &'a Accounts) -> &'a [u8] {
        match self.share.pinned_account() {
            Some(_) => b"",
            None => accounts.name(account).as_bytes(),
        }
    }

    /// Runs `action` on the outboxes with this link's size limit in effect. That is twice
    /// `pending_max`, because protocol lines may use as much again as messages.
    #[inline]
    pub(super) fn fill<T>(
        &self,
        outboxes: &mut Outboxes,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        outboxes.with_limit(self.terms.pending_max * 2, act)
    }

    /// Like `fill`, but for messages, which the link may receive while it migrates.
    #[inline]
    pub(super) fn deliver<T>(
        &self,
        outboxes: &mut Outboxes,
        act: impl FnOnce(&mut Outboxes) -> T,
    ) -> T {
        self.fill(outboxes, |outboxes| outboxes.past_gate(self.id.slot, act))
    }

    pub(super) fn write(&self, outboxes: &mut Outboxes, say: impl FnOnce(&mut Vec<u8>)) {
        self.fill(outboxes, |outboxes| outboxes.write(self.id.slot, say));
    }

    /// Writes an interest line, if it belongs on this link. On a route, `origin` names the cluster
    /// of the leaf node that subscribed, and is otherwise empty.
    pub(super) fn tell(
        &self,
        entry: Entry<'_>,
        origin: &[u8],
        weight: u32,
        accounts: &Accounts,
        outboxes: &mut Outboxes,
    ) {
        let Entry {
            account,
            pattern,
            queue,
        } = entry;
        let name = self.name_of(account, accounts);
        // The other server would close the link for a longer line.
        let fits = origin.len() + name.len() + pattern.len() + queue.len() + INTEREST_FRAME_BYTES
            <= LINE_BYTES_MAX;
        let is_local = account == accounts.system() && LOCAL_ONLY.contains(&pattern);
        // Leader markers, the subscriptions that advertise a stream's leader, go only to Trunkline
        // routes.
        let takes_badges = self.kind == LinkKind::Route && self.is_trunkline;
        if fits
            && writer::are_words([name, pattern, queue])
            && !is_local
            && (takes_badges || led_subject(pattern, queue).is_none())
            && self.share.has(accounts.name(account))
        {
            self.write(outboxes, |into| {
                if self.kind.is_leaf() || !origin.is_empty() {
                    writer::write_leaf_interest([origin, name], pattern, queue, weight, into)
                } else {
                    writer::write_interest(name, pattern, queue, weight, into)
                }
            });
        }
    }
}
