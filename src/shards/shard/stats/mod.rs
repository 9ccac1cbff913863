//! Responds to monitoring queries, a page at a time. *Control path, between the steps of a turn.*
//!
//! Invariants
//! - A page costs about 100 µs at most, however many connections and subscriptions there are. The
//!   query for the next page has the cursor from the previous one (`paging`), and the shard keeps
//!   no state in between.
//! - Connections and subscriptions keep their positions, so each one that exists throughout a
//!   listing appears on exactly one page.
//! - Monitoring adds no cost to any message.

mod edges;
mod idle;
mod inboxes;
mod paging;
mod replicas;
mod streams;
mod subjects;

use super::common::Common;
use super::connections::Connections;
use super::ended::ClosedTraffic;
use super::session_table::SessionTable;
use super::storage::Storage;
use super::{Shard, Snapshot};
use crate::session::description::ClientView;
use crate::session::record::{
    ClosedConnection, ConnectionRecord, SubscriptionRecord, matches_search,
};
use crate::session::route::RouteRecord;
use crate::session::slow_consumer::SlowConsumer;
use crate::session::throttle::Limiters;
pub use edges::{AccountInterest, EdgeCursor, EdgeDetail, EdgeFilter, EdgeRecord};
pub use idle::IdleStats;
pub use inboxes::Inboxes;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
pub use streams::{AccountStreams, StreamCursor, StreamListing, StreamSums, UnservedStreams};
pub use subjects::{Branch, SubjectLevel};
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::{Reason, RecentFailure, RowKey};
use trunkline_base::histogram::Histogram;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::limits::MONITOR_COMPARED_BYTES;
use trunkline_base::limits::{
    MONITOR_ACCOUNTS_PER_TURN, MONITOR_CONNECTIONS_PER_TURN, MONITOR_FAILURES_PER_PAGE,
    MONITOR_RECORDS_PER_TURN, MONITOR_SUBSCRIPTION_BYTES, MONITOR_SUBSCRIPTION_RECORDS,
    MONITOR_SUBSCRIPTIONS_PER_TURN,
};
use trunkline_base::subject::{Pattern, Subject, covers, intersection};
use trunkline_jetstream::api::{ApiCounts, ConsumerInfo, StreamInfo};
use trunkline_jetstream::cluster::report::{
    AccountUsage, CatalogReport, DeadLetterSubjects, ReplicaReport,
};
use trunkline_jetstream::host::{InFlight, StoredSubject, StreamTotals};
use trunkline_routing::interest::{SubscriptionId, SubscriptionView};
use trunkline_routing::links::LinkFamily;
use trunkline_routing::router::Traffic;
use trunkline_routing::router::{LinkTraffic, Router};
use trunkline_stan::report as streaming;

