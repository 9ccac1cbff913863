//! Responds to monitoring queries, a page at a time. *Control path, between the steps of a turn.*
//!
//! Invariants
//! - A page costs about 100 µs at most, however many connections and subscriptions there are. The
//!   monitor requests the next page with the cursor from the previous one, and the shard keeps no
//!   state in between.
//! - Connections and subscriptions keep their positions, so each one that exists throughout a
//!   listing appears on exactly one page.
//! - Monitoring adds no cost to any message.

mod edges;
mod inboxes;
mod replicas;
mod streams;
mod subjects;

use super::ended::Ended;
use super::sessions::Sessions;
use super::slots::Slots;
use super::{Shard, Snapshot};
use crate::session::description::Description;
use crate::session::record::{ClosedConnection, ConnectionRecord, SubscriptionRecord, mentions};
use crate::session::route::RouteRecord;
use crate::session::slow_consumer::SlowConsumer;
use crate::session::throttle::Limiters;
pub use edges::{AccountInterest, EdgeCursor, EdgeDetail, EdgeFilter, EdgeRecord};
pub use inboxes::Inboxes;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
pub use streams::{AccountStreams, StreamCursor, UnservedStreams};
pub use subjects::{Below, Branch};
use trunkline_base::clock::Now;
use trunkline_base::failures::{Reason, Recent, RowKey};
use trunkline_base::histogram::Histogram;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId, Slot};
use trunkline_base::limits::SURVEYED_COMPARED_BYTES;
use trunkline_base::limits::{
    SURVEYED_ACCOUNTS, SURVEYED_CONNECTIONS, SURVEYED_FAILURES, SURVEYED_RECORDS,
    SURVEYED_SUBSCRIPTION_BYTES, SURVEYED_SUBSCRIPTION_RECORDS, SURVEYED_SUBSCRIPTIONS,
};
use trunkline_base::subject::{Pattern, Subject, covers, intersection};
use trunkline_jetstream::api::{ApiCounts, ConsumerInfo, StreamInfo};
use trunkline_jetstream::cluster::report::{
    AccountUsage, CatalogReport, LetterSubjects, ReplicaReport,
};
use trunkline_jetstream::host::{InFlight, StoredSubject, StreamTotals};
use trunkline_routing::interest::{Listed, SubscriptionId};
use trunkline_routing::links::Family;
use trunkline_routing::router::LinkTraffic;
use trunkline_routing::router::Traffic;
use trunkline_stan::report as streaming;

/// A monitoring query to a shard. `from` is where to start: zero, or the previous page's cursor.
#[derive(Clone, Debug)]
pub enum SurveyQuery {
    /// The shard's counters.
    Counts,
    /// Totals over connections.
    Sums { from: u32 },
    /// The shard's counters for each account.
    Accounts { from: u32 },
    /// Connections, each with its sort key.
    Connections {
        from: u32,
        wanted: Arc<ConnectionFilter>,
    },
    /// The full records of these connections, at most [`SURVEYED_RECORDS`].
    Records { of: Vec<ConnectionId> },
    /// Closed connections, oldest first.
    Closed { from: u64 },
    /// Matching subscriptions, skipping the first `skip`.
    Subscriptions {
        from: SubscriptionId,
        wanted: Arc<SubscriptionFilter>,
        skip: usize,
        take: usize,
    },
    /// The next tokens of subscribed subjects below a prefix.
    Subjects {
        from: SubscriptionId,
        below: Arc<Below>,
    },
    /// Leaf nodes or gateways.
    Edges {
        from: EdgeCursor,
        wanted: Arc<EdgeFilter>,
    },
    /// Recent slow consumers.
    SlowConsumers,
    /// The failures that are recent at `now`, starting after the row `after`.
    Failures {
        after: Option<Box<RowKey>>,
        now: Now,
    },
    /// Totals over each account's streams.
    StreamTotals { from: AccountId },
    /// Streams by account and name.
    Streams { from: StreamCursor },
    /// Stored streams whose accounts have had no JetStream since startup, by account name, starting
    /// after `after`.
    UnservedStreams { after: Box<str> },
    /// One stream.
    Stream { account: AccountId, name: Box<str> },
    /// The state of a cluster's meta group.
    Catalog,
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
        of: Vec<[String; 2]>,
    },
    /// The dead letter subjects in a cluster's meta group.
    LetterSubjects { from: Box<[u8]> },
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
pub enum SurveyPage {
    Counts(Box<Counts>),
    /// `ended` is the sequence number of the next closed connection. The connections that closed
    /// before it are not in any of the sums.
    Sums {
        sums: BTreeMap<AccountId, Sums>,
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
        ranked: Vec<Ranked>,
        of_account: usize,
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
        here: Vec<SubscriptionRecord>,
        ending_here: usize,
        next: Option<SubscriptionId>,
    },
    /// A link with many subscriptions spans several consecutive pages.
    Edges {
        edges: Vec<EdgeRecord>,
        /// On the last page, the links that have just moved to another shard.
        left: Vec<RouteRecord>,
        next: Option<EdgeCursor>,
    },
    /// Oldest first.
    SlowConsumers(Vec<SlowConsumer>),
    /// A page with fewer than `SURVEYED_FAILURES` rows is the last.
    Failures(Vec<(RowKey, Recent)>),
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
    Catalog(Option<Box<CatalogReport>>),
    Replicas {
        replicas: Vec<(AccountId, ReplicaReport)>,
        next: Option<StreamCursor>,
    },
    /// A page with fewer than `SURVEYED_CONSUMERS` entries is the last.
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
    LetterSubjects(LetterSubjects),
    UsageInCluster(Option<AccountUsage>),
    StreamingCounts(Option<streaming::Counts>),
    /// A page with fewer than `SURVEYED_RECORDS` entries is the last.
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
    pub ended: Ended,
    /// By [`Family`].
    pub routed: [LinkTraffic; 3],
}

