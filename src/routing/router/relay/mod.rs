//! Relays interest and messages between links, on a server with leaf nodes or gateways. Every shard
//! has a `Relay`. The shards that can host links also have the interest tables
//! (docs/decisions/0026).
//!
//! | file | contents |
//! |---|---|
//! | this one | the set of leaf node and gateway links |
//! | `interest_table` | all subscriptions by name and source |
//! | `remote_subscriptions` | a link's entries in the interest tables of all shards |
//! | `interest_updates` | the interest lines generated from the interest table |
//! | `forwarding_rules` | whether a message may be forwarded on a link, and in which form |
//! | `message_origin` | the context that a message's protocol line carried |
//! | `mqtt_copies` | whether an MQTT message's copy travels along with it |
//! | `reply_routes` | replies for a subscription that no link has announced yet |
//! | `marked_replies` | replies for the server that their mark identifies |
//! | `hub_requests` | JetStream requests sent to a hub through the system account |
//!
//! Invariant: the interest and messages that a link receives follow from the two forwarding tables
//! of [`LinkKind`], and from origins (the leaf clusters that interest and messages come from).
//! Nothing is sent back to its origin, except to a leaf node in another account.

mod forwarding_rules;
mod hub_requests;
mod interest_table;
pub mod interest_updates;
mod marked_replies;
pub mod message_origin;
mod mqtt_copies;
pub mod remote_subscriptions;
pub mod reply_routes;

use super::{LinkName, Links, OpenLink, Router};
use crate::interest::Cursor;
use crate::links::LinkKind;
use interest_table::{InterestRecipient, InterestTable};
use interest_updates::ImplicitInterest;
use message_origin::MessageOrigin;
use reply_routes::ReplyRoutes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::route::marks::Mark;

pub use interest_table::LOOP_PREFIX;
pub(super) use interest_table::{Name, name_of};
pub use interest_updates::RelayCursor;
pub use marked_replies::MarkedReply;
pub use message_origin::{API_GROUP_PREFIX, ApiTurn};
pub(super) use mqtt_copies::{NotedTail, imports_copy};
pub use remote_subscriptions::Relayed;

#[derive(Debug, Default)]
pub(super) struct Relay {
    tables: BTreeMap<AccountId, InterestTable>,
    leafs: BTreeMap<AccountId, Leafs>,
    inbound: BTreeSet<Slot>,
    outbound: BTreeSet<Slot>,
    /// The name of this server's gateway, and the mark (routing prefix) for its reply subjects.
    gateway: Option<(String, Mark)>,
    /// When each account last got a new subscription that is announced to gateways.
    subscribed_at: BTreeMap<AccountId, Now>,
    reply_routes: ReplyRoutes,
    /// The context of the message being routed.
    passing: MessageOrigin,
    /// The context of the next message from each shard.
    passing_from: Vec<MessageOrigin>,
    /// Whether the server may have leaf nodes. Only leaf nodes are sent other clusters'
    /// subscriptions.
    pub(super) may_have_leafs: bool,
}

/// The leaf nodes of an account.
#[derive(Debug, Default)]
struct Leafs {
    open: BTreeSet<Slot>,
    isolated: BTreeSet<Slot>,
    by_origin: BTreeSet<(Arc<[u8]>, Slot)>,
    implicit: ImplicitInterest,
}

/// A leaf node or a gateway, as the router sees it.
#[derive(Clone, Debug)]
pub struct Edge {
    /// Set for a leaf node.
    pub account: Option<AccountId>,
    /// The name of the remote's cluster. A name is generated for a server that is not clustered.
    pub origin: Arc<[u8]>,
    /// Whether `origin` is a real cluster name, which other links may share.
    pub is_cluster: bool,
    pub is_isolated: bool,
    pub is_dialled: bool,
    pub server_name: Box<str>,
    pub remote_account: Box<str>,
    pub round_trip: Duration,
    /// When the link opened. It is later than the `opened_at` of every link then known with the
    /// same account and origin.
    pub opened_at: Now,
    pub has_list_begun: bool,
    /// Whether the link has been sent the whole subscription list.
    pub is_listed: bool,
    /// The accounts that have been announced to an inbound gateway.
    pub begun: BTreeSet<AccountId>,
}

impl OpenLink {
    fn origin(&self) -> &[u8] {
        self.edge.as_ref().map_or(b"", |edge| &edge.origin)
    }