/// A monitoring query to a shard. `from` is where to start: zero, or the previous page's cursor.
#[derive(Clone, Debug)]
pub enum StatsQuery {
    /// The shard's counters.
    Counts,
    /// Totals over connections.
    ConnectionTotals { from: u32 },
    /// The shard's counters for each account.
    Accounts { from: u32 },
    /// Connections, each with its sort key.
    Connections {
        from: u32,
        filter: Arc<ConnectionFilter>,
    },
    /// The full records of these connections, at most [`MONITOR_RECORDS_PER_TURN`].
    Records { keys: Vec<ConnectionId> },
    /// Closed connections, oldest first.
    Closed { from: u64 },
    /// Matching subscriptions, skipping the first `skip`.
    Subscriptions {
        from: SubscriptionId,
        filter: Arc<SubscriptionFilter>,
        skip: usize,
        take: usize,
    },
    /// The next tokens of subscribed subjects below a prefix.
    Subjects {
        from: SubscriptionId,
        level: Arc<SubjectLevel>,
    },
    /// The shard's routes.
    Routes,
    /// Leaf nodes or gateways.
    Edges {
        from: EdgeCursor,
        filter: Arc<EdgeFilter>,
    },
    /// Recent slow consumers.
    SlowConsumers,
    /// The failures that are recent at `now`, starting after the row `after`.
    Failures {
        after: Option<Box<RowKey>>,
        now: MonoTime,
    },
    /// Totals over each account's streams.
    StreamTotals { from: AccountId },
    /// Streams by account and name.
    Streams {
        from: StreamCursor,
        listing: StreamListing,
    },
    /// Stored streams whose accounts have had no JetStream since startup, by account name, starting
    /// after `after`.
    UnservedStreams { after: Box<str> },
    /// One stream.
    Stream { account: AccountId, name: Box<str> },
    /// The state of a cluster's meta group.
    MetaGroup,
    /// In a cluster, the streams that are placed on this shard, by account and name.
    Replicas { from: StreamCursor },
    /// A stream's consumers by name, starting after `after`.
    Consumers {
        account: AccountId,
        stream: Box<str>,
        after: Box<str>,
    },
    /// The consumers of all of an account's streams, by stream and name, starting after the given
    /// pair.
    AllConsumers {
        account: AccountId,
        stream: Box<str>,
        after: Box<str>,
    },
    /// The pending messages and the inboxes of one consumer.
    InFlight {
        account: AccountId,
        stream: Box<str>,
        consumer: Box<str>,
    },
    /// The consumers that deliver to a client, by stream and name, starting after `after`.
    ConsumersOfClient {
        account: AccountId,
        after: [Box<str>; 2],
        inboxes: Arc<Inboxes>,
    },
    /// What each stream stores for a subject. `keys` holds `[stream, subject]` pairs, at most
    /// `MONITOR_STREAMS_PER_TURN`.
    StoredSubjects {
        account: AccountId,
        keys: Vec<[String; 2]>,
    },
    /// The dead letter subjects in a cluster's meta group.
    DeadLetterSubjects { from: Box<[u8]> },
    /// The usage of an account in a cluster, with the requests that this server has counted.
    UsageInCluster {
        account: Box<str>,
        requests: ApiCounts,
    },
    /// The totals of NATS Streaming, if its adapter runs here.
    StreamingCounts { account: AccountId },
    /// NATS Streaming clients by ID, starting after `after`.
    StreamingClients { account: AccountId, after: Box<str> },
}

/// One page of a response. `next` is the cursor of the next page.
#[derive(Debug)]
pub enum StatsPage {
    Counts(Box<Counts>),
    /// `ended` is the sequence number of the next closed connection. The connections that closed
    /// before it are not in any of the sums.
    ConnectionTotals {
        sums: BTreeMap<AccountId, ConnectionTotals>,
        ended: u64,
        next: Option<u32>,
    },
    /// The counts include the closed connections with sequence numbers below `ended`.
    Accounts {
        counts: Vec<AccountCounts>,
        ended: u64,
        next: Option<u32>,
    },
    Connections {
        ranked: Vec<RankedConnection>,
        account_total: usize,
        next: Option<u32>,
    },
    Records(Vec<ConnectionRecord>),
    /// `first` is the sequence number of the first connection, and the others are consecutive.
    Closed {
        connections: Vec<Arc<ClosedConnection>>,
        first: u64,
        next: Option<u64>,
    },
    Subscriptions {
        matching: usize,
        records: Vec<SubscriptionRecord>,
        next: Option<SubscriptionId>,
    },
    Subjects {
        branches: Vec<Branch>,
        /// Some of the subscriptions to the prefix itself, and their total number.
        exact: Vec<SubscriptionRecord>,
        exact_count: usize,
        next: Option<SubscriptionId>,
    },
    Routes {
        routes: Vec<RouteRecord>,
        /// The final records of the routes that have just moved to another shard.
        departed: Vec<RouteRecord>,
    },
    /// A link with many subscriptions spans several consecutive pages.
    Edges {
        edges: Vec<EdgeRecord>,
        /// On the last page, the links that have just moved to another shard.
        departed: Vec<RouteRecord>,
        next: Option<EdgeCursor>,
    },
    /// Oldest first.
    SlowConsumers(Vec<SlowConsumer>),
    /// A page with fewer than `MONITOR_FAILURES_PER_PAGE` rows is the last.
    Failures(Vec<(RowKey, RecentFailure)>),
    StreamTotals {
        totals: StreamTotals,
        next: Option<AccountId>,
    },
    Streams {
        accounts: Vec<AccountStreams>,
        next: Option<StreamCursor>,
    },
    UnservedStreams {
        accounts: Vec<UnservedStreams>,
        next: Option<Box<str>>,
    },
    /// `None` on a shard that does not host the stream.
    Stream(Option<Box<StreamInfo>>),
    /// `None` on a shard without the coordinator.
    MetaGroup(Option<Box<CatalogReport>>),
    Replicas {
        replicas: Vec<(AccountId, ReplicaReport)>,
        next: Option<StreamCursor>,
    },
    /// A page with fewer than `MONITOR_CONSUMERS_PER_TURN` entries is the last.
    Consumers(Vec<ConsumerInfo>),
    /// `next` is the stream and consumer to continue after.
    AllConsumers {
        consumers: Vec<ConsumerInfo>,
        next: Option<[Box<str>; 2]>,
    },
    /// `None` on a shard that does not run the consumer.
    InFlight(Option<InFlight>),
    /// Pairs of stream and consumer. `next` is the pair to continue after.
    ConsumersOfClient {
        found: Vec<[String; 2]>,
        next: Option<[Box<str>; 2]>,
    },
    /// In the order of the query.
    StoredSubjects(Vec<Option<StoredSubject>>),
    DeadLetterSubjects(DeadLetterSubjects),
    UsageInCluster(Option<AccountUsage>),
    StreamingCounts(Option<streaming::Counts>),
    /// A page with fewer than `MONITOR_RECORDS_PER_TURN` entries is the last.
    StreamingClients(Vec<streaming::ClientReport>),
}