/// Totals over connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    pub connections: u64,
    pub subscriptions: u64,
    pub pending_bytes: u64,
    pub received: Traffic,
    pub sent: Traffic,
    /// A histogram of connections by pending bytes, with the buckets of [`PENDING_STEPS`] and an
    /// overflow bucket.
    pub pending: [u64; PENDING_STEPS.len() + 1],
}

/// The upper bounds of the buckets in [`Sums::pending`].
pub const PENDING_STEPS: [usize; 7] = [0, 1 << 10, 16 << 10, 128 << 10, 1 << 20, 8 << 20, 64 << 20];

/// A filter for connections. All conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionFilter {
    pub number: Option<ClientNumber>,
    pub account: Option<AccountId>,
    pub user: Option<Box<str>>,
    /// Lower-case search text that the connection must match ([`mentions`]).
    pub mentioning: Option<Box<str>>,
    pub mqtt_client: Option<Box<str>>,
    pub rank: Rank,
}

/// The sort key for connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rank {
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

impl Rank {
    /// Extracts the sort key from a connection's record.
    pub fn of(self, record: &ConnectionRecord) -> u64 {
        match self {
            Rank::Number => record.number.0,
            Rank::Subscriptions => record.subscriptions as u64,
            Rank::Pending => record.pending_bytes as u64,
            Rank::MessagesTo => record.sent.messages,
            Rank::MessagesFrom => record.received.messages,
            Rank::BytesTo => record.sent.bytes,
            Rank::BytesFrom => record.received.bytes,
            Rank::ActiveAt => record.active_at.nanos(),
            Rank::StartedAt => record.started_at.nanos(),
            Rank::RoundTrip => u64::try_from(record.rtt.as_nanos()).unwrap_or(u64::MAX),
        }
    }
}

/// A matching connection, and its sort key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ranked {
    pub id: ConnectionId,
    pub number: ClientNumber,
    pub figure: u64,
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
    pub within: Option<Box<[u8]>>,
    /// Only those whose pattern overlaps this one.
    pub meeting: Option<Box<[u8]>>,
    /// Only members of this queue group.
    pub queue: Option<Box<[u8]>>,
    /// Only those for one of these consumer inboxes.
    pub inboxes: Option<Inboxes>,
}

impl SubscriptionFilter {
    /// Whether the conditions on the pattern and the queue group hold.
    pub fn takes(&self, pattern: &[u8], queue: &[u8]) -> bool {
        let holds = |wanted: &Option<Box<[u8]>>, relation: &dyn Fn(&[u8]) -> bool| {
            wanted.as_ref().is_none_or(|wanted| relation(wanted))
        };
        holds(&self.subject, &|subject| reaches(pattern, subject))
            && holds(&self.within, &|outer| covers(outer, pattern))
            && holds(&self.meeting, &|other| {
                intersection(other, pattern).is_some()
            })
            && holds(&self.queue, &|wanted| wanted == queue)
            && self
                .inboxes
                .as_ref()
                .is_none_or(|inboxes| inboxes.are_read_by(pattern))
    }

