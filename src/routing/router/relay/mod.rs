//! Relays interest and messages between links, on a server with leaf nodes or gateways. Every shard
//! has a `Relay`. The shards that are prepared for links also have the interest tables
//! (docs/decisions/0026).
//!
//! | file | contents |
//! |---|---|
//! | this one | the set of leaf node and gateway links |
//! | `interest_table` | all subscriptions by name and source |
//! | `remote_subscriptions` | a link's entries in the interest tables of all shards |
//! | `interest_updates` | the interest lines generated from the interest table |
//! | `forwarding_rules` | whether a message may be forwarded on a link, and in which form |
//! | `hidden_messages` | withholds stored messages that a leaf node's user is denied |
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
mod hidden_messages;
mod hub_requests;
mod interest_table;
pub mod interest_updates;
mod marked_replies;
pub mod message_origin;
mod mqtt_copies;
pub mod remote_subscriptions;
pub mod reply_routes;

use super::{LinkKey, Links, OpenLink, Router};
use crate::interest::AnnouncedCursor;
use crate::links::LinkKind;
use interest_table::{InterestRecipient, InterestTable};
use interest_updates::ImplicitInterest;
use message_origin::MessageContext;
use reply_routes::ReplyRoutes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_protocols::protocol::route::marks::ReplyMark;

pub use interest_table::LOOP_PREFIX;
pub(super) use interest_table::{InterestName, interest_name};
pub use interest_updates::RelayCursor;
pub use marked_replies::MarkedReply;
pub use message_origin::{API_GROUP_PREFIX, ApiRole};
pub(super) use mqtt_copies::{AnnotatedTail, imports_copy};
pub use remote_subscriptions::RelayedInterest;

#[derive(Debug, Default)]
pub(super) struct Relay {
    tables: BTreeMap<AccountId, InterestTable>,
    leafs: BTreeMap<AccountId, AccountLeafs>,
    inbound_gateways: BTreeSet<Slot>,
    outbound_gateways: BTreeSet<Slot>,
    /// The name of this server's gateway. Empty if it has none.
    gateway_name: String,
    /// The mark (routing prefix) for this server's reply subjects, if it has a gateway.
    local_mark: Option<ReplyMark>,
    /// When each account last got a new subscription that is announced to gateways.
    subscribed_at: BTreeMap<AccountId, MonoTime>,
    reply_routes: ReplyRoutes,
    /// The context of the message being routed.
    context: MessageContext,
    /// The context of the next message from each shard.
    peer_contexts: Vec<MessageContext>,
    /// Whether the server may have leaf nodes. Only leaf nodes are sent other clusters'
    /// subscriptions.
    pub(super) may_have_leafs: bool,
}

/// The leaf nodes of an account.
#[derive(Debug, Default)]
struct AccountLeafs {
    non_isolated: BTreeSet<Slot>,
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
    pub opened_at: MonoTime,
    pub has_list_started: bool,
    /// Whether the link has been sent the whole subscription list.
    pub is_synced: bool,
    /// The accounts that have been announced to an inbound gateway.
    pub announced_accounts: BTreeSet<AccountId>,
}

impl OpenLink {
    fn origin(&self) -> &[u8] {
        self.edge.as_ref().map_or(b"", |edge| &edge.origin)
    }