/// A shard's counters, and the depths of its lanes.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    pub snapshot: Snapshot,
    pub lanes: Vec<LaneDepth>,
    /// The transit times of the parcels (batches of messages) received from other shards.
    pub lane_times: Histogram,
    pub in_lame_duck: bool,
    /// Shared by all shards.
    pub limiters: Arc<Limiters>,
    /// Totals since startup.
    pub failures: BTreeMap<Reason, u64>,
}

/// One lane (a queue between two shards), seen from the shard that reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneDepth {
    /// The shard that writes it.
    pub peer: ShardId,
    /// Parcels on the lane.
    pub arrived: usize,
    /// Parcels that are waiting for space on the lane in the opposite direction.
    pub waiting: usize,
}

/// The counters of an account that are available without scanning its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountCounts {
    pub account: AccountId,
    pub subscriptions: usize,
    pub closed_traffic: ClosedTraffic,
    /// By [`LinkFamily`].
    pub link_traffic: [LinkTraffic; 3],
}

/// Totals over connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionTotals {
    pub connections: u64,
    pub subscriptions: u64,
    pub pending_bytes: u64,
    pub received: Traffic,
    pub sent: Traffic,
    /// A histogram of connections by pending bytes, with the buckets of [`PENDING_BUCKETS`] and an
    /// overflow bucket.
    pub pending: [u64; PENDING_BUCKETS.len() + 1],
}

/// The upper bounds of the buckets in [`ConnectionTotals::pending`].
pub const PENDING_BUCKETS: [usize; 7] =
    [0, 1 << 10, 16 << 10, 128 << 10, 1 << 20, 8 << 20, 64 << 20];

/// A filter for connections. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionFilter {
    pub number: Option<ClientNumber>,
    pub account: Option<AccountId>,
    pub user: Option<Box<str>>,
    /// Lower-case search text that the connection must match ([`matches_search`]).
    pub search_text: Option<Box<str>>,
    pub mqtt_client: Option<Box<str>>,
    pub sort_key: SortKey,
}

impl ConnectionFilter {
    /// Whether all conditions but the one on the account hold.
    fn matches_identity(&self, client: ClientView<'_>) -> bool {
        let user = self.user.as_deref();
        let mqtt_client = self.mqtt_client.as_deref();

        self.number.is_none_or(|number| number == client.number())
            && user.is_none_or(|user| user == client.user())
            && mqtt_client.is_none_or(|id| client.mqtt_client() == Some(id))
            && self.search_text.as_deref().is_none_or(|text| {
                let names = [client.name(), client.user()];
                matches_search(text, client.number(), &names, client.address())
            })
    }
}

