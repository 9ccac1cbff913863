//! The server's internal connections to this shard (`session::internal_client`). *Control path.*
//!
//! Their subscriptions and messages are excluded from all statistics.

use super::Shard;
use crate::session::Session;
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use trunkline_base::ids::{AccountId, ConnectionId};
use trunkline_routing::router::{Counters, Traffic};

/// The internal connections by account. Some may have ended.
pub(super) type InternalClients = BTreeMap<AccountId, Vec<ConnectionId>>;

impl Shard {
    /// Adds an internal connection, as a client of `account`.
    pub fn add_internal_client(&mut self, account: AccountId) -> ConnectionId {
        let connections = &mut self.connections;
        let id = connections.add(&mut self.common, |id, context| {
            Session::internal(id, account, context)
        });

        let account_clients = connections.internal_clients.entry(account).or_default();
        account_clients.retain(|id| connections.sessions.get(*id).is_some());
        account_clients.push(id);
        id
    }

    fn internal_sessions(
        &self,
        accounts: impl RangeBounds<AccountId>,
    ) -> impl Iterator<Item = &Session> {
        self.connections
            .internal_clients
            .range(accounts)
            .flat_map(|(_, ids)| ids)
            .filter_map(|id| self.connections.sessions.get(*id))
    }

    /// Number of subscriptions of clients and other servers in an account.
    pub(super) fn subscription_count_of(&self, account: AccountId) -> usize {
        let interest = &self.common.router.interest;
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
        let router = &self.common.router;
        let mut internal_traffic = self.connections.history.delivered_to_others;
        for session in self.internal_sessions(..) {
            internal_traffic.add(router.outboxes.traffic(session.id().slot));
        }

        let mut counters = router.counters;
        let Traffic { messages, bytes } = &mut counters.delivered;
        *messages = messages.saturating_sub(internal_traffic.messages);
        *bytes = bytes.saturating_sub(internal_traffic.bytes);
        counters
    }
}
