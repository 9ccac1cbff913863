//! Interest and messages from link to link, on a server with leaf nodes or gateways. All its links
//! are on one shard, and only that shard has a [`Relay`] (docs/decisions/0026).
//!
//! | file | what |
//! |---|---|
//! | this one | which links there are |
//! | `book` | all subscriptions by name, with where they are |
//! | `telling` | the lines of interest that follow from the book |
//! | `passing` | whether a message may go on a link, and in which form |
//! | `mqtt_copies` | whether the copy of an MQTT message goes along with it |
//! | `ways_back` | replies that must find a subscription of which no link has told yet |
//! | `asking_hub` | requests to JetStream that go to a hub through the system account |
//!
//! Invariant: what a link hears and gets follows from the two tables of [`LinkKind`], and from
//! origins. Nothing goes back to the origin that it has come from, except to a leaf node in another
//! account.

mod asking_hub;
mod book;
mod mqtt_copies;
mod passing;
mod telling;
mod ways_back;

use super::{Links, OpenLink, Router};
use crate::interest::Cursor;
use crate::links::LinkKind;
use book::{Book, Listener};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use telling::ImplicitInterest;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::route::marks::Mark;
use ways_back::WaysBack;

pub use book::LOOP_PREFIX;
pub(super) use mqtt_copies::{NotedTail, imports_copy};
pub use telling::{RelayCursor, Relayed};

#[derive(Debug, Default)]
pub(super) struct Relay {
    books: BTreeMap<AccountId, Book>,
    leafs: BTreeMap<AccountId, Leafs>,
    inbound: BTreeSet<Slot>,
    outbound: BTreeSet<Slot>,
    /// The name of this server's gateway, and the mark of its replies.
    gateway: Option<(String, Mark)>,
    /// When each account has last got a subscription of which gateways are told.
    subscribed_at: BTreeMap<AccountId, Now>,
    ways_back: WaysBack,
    passing: Passing,
}

/// The leaf nodes of an account.
#[derive(Debug, Default)]
struct Leafs {
    open: BTreeSet<Slot>,
    isolated: BTreeSet<Slot>,
    by_origin: BTreeSet<(Arc<[u8]>, Slot)>,
    implicit: ImplicitInterest,
}

/// What the line of a message has said beside the message, while it is being routed.
#[derive(Debug, Default)]
pub struct Passing {
    /// The leaf node that has given it to the other end of a route.
    pub origin: Vec<u8>,
    /// It was in front of the reply subject.
    pub mark: Option<Mark>,
    pub api_turn: ApiTurn,
}

/// Begins the name of the queue group in which the servers of a JetStream cluster announce their
/// imports of the JetStream API to leaf nodes. The name of the cluster follows.
pub const API_GROUP_PREFIX: &[u8] = b"_sys_.";

/// Whether this server takes a message of its hub through imports of the JetStream API. Each server
/// of a cluster would carry out the request, so the hub chooses one by [`API_GROUP_PREFIX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiTurn {
    /// No other server has got the message.
    #[default]
    Alone,
    OfAnother,
    Own,
    /// It is behind such an import, and goes wherever a client's request would.
    Taken,
}

/// A leaf node or a gateway, as the router sees it.
#[derive(Debug)]
pub struct Edge {
    /// That of a leaf node.
    pub account: Option<AccountId>,
    /// The name of the remote's cluster. One is made up for a server that is in none.
    pub origin: Arc<[u8]>,
    /// The name is not made up, so other links may have it too.
    pub is_cluster: bool,
    pub is_isolated: bool,
    pub is_dialled: bool,
    pub server_name: Box<str>,
    pub remote_account: Box<str>,
    pub round_trip: Duration,
    pub has_list_begun: bool,
    /// It has had the whole list of subscriptions.
    pub is_listed: bool,
    /// The accounts of which an inbound gateway has heard.
    pub begun: BTreeSet<AccountId>,
}

impl OpenLink {
    fn origin(&self) -> &[u8] {
        self.edge.as_ref().map_or(b"", |edge| &edge.origin)
    }

    fn listener(&self) -> Listener<'_> {
        Listener {
            kind: self.kind,
            origin: self.origin(),
            is_isolated: self.edge.as_ref().is_some_and(|edge| edge.is_isolated),
        }
    }
}