/// The sort key for connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SortKey {
    #[default]
    Number,
    Subscriptions,
    Pending,
    MessagesTo,
    MessagesFrom,
    BytesTo,
    BytesFrom,
    ActiveAt,
    StartedAt,
    RoundTrip,
}

impl SortKey {
    /// Extracts the sort key from a connection's record. It must agree with
    /// `StatsView::sort_value`.
    pub fn extract(self, record: &ConnectionRecord) -> u64 {
        match self {
            SortKey::Number => record.number.0,
            SortKey::Subscriptions => record.subscriptions as u64,
            SortKey::Pending => record.pending_bytes as u64,
            SortKey::MessagesTo => record.sent.messages,
            SortKey::MessagesFrom => record.received.messages,
            SortKey::BytesTo => record.sent.bytes,
            SortKey::BytesFrom => record.received.bytes,
            SortKey::ActiveAt => record.active_at.nanos(),
            SortKey::StartedAt => record.started_at.nanos(),
            SortKey::RoundTrip => u64::try_from(record.rtt.as_nanos()).unwrap_or(u64::MAX),
        }
    }
}

/// A matching connection, and its sort key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankedConnection {
    pub id: ConnectionId,
    pub number: ClientNumber,
    pub sort_value: u64,
}

/// A filter for subscriptions. All conditions must hold.
#[derive(Clone, Debug, Default)]
pub struct SubscriptionFilter {
    /// Only those of connections in these slots.
    pub slots: Option<HashSet<Slot>>,
    pub account: Option<AccountId>,
    /// Only those that match this subject.
    pub subject: Option<Box<[u8]>>,
    /// Only those whose pattern is a subset of this one.
    pub subset_of: Option<Box<[u8]>>,
    /// Only those whose pattern overlaps this one.
    pub overlapping: Option<Box<[u8]>>,
    /// Only members of this queue group.
    pub queue: Option<Box<[u8]>>,
    /// Only those for one of these consumer inboxes.
    pub inboxes: Option<Inboxes>,
}

impl SubscriptionFilter {
    /// Whether the conditions on the pattern and the queue group hold.
    pub fn matches(&self, pattern: &[u8], queue: &[u8]) -> bool {
        let subject = self.subject.as_deref();
        let subset_of = self.subset_of.as_deref();
        let overlapping = self.overlapping.as_deref();
        let inboxes = self.inboxes.as_ref();

        subject.is_none_or(|subject| pattern_matches(pattern, subject))
            && subset_of.is_none_or(|outer| covers(outer, pattern))
            && overlapping.is_none_or(|other| intersection(other, pattern).is_some())
            && self.queue.as_deref().is_none_or(|name| name == queue)
            && inboxes.is_none_or(|inboxes| inboxes.matches_subscription(pattern))
    }

    /// Number of bytes read to compare a subscription's `pattern` with the filter.
    fn compared_bytes(&self, pattern: &[u8]) -> usize {
        let texts = [&self.subject, &self.subset_of, &self.overlapping].into_iter();
        texts.flatten().map(|text| text.len() + pattern.len()).sum()
    }
}

impl Shard {
    /// Responds to a query with one page.
    pub fn query_stats(&self, query: &StatsQuery) -> StatsPage {
        StatsView::new(self).respond(query)
    }
}

/// A read-only view of a shard for monitoring.
struct StatsView<'a> {
    shard: &'a Shard,
    common: &'a Common,
    connections: &'a Connections,
    storage: &'a Storage,
}

