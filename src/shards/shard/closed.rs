//! The most recently closed connections, for monitoring. *Per closed connection.*
//!
//! Invariants
//! - Their number is limited (`max_closed_clients`), and so is their memory. The oldest are dropped
//!   first (nats-server's `ring.go`).
//! - Their subscriptions take at most [`CLOSED_SUBSCRIPTIONS_TOTAL_BYTES_MAX`] in total. The
//!   oldest connections lose theirs first.

use super::common::Common;
use super::history::History;
use super::session_table::SessionTable;
use crate::session::close::CloseReason;
use crate::session::description::ClientView;
use crate::session::record::{ClosedConnection, SubscriptionRecord};
use std::collections::VecDeque;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::ConnectionId;
use trunkline_base::limits::{
    CLOSED_CONNECTION_BYTES, CLOSED_SUBSCRIPTIONS_BYTES_MAX, CLOSED_SUBSCRIPTIONS_MAX,
    CLOSED_SUBSCRIPTIONS_TOTAL_BYTES_MAX,
};
use trunkline_routing::interest::{Interest, SubscriptionId};
use trunkline_routing::router::Traffic;

/// Closed connections of one shard, oldest first.
#[derive(Debug)]
pub(super) struct ClosedConnections {
    capacity: usize,
    /// The shard's share of `memory_limit`, for the entries and again for their subscriptions.
    bytes_max: usize,
    // Shared with monitoring responses, which only copy the pointers.
    connections: VecDeque<Arc<ClosedConnection>>,
    /// The sequence number of the first entry, counted since the shard started.
    first_seq: u64,
    /// The entries before this sequence number have had their subscriptions dropped.
    stripped_until: u64,
    /// The memory used by the entries, excluding their subscriptions, which `subscription_bytes`
    /// counts.
    bytes: usize,
    subscription_bytes: usize,
}

impl ClosedConnections {
    pub(super) fn new(capacity: usize, bytes_max: usize) -> ClosedConnections {
        ClosedConnections {
            capacity,
            bytes_max,
            connections: VecDeque::new(),
            first_seq: 0,
            stripped_until: 0,
            bytes: 0,
            subscription_bytes: 0,
        }
    }

    /// Whether closed connections are kept at all.
    pub(super) fn is_enabled(&self) -> bool {
        self.capacity > 0
    }

    pub(super) fn add(&mut self, connection: ClosedConnection) {
        self.bytes += connection.record.memory_bytes();
        self.subscription_bytes += total_bytes(&connection.subscriptions);
        self.connections.push_back(Arc::new(connection));

        // Always keep the latest entry, however large it is.
        while self.connections.len() > 1 && self.is_over_limit() {
            self.evict_oldest();
        }
        self.strip_subscriptions();
    }

    fn is_over_limit(&self) -> bool {
        self.connections.len() > self.capacity
            || self.bytes > self.bytes_max.min(self.capacity * CLOSED_CONNECTION_BYTES)
    }

    fn evict_oldest(&mut self) {
        if let Some(oldest) = self.connections.pop_front() {
            self.bytes -= oldest.record.memory_bytes();
            self.subscription_bytes -= total_bytes(&oldest.subscriptions);
            self.first_seq += 1;
        }
    }

    /// The sequence number of the next entry.
    pub(super) fn next_seq(&self) -> u64 {
        self.first_seq + self.connections.len() as u64
    }

    /// The first sequence number at or after `from` that has not been dropped.
    pub(super) fn first_seq_from(&self, from: u64) -> u64 {
        from.max(self.first_seq)
    }

    /// Returns at most `count` entries starting at sequence number `from`, and the number to
    /// continue with if there are more.
    pub(super) fn page(
        &self,
        from: u64,
        count: usize,
    ) -> (Vec<Arc<ClosedConnection>>, Option<u64>) {
        let skipped = usize::try_from(from.saturating_sub(self.first_seq)).unwrap_or(usize::MAX);
        let entries: Vec<_> = self
            .connections
            .iter()
            .skip(skipped)
            .take(count)
            .cloned()
            .collect();

        let end = skipped.saturating_add(entries.len());
        let next = (end < self.connections.len()).then_some(self.first_seq + end as u64);
        (entries, next)
    }

    /// Drops the subscriptions of the oldest entries until the rest fit in their memory limit.
    fn strip_subscriptions(&mut self) {
        self.stripped_until = self.stripped_until.max(self.first_seq);
        while self.subscription_bytes > self.bytes_max.min(CLOSED_SUBSCRIPTIONS_TOTAL_BYTES_MAX) {
            let index = usize::try_from(self.stripped_until - self.first_seq).unwrap_or(usize::MAX);
            let Some(connection) = self.connections.get_mut(index) else {
                break;
            };

            self.stripped_until += 1;
            self.subscription_bytes -= total_bytes(&connection.subscriptions);
            if !connection.subscriptions.is_empty() {
                let stripped = ClosedConnection {
                    subscriptions: Vec::new(),
                    ..ClosedConnection::clone(connection)
                };
                *connection = Arc::new(stripped);
            }
        }
    }
}