    fn as_recipient(&self) -> InterestRecipient<'_> {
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
                    leafs.non_isolated.insert(slot)
                }
            }
            (None, LinkKind::GatewayIn) => self.inbound_gateways.insert(slot),
            (None, _) => self.outbound_gateways.insert(slot),
        };
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            leafs: leafs_by_account,
            reply_routes,
            context,
            // No invariant applies to these fields.
            tables: _,
            inbound_gateways: _,
            outbound_gateways: _,
            gateway_name: _,
            local_mark: _,
            subscribed_at: _,
            peer_contexts: _,
            may_have_leafs: _,
        } = self;
        assert_eq!(
            *context,
            MessageContext::default(),
            "no message is being routed"
        );
        for leafs in leafs_by_account.values() {
            assert_eq!(
                leafs.non_isolated.len() + leafs.isolated.len(),
                leafs.by_origin.len()
            );
        }
        reply_routes.check_invariants();
    }

    fn remove(&mut self, slot: Slot, edge: &Edge) {
        self.inbound_gateways.remove(&slot);
        self.outbound_gateways.remove(&slot);
        if let Some(account) = edge.account
            && let Some(leafs) = self.leafs.get_mut(&account)
        {
            leafs.by_origin.remove(&(Arc::clone(&edge.origin), slot));
            leafs.isolated.remove(&slot);
            leafs.non_isolated.remove(&slot);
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
    pub fn local_mark(&self) -> Option<ReplyMark> {
        self.relay.as_ref()?.local_mark
    }

    fn edge_mut(&mut self, slot: Slot) -> Option<&mut Edge> {
        self.get_mut(slot)?.edge.as_mut()
    }

    fn account_leafs(&self, account: AccountId) -> Option<&AccountLeafs> {
        self.relay.as_ref()?.leafs.get(&account)
    }

    fn account_leafs_mut(&mut self, account: AccountId) -> Option<&mut AccountLeafs> {
        self.relay.as_mut()?.leafs.get_mut(&account)
    }

    /// An account's leaf nodes with this origin, on all shards. A migrating link may appear twice.
    pub fn leafs_with_origin(
        &self,
        account: AccountId,
        origin: &Arc<[u8]>,
    ) -> impl Iterator<Item = &OpenLink> {
        let on_peers = self
            .directory
            .leafs_from(account, Arc::clone(origin))
            .take_while(|link| *link.origin() == **origin);
        self.local_leafs_with_origin(account, origin)
            .chain(on_peers)
    }

    /// An account's leaf nodes with this origin, on this shard only.
    pub fn local_leafs_with_origin(
        &self,
        account: AccountId,
        origin: &Arc<[u8]>,
    ) -> impl Iterator<Item = &OpenLink> {
        let range = (Arc::clone(origin), Slot(0))..=(Arc::clone(origin), Slot(u32::MAX));
        self.account_leafs(account)
            .map(|leafs| leafs.by_origin.range(range))
            .into_iter()
            .flatten()
            .filter_map(|(_, slot)| self.get(*slot))
    }

    /// The gateways of this shard.
    pub fn gateways(&self) -> impl Iterator<Item = &OpenLink> {
        self.relay
            .iter()
            .flat_map(|relay| std::iter::chain(&relay.outbound_gateways, &relay.inbound_gateways))
            .filter_map(|slot| self.get(*slot))
    }
}

impl Router {
    /// Adds a link that received its subscription list on another shard. `refresh` adds its
    /// account's implicit interest, which is not sent to the link again.
    pub(super) fn add_synced_link(
        &mut self,
        mut link: OpenLink,
        refresh: impl FnOnce(&mut Router),
    ) {
        let slot = link.id.slot;

        // Implicit interest is not sent to a link whose list has not started.
        if let Some(edge) = &mut link.edge {
            edge.has_list_started = false;
        }
        self.links.add(link);
        refresh(self);
        if let Some(edge) = self.links.edge_mut(slot) {
            edge.has_list_started = true;
        }
    }
}

/// Enables relaying for gateways and, if `may_have_leafs`, for leaf nodes. On the first call, the
/// server must not have routes yet. `gateway` holds the name of the server's gateway and the
/// server's ID.
pub fn start_relaying(router: &mut Router, gateway: Option<(&str, &str)>, may_have_leafs: bool) {
    if let Some(relay) = &mut router.links.relay {
        relay.may_have_leafs |= may_have_leafs;
        return;
    }

    router.links.relay = Some(Box::new(Relay {
        gateway_name: gateway.map_or("", |(name, _)| name).to_owned(),
        local_mark: gateway.map(|(name, server)| ReplyMark::new(name, server)),
        peer_contexts: vec![MessageContext::default(); router.lanes.peers().count() + 1],
        may_have_leafs,
        ..Relay::default()
    }));

    let mut cursor = AnnouncedCursor::default();
    while router.links.accepts_links() && index_next_pattern(router, &mut cursor) {}
}

/// Adds the client subscriptions of the next pattern to the interest tables. Returns `false` at the
/// end.
pub(super) fn index_next_pattern(router: &mut Router, cursor: &mut AnnouncedCursor) -> bool {
    let mut found = Vec::new();
    let has_more = router.interest.walk_announced(cursor, |entry, weight| {
        let name = interest_name(entry.pattern, entry.queue);
        found.push((entry.account, name, weight));
    });
    router.interest.budget.charge(cost::NODE);

    for (account, name, weight) in found {
        interest_updates::set_client_weight(router, account, &name, weight);
    }
    has_more
}

/// Removes a link from this shard. Returns the link's key, if it was on this shard.
pub(super) fn remove_link(router: &mut Router, slot: Slot) -> Option<LinkKey> {
    let link = router.links.remove(slot)?;
    router.links.moving.take_dirty(slot);
    let (Some(edge), Some(relay)) = (&link.edge, &mut router.links.relay) else {
        return Some(link.key());
    };
    relay.remove(slot, edge);

    // An account's implicit interest ends with its last leaf node on this shard.
    if let Some(account) = edge.account
        && let Entry::Occupied(leafs) = relay.leafs.entry(account)
        && leafs.get().by_origin.is_empty()
    {
        let before = leafs.remove().implicit;
        let after = ImplicitInterest::default();
        interest_updates::update_implicit_interest(router, account, &before, &after);
    }
    Some(link.key())
}