    /// Number of bytes read to compare a subscription's `pattern` with the filter.
    fn compared_bytes(&self, pattern: &[u8]) -> usize {
        let texts = [&self.subject, &self.within, &self.meeting].into_iter();
        texts.flatten().map(|text| text.len() + pattern.len()).sum()
    }
}

impl Shard {
    /// Responds to a query with one page.
    pub fn answer(&self, survey_query: &SurveyQuery) -> SurveyPage {
        let survey = Survey {
            shard: self,
            sessions: &self.sessions,
        };
        survey.answer(survey_query)
    }
}

/// A read-only view of a shard for monitoring.
struct Survey<'a> {
    shard: &'a Shard,
    sessions: &'a Sessions,
}

impl<'a> Survey<'a> {
    fn answer(&self, survey_query: &SurveyQuery) -> SurveyPage {
        match survey_query {
            SurveyQuery::Counts => SurveyPage::Counts(Box::new(self.counts())),
            SurveyQuery::Sums { from } => self.sums(*from),
            SurveyQuery::Accounts { from } => self.account_counts(*from),
            SurveyQuery::Connections { from, wanted } => self.ranked(*from, wanted),
            SurveyQuery::Records { of } => {
                let ids = of.iter().take(SURVEYED_RECORDS);
                let slots = &self.sessions.slots;
                let open = ids.filter(|id| slots.is_current(**id));
                let clients = open.filter_map(|id| slots.listed_in(id.slot));
                let records = clients.map(|client| client.record(&self.sessions.router.outboxes));
                SurveyPage::Records(records.collect())
            }
            SurveyQuery::Closed { from } => {
                let first = self.sessions.history.closed.first_from(*from);
                let (connections, next) = self
                    .sessions
                    .history
                    .closed
                    .from(first, SURVEYED_CONNECTIONS as usize);
                SurveyPage::Closed {
                    connections,
                    first,
                    next,
                }
            }
            SurveyQuery::Subscriptions {
                from,
                wanted,
                skip,
                take,
            } => self.subscriptions(*from, wanted, *skip, *take),
            SurveyQuery::Subjects { from, below } => self.subjects(*from, below),
            SurveyQuery::Edges { from, wanted } => self.edges(from, wanted),
            SurveyQuery::SlowConsumers => {
                SurveyPage::SlowConsumers(self.shard.slow_consumers().cloned().collect())
            }
            SurveyQuery::Failures { after, now } => {
                let rows = self
                    .sessions
                    .requests
                    .failures
                    .recent(after.as_deref(), *now);
                let rows = rows.map(|(key, row)| (key.clone(), row));
                SurveyPage::Failures(rows.take(SURVEYED_FAILURES).collect())
            }
            SurveyQuery::StreamTotals { from } => self.stream_totals(*from),
            SurveyQuery::Streams { from } => self.streams(from),
            SurveyQuery::UnservedStreams { after } => self.unserved_streams(after),
            SurveyQuery::Stream { account, name } => self.stream(*account, name),
            SurveyQuery::Catalog => {
                SurveyPage::Catalog(self.sessions.catalog_report().map(Box::new))
            }
            SurveyQuery::Replicas { from } => self.replicas(from),
            SurveyQuery::Consumers {
                account,
                stream,
                after,
            } => self.consumers(*account, stream, after),
            SurveyQuery::AllConsumers {
                account,
                stream,
                after,
            } => self.all_consumers(*account, stream, after),
            SurveyQuery::InFlight {
                account,
                stream,
                consumer,
            } => self.in_flight(*account, stream, consumer),
            SurveyQuery::ConsumersOfClient {
                account,
                after,
                inboxes,
            } => self.consumers_of_client(*account, after, inboxes),
            SurveyQuery::StoredSubjects { account, of } => self.stored_subjects(*account, of),
            SurveyQuery::LetterSubjects { from } => {
                SurveyPage::LetterSubjects(self.sessions.letter_subjects(from).unwrap_or_default())
            }
            SurveyQuery::UsageInCluster { account, requests } => {
                SurveyPage::UsageInCluster(self.sessions.usage_in_cluster(account, *requests))
            }
            SurveyQuery::StreamingCounts { account } => self.streaming_counts(*account),
            SurveyQuery::StreamingClients { account, after } => {
                self.streaming_clients(*account, after)
            }
        }
    }