impl History {
    /// Records a connection that is about to end.
    pub(super) fn record_closed(
        &mut self,
        common: &mut Common,
        sessions: &SessionTable,
        id: ConnectionId,
        reason: CloseReason,
    ) {
        let router = &common.router;
        let sent = router.outboxes.traffic(id.slot);
        let is_slow = reason.is_slow_consumer();
        let is_stale = reason == CloseReason::StaleConnection;

        if let Some(client) = sessions.client(id) {
            self.counters.ended += 1;
            self.counters.stale += u64::from(is_stale);
            self.closed_traffic
                .add(client.account(), client.received(), sent, is_slow);
            self.remember(common, sessions, client, reason);
        } else if let Some(link) = router.links.get(id.slot) {
            let family = link.kind.family() as usize;
            self.counters.slow_links[family] += u64::from(is_slow);
            self.counters.stale_links[family] += u64::from(is_stale);
            if let Some(leaf) = sessions.client_or_leaf_in(id.slot) {
                self.record_closed_leaf(common, leaf, reason);
            }
        } else {
            self.delivered_to_others.add(sent);
        }
    }

    /// Adds a client to the closed connections, with some of its subscriptions.
    fn remember(
        &mut self,
        common: &mut Common,
        sessions: &SessionTable,
        client: ClientView<'_>,
        reason: CloseReason,
    ) {
        if !self.closed.is_enabled() {
            return;
        }

        let router = &mut common.router;
        let subscriptions = subscriptions_to_record(client, &router.interest);
        router.charge(subscriptions.len() * cost::OPERATION);
        self.closed.add(ClosedConnection {
            record: client.snapshot(&router.outboxes),
            stopped_at: common.now,
            reason,
            subscriptions: sessions.subscription_records(router, subscriptions),
        });
    }

    /// Records a leaf node. Its messages were counted per account as they passed, so none are added
    /// here.
    fn record_closed_leaf(&mut self, common: &Common, leaf: ClientView<'_>, reason: CloseReason) {
        let zero = Traffic::default();
        self.closed_traffic
            .add(leaf.account(), zero, zero, reason.is_slow_consumer());

        if self.closed.is_enabled() {
            self.closed.add(ClosedConnection {
                record: leaf.snapshot(&common.router.outboxes),
                stopped_at: common.now,
                reason,
                subscriptions: Vec::new(),
            });
        }
    }
}

/// The subscriptions to remember with a closed client: as many as fit in the limits.
fn subscriptions_to_record(client: ClientView<'_>, interest: &Interest) -> Vec<SubscriptionId> {
    let mut free_bytes = CLOSED_SUBSCRIPTIONS_BYTES_MAX;
    let mut recorded = Vec::new();
    for id in client.subscriptions().take(CLOSED_SUBSCRIPTIONS_MAX) {
        let bytes = SubscriptionRecord::size_with_text(interest.text_bytes(id));
        if bytes <= free_bytes {
            free_bytes -= bytes;
            recorded.push(id);
        }
    }
    recorded
}