impl<'a> StatsView<'a> {
    fn new(shard: &'a Shard) -> StatsView<'a> {
        StatsView {
            shard,
            common: &shard.common,
            connections: &shard.connections,
            storage: &shard.storage,
        }
    }

    fn recently_departed_links(&self, family: LinkFamily) -> impl Iterator<Item = &RouteRecord> {
        self.connections
            .links
            .recently_departed(self.common, family)
    }

    fn subscription_records(&self, ids: Vec<SubscriptionId>) -> Vec<SubscriptionRecord> {
        let sessions = &self.connections.sessions;
        sessions.subscription_records(&self.common.router, ids)
    }

    fn respond(&self, query: &StatsQuery) -> StatsPage {
        let coordinator = self.shard.coordinator();
        match query {
            StatsQuery::Counts => StatsPage::Counts(Box::new(self.counts())),
            StatsQuery::ConnectionTotals { from } => self.connection_totals(*from),
            StatsQuery::Accounts { from } => self.account_counts(*from),
            StatsQuery::Connections { from, filter } => self.ranked_connections(*from, filter),
            StatsQuery::Records { keys } => self.connection_records(keys),
            StatsQuery::Closed { from } => self.closed_connections(*from),
            StatsQuery::Subscriptions {
                from,
                filter,
                skip,
                take,
            } => self.subscriptions(*from, filter, *skip, *take),
            StatsQuery::Subjects { from, level } => self.subjects(*from, level),
            StatsQuery::Routes => {
                let departed = self.recently_departed_links(LinkFamily::Routes);
                StatsPage::Routes {
                    routes: self.shard.route_records(),
                    departed: departed.cloned().collect(),
                }
            }
            StatsQuery::Edges { from, filter } => self.edges(from, filter),
            StatsQuery::SlowConsumers => {
                StatsPage::SlowConsumers(self.shard.slow_consumers().cloned().collect())
            }
            StatsQuery::Failures { after, now } => {
                let recent = self.common.requests.failures.recent(after.as_deref(), *now);
                let page = recent.take(MONITOR_FAILURES_PER_PAGE);
                StatsPage::Failures(page.map(|(key, row)| (key.clone(), row)).collect())
            }
            StatsQuery::StreamTotals { from } => self.stream_totals(*from),
            StatsQuery::Streams { from, listing } => self.streams(from, *listing),
            StatsQuery::UnservedStreams { after } => self.unserved_streams(after),
            StatsQuery::Stream { account, name } => self.stream(*account, name),
            StatsQuery::MetaGroup => {
                let report = coordinator.map(|coordinator| coordinator.report(self.common.now));
                StatsPage::MetaGroup(report.map(Box::new))
            }
            StatsQuery::Replicas { from } => self.replicas(from),
            StatsQuery::Consumers {
                account,
                stream,
                after,
            } => self.consumers(*account, stream, after),
            StatsQuery::AllConsumers {
                account,
                stream,
                after,
            } => self.all_consumers(*account, stream, after),
            StatsQuery::InFlight {
                account,
                stream,
                consumer,
            } => self.in_flight(*account, stream, consumer),
            StatsQuery::ConsumersOfClient {
                account,
                after,
                inboxes,
            } => self.consumers_of_client(*account, after, inboxes),
            StatsQuery::StoredSubjects { account, keys } => self.stored_subjects(*account, keys),
            StatsQuery::DeadLetterSubjects { from } => {
                let page = coordinator.map(|coordinator| coordinator.dead_letter_subjects(from));
                StatsPage::DeadLetterSubjects(page.unwrap_or_default())
            }
            StatsQuery::UsageInCluster { account, requests } => StatsPage::UsageInCluster(
                coordinator.map(|coordinator| coordinator.account_usage(account, *requests)),
            ),
            StatsQuery::StreamingCounts { account } => self.streaming_counts(*account),
            StatsQuery::StreamingClients { account, after } => {
                self.streaming_clients(*account, after)
            }
        }
    }

    fn counts(&self) -> Counts {
        let lanes = &self.common.router.lanes;
        let depths = lanes.peers().map(|peer| LaneDepth {
            peer,
            arrived: lanes.queued_from(peer),
            waiting: lanes.backlog_len_for(peer),
        });

        Counts {
            snapshot: self.shard.snapshot(),
            lanes: depths.collect(),
            lane_times: self.shard.lane_times,
            in_lame_duck: self.shard.jobs.lame_duck.is_some(),
            limiters: Arc::clone(&self.common.settings.limiters),
            failures: self.common.requests.failures.totals().clone(),
        }
    }

    fn connection_records(&self, ids: &[ConnectionId]) -> StatsPage {
        let sessions = &self.connections.sessions;
        let records = ids
            .iter()
            .take(MONITOR_RECORDS_PER_TURN)
            .filter(|id| sessions.is_current(**id))
            .filter_map(|id| sessions.client_or_leaf_in(id.slot))
            .map(|client| client.snapshot(&self.common.router.outboxes));
        StatsPage::Records(records.collect())
    }

    fn closed_connections(&self, from: u64) -> StatsPage {
        let closed = &self.connections.history.closed;
        let first = closed.first_seq_from(from);
        let (connections, next) = closed.page(first, MONITOR_CONNECTIONS_PER_TURN as usize);
        StatsPage::Closed {
            connections,
            first,
            next,
        }
    }

    fn connection_totals(&self, from: u32) -> StatsPage {
        let mut by_account: BTreeMap<AccountId, ConnectionTotals> = BTreeMap::new();
        let (clients, next) = self.clients_from(from, SessionTable::client_in);
        for client in clients {
            let slot = client.id().slot;
            let pending = self.common.router.outboxes.pending(slot);

            let sums = by_account.entry(client.account()).or_default();
            sums.connections += 1;
            sums.subscriptions += client.subscription_count() as u64;
            sums.pending_bytes += pending as u64;
            sums.received.add(client.received());
            sums.sent.add(self.common.router.outboxes.traffic(slot));
            sums.pending[PENDING_BUCKETS.partition_point(|step| *step < pending)] += 1;
        }

        StatsPage::ConnectionTotals {
            sums: by_account,
            ended: self.connections.history.closed.next_seq(),
            next,
        }
    }

    fn account_counts(&self, from: u32) -> StatsPage {
        let accounts = &self.common.settings.accounts;
        let counts: Vec<AccountCounts> = accounts
            .iter_from(AccountId(from))
            .take(MONITOR_ACCOUNTS_PER_TURN)
            .map(|(account, _)| AccountCounts {
                account,
                subscriptions: self.shard.subscription_count_of(account),
                closed_traffic: self.connections.history.closed_traffic.get(account),
                link_traffic: [LinkFamily::Routes, LinkFamily::Leafs, LinkFamily::Gateways]
                    .map(|family| self.common.router.links.traffic_for(account, family)),
            })
            .collect();

        // Only a full page can be followed by another.
        let last = counts.get(MONITOR_ACCOUNTS_PER_TURN - 1);
        let next = last.and_then(|last| last.account.0.checked_add(1));
        StatsPage::Accounts {
            counts,
            ended: self.connections.history.closed.next_seq(),
            next,
        }
    }

    fn ranked_connections(&self, from: u32, filter: &ConnectionFilter) -> StatsPage {
        let mut account_total = 0;
        let mut ranked = Vec::new();
        let (clients, next) = self.clients_from(from, SessionTable::client_or_leaf_in);
        for client in clients {
            if filter.account.is_some_and(|id| id != client.account()) {
                continue;
            }

            account_total += 1;
            if filter.matches_identity(client) {
                ranked.push(RankedConnection {
                    id: client.id(),
                    number: client.number(),
                    sort_value: self.sort_value(client, filter.sort_key),
                });
            }
        }

        StatsPage::Connections {
            ranked,
            account_total,
            next,
        }
    }

    /// Like [`SortKey::extract`], without the cost of building a record for every connection.
    fn sort_value(&self, client: ClientView<'_>, sort_key: SortKey) -> u64 {
        let outboxes = &self.common.router.outboxes;
        let slot = client.id().slot;
        match sort_key {
            SortKey::Number => client.number().0,
            SortKey::Subscriptions => client.subscription_count() as u64,
            SortKey::Pending => outboxes.pending(slot) as u64,
            SortKey::MessagesTo => outboxes.traffic(slot).messages,
            SortKey::MessagesFrom => client.received().messages,
            SortKey::BytesTo => outboxes.traffic(slot).bytes,
            SortKey::BytesFrom => client.received().bytes,
            SortKey::ActiveAt => client.active_at(outboxes).nanos(),
            SortKey::StartedAt => client.started_at().nanos(),
            SortKey::RoundTrip => u64::try_from(client.round_trip().as_nanos()).unwrap_or(u64::MAX),
        }
    }

    /// Applies `find` to the next slots. Returns its results, and the slot to continue with.
    fn clients_from(
        &self,
        from: u32,
        find: fn(&'a SessionTable, Slot) -> Option<ClientView<'a>>,
    ) -> (impl Iterator<Item = ClientView<'a>>, Option<u32>) {
        let end = from.saturating_add(MONITOR_CONNECTIONS_PER_TURN);
        let slots = &self.connections.sessions;
        let bound = self.common.slots.bound();
        let clients = (from..end.min(bound)).filter_map(move |slot| find(slots, Slot(slot)));
        (clients, (end < bound).then_some(end))
    }

    /// Counts the matching subscriptions of one page, and lists up to `take` of them after the
    /// first `skip`. The page ends early if comparing or listing them has cost too much.
    fn subscriptions(
        &self,
        from: SubscriptionId,
        filter: &SubscriptionFilter,
        skip: usize,
        take: usize,
    ) -> StatsPage {
        let interest = &self.common.router.interest;
        let bound = interest.subscription_bound();
        let end = from
            .saturating_add(MONITOR_SUBSCRIPTIONS_PER_TURN)
            .min(bound);

        let mut matching = 0;
        let mut bytes = 0;
        let mut compared_bytes = 0;
        let mut found = Vec::new();
        let mut next = (end < bound).then_some(end);
        for (id, slot) in interest.subscriptions_in(from..end) {
            if compared_bytes >= MONITOR_COMPARED_BYTES {
                next = Some(id);
                break;
            }
            compared_bytes += filter.compared_bytes(interest.pattern_of_subscription(id).1);
            if !self.matches_filter(id, slot, filter) {
                continue;
            }

            matching += 1;
            if matching <= skip || matching - skip > take {
                continue;
            }

            found.push(id);
            bytes += interest.text_bytes(id);
            if found.len() == MONITOR_SUBSCRIPTION_RECORDS || bytes >= MONITOR_SUBSCRIPTION_BYTES {
                next = (id + 1 < bound).then_some(id + 1);
                break;
            }
        }

        StatsPage::Subscriptions {
            matching,
            records: self.subscription_records(found),
            next,
        }
    }

    fn matches_filter(&self, id: SubscriptionId, slot: Slot, filter: &SubscriptionFilter) -> bool {
        let slots = filter.slots.as_ref();
        if slots.is_some_and(|slots| !slots.contains(&slot)) {
            return false;
        }
        let Some(owner) = self.connections.sessions.client_in(slot) else {
            return false;
        };

        let interest = &self.common.router.interest;
        let (_, pattern) = interest.pattern_of_subscription(id);
        filter.account.is_none_or(|id| id == owner.account())
            && filter.matches(pattern, interest.queue_of(id))
    }
}

impl SessionTable {
    /// The monitoring records of these client subscriptions.
    pub(super) fn subscription_records(
        &self,
        router: &Router,
        ids: Vec<SubscriptionId>,
    ) -> Vec<SubscriptionRecord> {
        let listed = router.interest.list(ids);
        let records = listed.iter().filter_map(|listed| {
            let owner = self.client_in(listed.slot)?;
            Some(record_of(listed, owner))
        });
        records.collect()
    }
}

impl ConnectionTotals {
    pub fn add(&mut self, other: &ConnectionTotals) {
        self.connections += other.connections;
        self.subscriptions += other.subscriptions;
        self.pending_bytes += other.pending_bytes;
        self.received.add(other.received);
        self.sent.add(other.sent);
        for (sum, count) in self.pending.iter_mut().zip(other.pending) {
            *sum += count;
        }
    }
}

fn pattern_matches(pattern: &[u8], subject: &[u8]) -> bool {
    match (Pattern::new(pattern), Subject::new(subject)) {
        (Some(pattern), Some(subject)) => pattern.matches(subject),
        _ => false,
    }
}

fn record_of(listed: &SubscriptionView<'_>, owner: ClientView<'_>) -> SubscriptionRecord {
    SubscriptionRecord {
        client: owner.number(),
        account: owner.account(),
        subject: listed.subject.into(),
        queue: listed.queue.into(),
        sid: listed.sid.into(),
        delivered: listed.delivered,
        imported: listed.imported_deliveries,
        limit: listed.limit,
    }
}

#[cfg(test)]
mod tests;