    fn listener(&self) -> InterestRecipient<'_> {
        InterestRecipient {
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
                if edge.is_isolated {
                    leafs.isolated.insert(slot)
                } else {
                    leafs.open.insert(slot)
                }
            }
            (None, LinkKind::GatewayIn) => self.inbound.insert(slot),
            (None, _) => self.outbound.insert(slot),
        };
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            leafs: own_leafs,
            reply_routes,
            passing,
            // No invariant applies to these fields.
            tables: _,
            inbound: _,
            outbound: _,
            gateway: _,
            subscribed_at: _,
            passing_from: _,
            may_have_leafs: _,
        } = self;
        assert_eq!(
            *passing,
            MessageOrigin::default(),
            "no message is being routed"
        );
        for leafs in own_leafs.values() {
            assert_eq!(
                leafs.open.len() + leafs.isolated.len(),
                leafs.by_origin.len()
            );
        }
        reply_routes.check_invariants();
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
    /// Whether the server has leaf nodes or gateways.
    #[inline]
    pub fn relays(&self) -> bool {
        self.relay.is_some()
    }

    /// The mark for this server's reply subjects, if it has a gateway.
    pub fn own_mark(&self) -> Option<Mark> {
        Some(self.relay.as_ref()?.gateway.as_ref()?.1)
    }

    /// An account's leaf nodes with this origin, on all shards. A migrating link may appear twice.
    pub fn of_origin(
        &self,
        account: AccountId,
        origin: &Arc<[u8]>,
    ) -> impl Iterator<Item = &OpenLink> {
        let elsewhere = self.directory.leafs_from(account, Arc::clone(origin));
        let elsewhere = elsewhere.take_while(|link| *link.origin() == **origin);
        self.own_of_origin(account, origin).chain(elsewhere)
    }

    /// An account's leaf nodes with this origin, on this shard only.
    pub fn own_of_origin(
        &self,
        account: AccountId,
        origin: &Arc<[u8]>,
    ) -> impl Iterator<Item = &OpenLink> {
        let leafs = self.relay.as_ref().and_then(|it| it.leafs.get(&account));
        let range = (Arc::clone(origin), Slot(0))..=(Arc::clone(origin), Slot(u32::MAX));
        let found = leafs.map(|leafs| leafs.by_origin.range(range));
        (found.into_iter().flatten()).filter_map(|(_, slot)| self.get(*slot))
    }

    /// The gateways of this shard.
    pub fn gateways(&self) -> impl Iterator<Item = &OpenLink> {
        let relay = self.relay.iter();
        let slots = relay.flat_map(|relay| relay.outbound.iter().chain(&relay.inbound));
        slots.filter_map(|slot| self.get(*slot))
    }
}

impl Router {
    /// Adds a link that received its subscription list on another shard. `renew` adds its account's
    /// implicit interest, which is not sent to the link again.
    pub(super) fn add_listed_link(&mut self, mut link: OpenLink, renew: impl FnOnce(&mut Router)) {
        let slot = link.id.slot;
        if let Some(edge) = &mut link.edge {
            edge.has_list_begun = false;
        }
        self.links.add(link);
        renew(self);
        if let Some(edge) = self.links.get_mut(slot).and_then(|it| it.edge.as_mut()) {
            edge.has_list_begun = true;
        }
    }
}

/// Enables relaying for gateways and, if `may_have_leafs`, for leaf nodes. On the first call, the
/// server must not have routes yet. `gateway` holds the name of the server's gateway and the
/// server's ID.
pub fn begin_relaying(router: &mut Router, gateway: Option<(&str, &str)>, may_have_leafs: bool) {
    if let Some(relay) = &mut router.links.relay {
        relay.may_have_leafs |= may_have_leafs;
        return;
    }
    router.links.relay = Some(Box::new(Relay {
        gateway: gateway.map(|(name, server)| (name.to_owned(), Mark::new(name, server))),
        passing_from: vec![MessageOrigin::default(); router.lanes.peers().count() + 1],
        may_have_leafs,
        ..Relay::default()
    }));
    let mut cursor = Cursor::default();
    while router.links.takes_links() && index_next_clients(router, &mut cursor) {}
}

/// Adds the client subscriptions of the next pattern to the interest tables. Returns `false` at the
/// end.
pub(super) fn index_next_clients(router: &mut Router, cursor: &mut Cursor) -> bool {
    let mut found = Vec::new();
    let has_more = router.interest.walk_ledger(cursor, |entry, weight| {
        found.push((entry.account, name_of(entry.pattern, entry.queue), weight));
    });
    router.interest.budget.charge(price::NODE);
    for (account, name, weight) in found {
        interest_updates::relay_clients(router, account, &name, weight);
    }
    has_more
}

/// Removes a link from this shard. Returns the link's key, if it was on this shard.
pub(super) fn remove_link(router: &mut Router, slot: Slot) -> Option<LinkName> {
    let link = router.links.remove(slot)?;
    router.links.moving.end(slot);
    let (Some(edge), Some(relay)) = (&link.edge, &mut router.links.relay) else {
        return Some(link.name());
    };
    relay.remove(slot, edge);
    let is_deserted = |account: &AccountId| {
        let leafs = relay.leafs.get(account);
        leafs.is_some_and(|leafs| leafs.by_origin.is_empty())
    };
    if let Some(account) = edge.account.filter(is_deserted) {
        let leafs = relay.leafs.remove(&account).unwrap_or_default();
        interest_updates::update_implicit_interest(
            router,
            account,
            &leafs.implicit,
            &ImplicitInterest::default(),
        );
    }
    Some(link.name())
}