fn total_bytes(subscriptions: &[SubscriptionRecord]) -> usize {
    subscriptions
        .iter()
        .map(SubscriptionRecord::memory_bytes)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::record::ConnectionRecord;
    use std::net::SocketAddr;
    use std::time::Duration;
    use trunkline_base::clock::MonoTime;
    use trunkline_base::ids::{AccountId, ClientNumber, Slot};

    fn ended(number: u64, subscriptions: usize) -> ClosedConnection {
        let subscription = SubscriptionRecord {
            client: ClientNumber(number),
            account: AccountId::GLOBAL,
            subject: (*b"s").into(),
            queue: Box::default(),
            sid: (*b"1").into(),
            delivered: 0,
            imported: 0,
            limit: None,
        };
        ClosedConnection {
            record: ConnectionRecord {
                id: ConnectionId {
                    slot: Slot(0),
                    generation: 0,
                },
                number: ClientNumber(number),
                origin: SocketAddr::from(([127, 0, 0, 1], 1)).into(),
                is_leaf: false,
                protocol: "nats",
                account: AccountId::GLOBAL,
                user: "".into(),
                has_nkey: false,
                token_user: None,
                name: "".into(),
                language: "".into(),
                version: "".into(),
                started_at: MonoTime::ZERO,
                active_at: MonoTime::ZERO,
                rtt: Duration::ZERO,
                pending_bytes: 0,
                send_queue_bytes: 0,
                unanswered_pings: 0,
                received: Traffic::default(),
                sent: Traffic::default(),
                stalls: 0,
                dropped: 0,
                subscriptions,
                tls: None,
            },
            stopped_at: MonoTime::ZERO,
            reason: CloseReason::ClientClosed,
            subscriptions: vec![subscription; subscriptions],
        }
    }

    fn numbers(closed: &ClosedConnections, chunk: usize) -> Vec<u64> {
        let mut numbers = Vec::new();
        let mut from = Some(0);
        while let Some(next) = from {
            let (entries, rest) = closed.page(next, chunk);
            numbers.extend(entries.iter().map(|closed| closed.record.number.0));
            from = rest;
        }
        numbers
    }

    #[test]
    fn at_the_limit_the_oldest_connections_are_dropped() {
        let mut closed = ClosedConnections::new(5, usize::MAX);
        for number in 1..=5 {
            closed.add(ended(number, 0));
        }
        assert_eq!(numbers(&closed, 2), [1, 2, 3, 4, 5]);
        closed.add(ended(6, 0));
        for chunk in 1..7 {
            assert_eq!(
                numbers(&closed, chunk),
                [2, 3, 4, 5, 6],
                "{chunk} at a time"
            );
        }
    }

    #[test]
    fn pages_skip_dropped_connections_and_repeat_none() {
        let mut closed = ClosedConnections::new(4, usize::MAX);
        for number in 1..=4 {
            closed.add(ended(number, 0));
        }
        let (first_seq, next) = closed.page(0, 2);
        assert_eq!(first_seq.len(), 2);
        for number in 5..=7 {
            closed.add(ended(number, 0));
        }
        let (rest, next) = closed.page(next.expect("two more"), 10);
        let rest: Vec<u64> = rest.iter().map(|closed| closed.record.number.0).collect();
        assert_eq!((rest, next), (vec![4, 5, 6, 7], None));
    }

    #[test]
    fn the_oldest_lose_their_subscriptions_at_the_memory_limit() {
        const EACH: usize = CLOSED_SUBSCRIPTIONS_TOTAL_BYTES_MAX / 16;
        let mut closed = ClosedConnections::new(100, usize::MAX);
        for number in 0..16 {
            let mut connection = ended(number, 1);
            let stripped =
                SubscriptionRecord::size_with_text(connection.subscriptions[0].sid.len());
            connection.subscriptions[0].subject = vec![b's'; EACH - stripped].into();
            closed.add(connection);
        }
        let stripped = |closed: &ClosedConnections| {
            let (all, _) = closed.page(0, usize::MAX);
            all.iter()
                .filter(|closed| closed.subscriptions.is_empty())
                .count()
        };
        assert_eq!(stripped(&closed), 0, "the limit itself is allowed");
        let one_more = ended(1000, 1);
        let bytes = one_more.subscriptions[0].memory_bytes();
        closed.add(one_more);
        assert_eq!(stripped(&closed), 1);
        assert_eq!(closed.subscription_bytes, 15 * EACH + bytes);
    }

    #[test]
    fn entries_and_subscriptions_stay_within_the_shards_share() {
        const SHARE: usize = 16 << 10;
        let mut closed = ClosedConnections::new(10_000, SHARE);
        for number in 0..1_000 {
            closed.add(ended(number, 20));
            assert!(closed.bytes <= SHARE && closed.subscription_bytes <= SHARE);
        }
        assert_eq!(numbers(&closed, 100).last(), Some(&999));
    }

    #[test]
    fn long_names_count_towards_the_memory_limit() {
        let mut closed = ClosedConnections::new(100, usize::MAX);
        let long: Box<str> = "n".repeat(4_000).into();
        for number in 1..=300 {
            let mut connection = ended(number, 0);
            if number <= 200 {
                connection.record.name = long.clone();
            }
            closed.add(connection);
            assert!(closed.bytes <= 100 * CLOSED_CONNECTION_BYTES, "{number}");
            let subscriptions = closed.connections.iter();
            let bytes: usize = subscriptions.map(|one| one.record.memory_bytes()).sum();
            assert_eq!(closed.bytes, bytes);
        }
        assert_eq!(numbers(&closed, 7), Vec::from_iter(201..=300));
        let mut closed = ClosedConnections::new(1, usize::MAX);
        let mut connection = ended(7, 0);
        connection.record.name = long;
        closed.add(connection);
        assert_eq!(numbers(&closed, 7), [7], "the last one is always told");
    }
}
