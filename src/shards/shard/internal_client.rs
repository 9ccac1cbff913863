//! The server's internal connections to this shard (`session::internal_client`). *Control path.*
//!
//! Their subscriptions and messages are excluded from all statistics.

use super::sessions::Sessions;
use crate::session::Session;
use std::ops::RangeBounds;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_routing::router::{Counters, Traffic};

impl Sessions {
    /// Adds an internal connection.
    pub(super) fn add_internal(&mut self, account: AccountId) -> ConnectionId {
        let id = self.add(|id, context| Session::internal(id, account, context));
        let of_account = self.internal_clients.entry(account).or_default();
        // Forget the connections that have ended.
        of_account.retain(|id| self.slots.get(*id).is_some());
        of_account.push(id);
        id
    }

    fn internal_sessions(
        &self,
        accounts: impl RangeBounds<AccountId>,
    ) -> impl Iterator<Item = &Session> {
        let ids = self
            .internal_clients
            .range(accounts)
            .flat_map(|(_, ids)| ids);
        ids.filter_map(|id| self.slots.get(*id))
    }

    /// Number of subscriptions of clients and other servers in an account.
    pub(super) fn subscriptions_of(&self, account: AccountId) -> usize {
        let interest = &self.router.interest;
        interest.subscriptions_of(account) + interest.remote_subscriptions_of(account)
            - self.internal_subscriptions(account..=account)
    }

    /// Number of internal subscriptions in these accounts.
    pub(super) fn internal_subscriptions(&self, accounts: impl RangeBounds<AccountId>) -> usize {
        self.internal_sessions(accounts)
            .map(|session| session.subscription_count())
            .sum()
    }

    /// The shard's routing counters, excluding deliveries to the server itself.
    pub(super) fn counters_of_clients(&self) -> Counters {
        let mut counters = self.router.counters;
        let mut others = self.history.delivered_to_others;
        for session in self.internal_sessions(..) {
            others.add(self.router.outboxes.traffic(session.id().slot));
        }
        let Traffic { messages, bytes } = &mut counters.delivered;
        *messages = messages.saturating_sub(others.messages);
        *bytes = bytes.saturating_sub(others.bytes);
        counters
    }
}
