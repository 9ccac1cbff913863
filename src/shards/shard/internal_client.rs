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
        let account_clients = self.internal_clients.entry(account).or_default();
        // Forget the connections that have ended.
        account_clients.retain(|id| self.slots.get(*id).is_some());
        account_clients.push(id);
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
    pub(super) fn subscription_count_of(&self, account: AccountId) -> usize {
        let interest = &self.router.interest;
        interest.subscription_count_of(account) + interest.remote_subscription_count_of(account)
            - self.internal_subscription_count(account..=account)
    }

    /// Number of internal subscriptions in these accounts.
    pub(super) fn internal_subscription_count(
        &self,
        accounts: impl RangeBounds<AccountId>,
    ) -> usize {
        self.internal_sessions(accounts)
            .map(|session| session.subscription_count())
            .sum()
    }

    /// The shard's routing counters, excluding deliveries to the server itself.
    pub(super) fn client_counters(&self) -> Counters {
        let mut counters = self.router.counters;
        let mut internal_traffic = self.history.delivered_to_others;
        for session in self.internal_sessions(..) {
            internal_traffic.add(self.router.outboxes.traffic(session.id().slot));
        }
        let Traffic { messages, bytes } = &mut counters.delivered;
        *messages = messages.saturating_sub(internal_traffic.messages);
        *bytes = bytes.saturating_sub(internal_traffic.bytes);
        counters
    }
}