impl Relay {
    pub(super) fn add(&mut self, link: &OpenLink, edge: &Edge) {
        let slot = link.id.slot;
        match (edge.account, link.kind) {
            (Some(account), _) => {
                let leafs = self.leafs.entry(account).or_default();
                leafs.by_origin.insert((Arc::clone(&edge.origin), slot));
                match edge.is_isolated {
                    true => leafs.isolated.insert(slot),
                    false => leafs.open.insert(slot),
                }
            }
            (None, LinkKind::GatewayIn) => self.inbound.insert(slot),
            (None, _) => self.outbound.insert(slot),
        };
    }

    fn remove(&mut self, slot: Slot, edge: &Edge) {
        self.inbound.remove(&slot);
        self.outbound.remove(&slot);
        if let Some(leafs) = edge
            .account
            .and_then(|account| self.leafs.get_mut(&account))
        {
            leafs.by_origin.remove(&(Arc::clone(&edge.origin), slot));
            leafs.isolated.remove(&slot);
            leafs.open.remove(&slot);
        }
    }
}

impl Links {
    /// Whether the server has leaf nodes or gateways, and this shard has its links.
    #[inline]
    pub fn relays(&self) -> bool {
        self.relay.is_some()
    }

    /// To be set before a message of a link is routed, and reset afterwards.
    pub fn passing(&mut self) -> Option<&mut Passing> {
        Some(&mut self.relay.as_mut()?.passing)
    }

    #[inline]
    pub fn api_turn(&self) -> ApiTurn {
        let relay = self.relay.as_ref();
        relay.map_or(ApiTurn::Alone, |relay| relay.passing.api_turn)
    }

    pub fn set_api_turn(&mut self, turn: ApiTurn) {
        if let Some(passing) = self.passing() {
            passing.api_turn = turn;
        }
    }

    /// The mark of this server's replies, if it has a gateway.
    pub fn own_mark(&self) -> Option<Mark> {
        Some(self.relay.as_ref()?.gateway.as_ref()?.1)
    }

    /// The leaf nodes of an account that have this origin.
    pub fn of_origin(&self, account: AccountId, origin: &Arc<[u8]>) -> Vec<&OpenLink> {
        let leafs = self
            .relay
            .as_ref()
            .and_then(|relay| relay.leafs.get(&account));
        let range = (Arc::clone(origin), Slot(0))..=(Arc::clone(origin), Slot(u32::MAX));
        let found = leafs
            .into_iter()
            .flat_map(|leafs| leafs.by_origin.range(range.clone()));
        found.filter_map(|(_, slot)| self.get(*slot)).collect()
    }

    pub fn gateways(&self) -> impl Iterator<Item = &OpenLink> {
        let relay = self.relay.iter();
        let slots = relay.flat_map(|relay| relay.outbound.iter().chain(&relay.inbound));
        slots.filter_map(|slot| self.get(*slot))
    }
}

impl Router {
    /// From now on this shard can have leaf nodes and gateways. It must have no routes yet.
    /// `gateway` has the name of the server's gateway and the id of the server.
    pub fn begin_relaying(&mut self, gateway: Option<(&str, &str)>) {
        if self.links.relays() {
            return;
        }
        self.links.relay = Some(Box::new(Relay {
            gateway: gateway.map(|(name, server)| (name.to_owned(), Mark::new(name, server))),
            ..Relay::default()
        }));
        self.interest.begin_relaying();
        let (mut cursor, mut found) = (Cursor::default(), Vec::new());
        while self.interest.walk_ledger(&mut cursor, |entry, weight| {
            let name = book::name_of(entry.pattern, entry.queue);
            found.push((entry.account, name, weight));
        }) {}
        for (account, name, weight) in found {
            self.relay_clients(account, &name, weight);
        }
    }

    /// The link gets nothing more. What it has announced still has to end.
    pub fn remove_link(&mut self, slot: Slot) {
        self.end_ways_back_on(slot);
        self.links.awaited.end_link(slot, self.now);
        let edge = self.links.remove(slot).and_then(|link| link.edge);
        let (Some(edge), Some(relay)) = (edge, &mut self.links.relay) else {
            return;
        };
        relay.remove(slot, &edge);
        let is_deserted = |account: &AccountId| {
            let leafs = relay.leafs.get(account);
            leafs.is_some_and(|leafs| leafs.by_origin.is_empty())
        };
        if let Some(account) = edge.account.filter(is_deserted) {
            let leafs = relay.leafs.remove(&account).unwrap_or_default();
            self.shift_implicit_interest(account, &leafs.implicit, &ImplicitInterest::default());
        }
    }
}