    fn counts(&self) -> Counts {
        let lanes = &self.sessions.router.lanes;
        let lane = |peer| LaneDepth {
            peer,
            arrived: lanes.arrived(peer),
            waiting: lanes.waiting_for(peer),
        };
        Counts {
            snapshot: self.shard.snapshot(),
            lanes: lanes.peers().map(lane).collect(),
            lane_times: self.shard.lane_times,
            in_lame_duck: self.shard.chores.lame_duck.is_some(),
            limiters: Arc::clone(&self.sessions.settings.limiters),
            failures: self.sessions.requests.failures.totals().clone(),
        }
    }

    fn sums(&self, from: u32) -> SurveyPage {
        let mut by_account: BTreeMap<AccountId, Sums> = BTreeMap::new();
        let (clients, next) = self.clients_from(from, Slots::client_in);
        for client in clients {
            let slot = client.id().slot;
            let pending = self.sessions.router.outboxes.pending(slot);
            let sums = by_account.entry(client.account()).or_default();
            sums.connections += 1;
            sums.subscriptions += client.subscription_count() as u64;
            sums.pending_bytes += pending as u64;
            sums.received.add(client.received());
            sums.sent.add(self.sessions.router.outboxes.traffic(slot));
            sums.pending[PENDING_STEPS.partition_point(|step| *step < pending)] += 1;
        }
        SurveyPage::Sums {
            sums: by_account,
            ended: self.sessions.history.closed.next_number(),
            next,
        }
    }

    fn account_counts(&self, from: u32) -> SurveyPage {
        let accounts = &self.sessions.settings.accounts;
        let accounts = accounts.iter_from(AccountId(from));
        let ids = accounts.map(|(account, _)| account);
        let counts = ids.take(SURVEYED_ACCOUNTS).map(|account| AccountCounts {
            account,
            subscriptions: self.sessions.subscriptions_of(account),
            ended: self.sessions.history.ended.of(account),
            routed: [Family::Routes, Family::Leafs, Family::Gateways]
                .map(|family| self.sessions.router.links.traffic_by(account, family)),
        });
        let counts: Vec<AccountCounts> = counts.collect();
        let is_full = counts.len() == SURVEYED_ACCOUNTS;
        let last = counts.last().filter(|_| is_full);
        let next = last.and_then(|last| last.account.0.checked_add(1));
        SurveyPage::Accounts {
            counts,
            ended: self.sessions.history.closed.next_number(),
            next,
        }
    }

    fn ranked(&self, from: u32, wanted: &ConnectionFilter) -> SurveyPage {
        let mut of_account = 0;
        let mut ranked = Vec::new();
        let (clients, next) = self.clients_from(from, Slots::listed_in);
        for client in clients {
            if wanted
                .account
                .is_some_and(|account| account != client.account())
            {
                continue;
            }
            of_account += 1;
            let is_number = wanted.number.is_none_or(|number| number == client.number());
            let is_user = wanted
                .user
                .as_deref()
                .is_none_or(|user| user == client.user());
            let is_meant = wanted.mentioning.as_deref().is_none_or(|text| {
                let names = [client.name(), client.user()];
                mentions(text, client.number(), &names, client.address())
            });
            let is_device = wanted
                .mqtt_client
                .as_deref()
                .is_none_or(|id| client.mqtt_client() == Some(id));
            if is_number && is_user && is_meant && is_device {
                ranked.push(Ranked {
                    id: client.id(),
                    number: client.number(),
                    figure: self.figure(client, wanted.rank),
                });
            }
        }
        SurveyPage::Connections {
            ranked,
            of_account,
            next,
        }
    }

    fn figure(&self, client: Description<'_>, rank: Rank) -> u64 {
        let outboxes = &self.sessions.router.outboxes;
        let slot = client.id().slot;
        match rank {
            Rank::Number => client.number().0,
            Rank::Subscriptions => client.subscription_count() as u64,
            Rank::Pending => outboxes.pending(slot) as u64,
            Rank::MessagesTo => outboxes.traffic(slot).messages,
            Rank::MessagesFrom => client.received().messages,
            Rank::BytesTo => outboxes.traffic(slot).bytes,
            Rank::BytesFrom => client.received().bytes,
            Rank::ActiveAt => client.active_at(outboxes).nanos(),
            Rank::StartedAt => client.started_at().nanos(),
            Rank::RoundTrip => u64::try_from(client.round_trip().as_nanos()).unwrap_or(u64::MAX),
        }
    }

