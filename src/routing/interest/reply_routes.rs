//! Reply subjects that are temporarily routed to a link (a connection to another server) that has
//! not announced interest in them (`router::relay::reply_routes`). *Consulted when a subject is
//! resolved.*
//!
//! A *detour* is a route whose links are the only recipients. The message comes back from the other
//! server to reach everyone else. Invariant: a detour applies only to messages that may be sent to
//! a gateway, so it does not apply to the copy that comes back.

use super::Interest;
use super::space::{Audience, Scope};
use std::collections::BTreeMap;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ShardSet, Slot};

/// The links that get the messages of a subject.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplyRoute {
    /// The links on this shard.
    pub links: Vec<Slot>,
    /// The shards that own the other links.
    pub shards: ShardSet,
    /// Whether these links are the only recipients. The message then comes back from there to reach
    /// all others.
    pub is_detour: bool,
}

/// Reply routes by account and subject. The router limits their number.
#[derive(Debug, Default)]
pub(super) struct ReplyRoutes(BTreeMap<AccountId, BTreeMap<Box<[u8]>, ReplyRoute>>);

impl ReplyRoutes {
    pub(super) fn has_any(&self, account: AccountId) -> bool {
        self.0.contains_key(&account)
    }

    #[inline]
    pub(super) fn get(&self, scope: Scope, subject: &[u8]) -> Option<&ReplyRoute> {
        let route = self.0.get(&scope.account())?.get(subject)?;
        let audience = scope.audience();
        let is_excluded =
            audience == Audience::CLIENTS || route.is_detour && audience.is_from_peer();
        (!is_excluded).then_some(route)
    }
}

impl Interest {
    /// Sets a subject's reply route, or removes it if `route` is `None`.
    pub fn set_reply_route(
        &mut self,
        account: AccountId,
        subject: &[u8],
        route: Option<ReplyRoute>,
    ) {
        self.budget.charge(cost::SUBSCRIPTION);
        let routes = self.routed_replies.0.entry(account).or_default();
        match route {
            Some(route) => routes.insert(subject.into(), route),
            None => routes.remove(subject),
        };
        if routes.is_empty() {
            self.routed_replies.0.remove(&account);
        }

        self.watches.record_change(account, subject);
        let hash = self.hasher.hash_bytes(subject);
        self.cache.invalidate(account, subject, hash);
    }
}