    /// Applies `find` to the next slots. Returns its results, and the slot to continue with.
    fn clients_from(
        &self,
        from: u32,
        find: fn(&'a Slots, Slot) -> Option<Description<'a>>,
    ) -> (impl Iterator<Item = Description<'a>>, Option<u32>) {
        let end = from.saturating_add(SURVEYED_CONNECTIONS);
        let sessions = self.sessions;
        let slots = &sessions.slots;
        let bound = slots.bound();
        let clients = (from..end.min(bound)).filter_map(move |slot| find(slots, Slot(slot)));
        (clients, (end < bound).then_some(end))
    }

    fn subscriptions(
        &self,
        from: SubscriptionId,
        wanted: &SubscriptionFilter,
        skip: usize,
        take: usize,
    ) -> SurveyPage {
        let interest = &self.sessions.router.interest;
        let bound = interest.subscription_bound();
        let end = from.saturating_add(SURVEYED_SUBSCRIPTIONS).min(bound);
        let mut matching = 0;
        let mut bytes = 0;
        let mut compared = 0;
        let mut found = Vec::new();
        let mut next = (end < bound).then_some(end);
        for (id, slot) in interest.subscriptions_in(from..end) {
            if compared >= SURVEYED_COMPARED_BYTES {
                next = Some(id);
                break;
            }
            compared += wanted.compared_bytes(interest.pattern_of_subscription(id).1);
            if !self.is_wanted(id, slot, wanted) {
                continue;
            }
            matching += 1;
            if matching <= skip || matching - skip > take {
                continue;
            }
            found.push(id);
            bytes += interest.text_bytes(id);
            if found.len() == SURVEYED_SUBSCRIPTION_RECORDS || bytes >= SURVEYED_SUBSCRIPTION_BYTES
            {
                next = (id + 1 < bound).then_some(id + 1);
                break;
            }
        }
        SurveyPage::Subscriptions {
            matching,
            records: self.sessions.subscription_records(found),
            next,
        }
    }

    fn is_wanted(&self, id: SubscriptionId, slot: Slot, wanted: &SubscriptionFilter) -> bool {
        let interest = &self.sessions.router.interest;
        let is_of = |owner: Description<'_>| {
            let account = wanted.account;
            account.is_none_or(|account| account == owner.account())
        };
        wanted
            .slots
            .as_ref()
            .is_none_or(|slots| slots.contains(&slot))
            && self.sessions.slots.client_in(slot).is_some_and(is_of)
            && wanted.takes(
                interest.pattern_of_subscription(id).1,
                interest.queue_of(id),
            )
    }
}

impl Sessions {
    /// The monitoring records of these client subscriptions.
    pub(super) fn subscription_records(&self, ids: Vec<SubscriptionId>) -> Vec<SubscriptionRecord> {
        let listed = self.router.interest.list(ids);
        let records = listed.iter().filter_map(|listed| {
            let owner = self.slots.client_in(listed.slot)?;
            Some(record_of(listed, owner))
        });
        records.collect()
    }
}

impl Sums {
    pub fn add(&mut self, other: &Sums) {
        self.connections += other.connections;
        self.subscriptions += other.subscriptions;
        self.pending_bytes += other.pending_bytes;
        self.received.add(other.received);
        self.sent.add(other.sent);
        for (sum, more) in self.pending.iter_mut().zip(other.pending) {
            *sum += more;
        }
    }
}

fn reaches(pattern: &[u8], subject: &[u8]) -> bool {
    match (Pattern::new(pattern), Subject::new(subject)) {
        (Some(pattern), Some(subject)) => pattern.matches(subject),
        _ => false,
    }
}

fn record_of(listed: &Listed<'_>, owner: Description<'_>) -> SubscriptionRecord {
    SubscriptionRecord {
        client: owner.number(),
        account: owner.account(),
        subject: listed.subject.into(),
        queue: listed.queue.into(),
        sid: listed.sid.into(),
        delivered: listed.delivered,
        imported: listed.imported,
        limit: listed.limit,
    }
}

#[cfg(test)]
mod tests;
