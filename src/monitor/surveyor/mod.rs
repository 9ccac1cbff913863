//! Queries the shards and combines their responses.
//!
//! Most of the cost of a small page is in waking threads. So a page sends all of its queries to all
//! shards at once (`responses`), each shard responds with many pages together, and idle shards
//! without connections are left asleep.
//!
//! Invariants
//! - A *scan* is a series of queries for one HTTP request. Scans run one at a time, with at most
//!   one request in flight per shard. They queue here rather than at the shards.
//! - A cancelled request leaves nothing behind: shards keep no cursors, and late responses are
//!   dropped.

mod consumers;
mod links;
mod overview;
mod replicas;
mod responses;
mod streaming;
mod streams;
mod subjects;

use super::reply::Rejection;
pub(super) use overview::Overview;
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
pub(super) use streaming::Adapter;
pub(super) use streams::{AccountStreams, streams_query};
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};
use trunkline_base::clock::MonoTime;
use trunkline_base::failures::{RecentFailure, RowKey};
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_base::limits::{
    MONITOR_ACCOUNTS_PER_TURN, MONITOR_CONNECTIONS_PER_TURN, MONITOR_RECORDS_PER_TURN,
};
use trunkline_os::clock::Clock;
use trunkline_routing::router::LinkTraffic;
use trunkline_routing::router::Traffic;
use trunkline_runtime::directive::{CommandRequest, Directive, MoveReply, MoveRequest};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_runtime::pulse::PumpStats;
use trunkline_shards::session::record::{ClosedConnection, ConnectionRecord, SubscriptionRecord};
use trunkline_shards::session::session_move::{MoveError, MoveTarget};
use trunkline_shards::session::slow_consumer::SlowConsumer;
use trunkline_shards::shard::command::{Command, CommandResponse};
use trunkline_shards::shard::ended::ClosedTraffic;
use trunkline_shards::shard::stats::{
    AccountCounts, ConnectionFilter, ConnectionTotals, Counts, RankedConnection, StatsPage,
    StatsQuery, SubscriptionFilter,
};

/// How long a shard may take to respond before it is considered stuck.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a full mailbox.
const MAILBOX_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Sends queries to the shards.
#[derive(Debug)]
pub struct Collector {
    doorbells: Doorbells,
    clock: Clock,
    scan_lock: Semaphore,
    /// The number of streams that had arrived from another shard at the last scan of streams.
    stream_moves: Cell<u64>,
}

/// The counters of one shard.
#[derive(Debug)]
pub struct ShardCounts {
    pub(super) shard: ShardId,
    pub counts: Counts,
    /// The statistics of the shard's event loop.
    pub pump_stats: PumpStats,
}

impl Collector {
    pub(super) fn new(doorbells: Doorbells, clock: Clock) -> Collector {
        Collector {
            doorbells,
            clock,
            scan_lock: Semaphore::new(1),
            stream_moves: Cell::new(0),
        }
    }

    pub(super) fn shards(&self) -> impl DoubleEndedIterator<Item = ShardId> + use<> {
        let count = u8::try_from(self.doorbells.shards()).unwrap_or(u8::MAX);
        (0..count).map(ShardId)
    }

    /// Acquires the exclusive permit to run a scan.
    pub async fn scan(&self) -> Result<Scan<'_>, Rejection> {
        let Ok(permit) = self.scan_lock.acquire().await else {
            return Err(Rejection::Unavailable("the server is stopping".to_owned()));
        };
        Ok(Scan {
            collector: self,
            listed_bytes: Cell::new(0),
            _permit: permit,
        })
    }

    /// Runs a command on a shard.
    pub(super) async fn run(
        &self,
        shard: ShardId,
        command: Command,
    ) -> Result<CommandResponse, Rejection> {
        let (sender, receiver) = oneshot::channel();
        let command_request = CommandRequest {
            command,
            reply: Box::new(move |outcome| {
                let _ = sender.send(outcome);
            }),
        };
        self.send_directive(shard, Directive::Run(command_request))
            .await?;
        receive(shard, receiver).await
    }

    /// Makes `shard` migrate one of its connections to the shard `to`. Returns once the connection
    /// has left.
    pub(super) async fn move_connection(
        &self,
        shard: ShardId,
        target: MoveTarget,
        to: ShardId,
    ) -> Result<Result<(), MoveError>, Rejection> {
        let (sender, receiver) = oneshot::channel();
        let reply = MoveReply::new(move |outcome| {
            let _ = sender.send(outcome);
        });
        let request = MoveRequest { target, to, reply };
        self.send_directive(shard, Directive::Move(request)).await?;
        receive(shard, receiver).await
    }

    /// Sends a directive to a shard, retrying while its mailbox is full.
    pub(super) async fn send_directive(
        &self,
        shard: ShardId,
        directive: Directive,
    ) -> Result<(), Rejection> {
        let send_loop = async {
            let mut unsent = directive;
            while let Some(rejected) = self.doorbells.try_send(shard, unsent) {
                unsent = rejected;
                sleep(MAILBOX_RETRY_DELAY).await;
            }
        };
        let sent = timeout(SHARD_TIMEOUT, send_loop).await;
        sent.map_err(|_| timeout_error(shard))
    }
}

async fn receive<T>(shard: ShardId, response: oneshot::Receiver<T>) -> Result<T, Rejection> {
    match timeout(SHARD_TIMEOUT, response).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(_)) | Err(_) => Err(timeout_error(shard)),
    }
}

fn timeout_error(shard: ShardId) -> Rejection {
    Rejection::Unavailable(format!("shard {shard} is not responding"))
}

/// The permit to send many queries. Only one exists at a time.
#[derive(Debug)]
pub struct Scan<'a> {
    collector: &'a Collector,
    /// The estimated JSON size of the subscriptions fetched so far.
    listed_bytes: Cell<usize>,
    _permit: SemaphorePermit<'a>,
}

/// Maximum JSON size of the subscriptions that one scan fetches. A million of typical length fit.
const LISTED_BYTES_MAX: usize = 64 << 20;

/// The matching open connections on all shards, and the account's total number of open connections.
#[derive(Debug, Default)]
pub(super) struct OpenConnections {
    pub(super) ranked: Vec<(ShardId, RankedConnection)>,
    pub(super) account_total: usize,
}

/// Statistics by account.
#[derive(Debug, Default)]
pub struct PerAccount(BTreeMap<AccountId, AccountTotals>);

/// The statistics of one account.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccountTotals {
    /// Sums over its open connections.
    pub open: ConnectionTotals,
    pub subscriptions: usize,
    /// Sums over its closed connections.
    pub closed: ClosedTraffic,
    /// Traffic to and from other servers, indexed by link `Family`.
    pub(super) routed: [LinkTraffic; 3],
}

impl PerAccount {
    pub fn get(&self, account: AccountId) -> AccountTotals {
        self.0.get(&account).copied().unwrap_or_default()
    }

    /// The sums over all accounts.
    pub fn total(&self) -> AccountTotals {
        let mut total = AccountTotals::default();
        for account in self.0.values() {
            total.open.add(&account.open);
            total.subscriptions += account.subscriptions;
            total.closed.add(&account.closed);
            total.add_routed(&account.routed);
        }
        total
    }

    fn entry(&mut self, account: AccountId) -> &mut AccountTotals {
        self.0.entry(account).or_default()
    }
}

impl AccountTotals {
    fn add(&mut self, counts: &AccountCounts) {
        self.subscriptions += counts.subscriptions;
        self.closed.add(&counts.closed_traffic);
        self.add_routed(&counts.link_traffic);
    }

    fn add_routed(&mut self, routed: &[LinkTraffic; 3]) {
        for (sum, other) in self.routed.iter_mut().zip(routed) {
            sum.add(other);
        }
    }

    /// The total traffic published by the account's clients, open and closed.
    pub fn received(&self) -> Traffic {
        let mut received = self.open.received;
        received.add(self.closed.received);
        received
    }

    /// The total traffic delivered to the account's clients, open and closed.
    pub fn sent(&self) -> Traffic {
        let mut sent = self.open.sent;
        sent.add(self.closed.sent);
        sent
    }
}

/// Detects connections that closed during a scan. A scan first reads the totals of closed
/// connections, by account, and then the open connections, by slot. A connection that closes in
/// between is missing from both. Each shard numbers its connections as they close, and each page of
/// results carries the next close sequence number.
#[derive(Debug, Default)]
struct ClosedDuringScan {
    /// For each page of accounts, the next close sequence number. The page's totals include the
    /// connections with lower numbers.
    account_page_seqs: Vec<u64>,
    /// For each page of slots, the next close sequence number. Connections with lower numbers were
    /// no longer open.
    slot_page_seqs: Vec<u64>,
}

impl ClosedDuringScan {
    /// The close sequence number of the first connection that may be missing, if any.
    fn first_missing(&self) -> Option<u64> {
        let first = *self.account_page_seqs.first()?;
        self.slot_page_seqs
            .iter()
            .any(|seq| *seq > first)
            .then_some(first)
    }

    fn is_missing(&self, close_seq: u64, connection: &ConnectionRecord) -> bool {
        let page_index = connection.account.index() / MONITOR_ACCOUNTS_PER_TURN;
        let is_counted = self
            .account_page_seqs
            .get(page_index)
            .is_none_or(|next| close_seq < *next);

        let page_index = connection.id.slot.0 / MONITOR_CONNECTIONS_PER_TURN;
        let scanned_seq = self.slot_page_seqs.get(page_index as usize);
        !is_counted && !connection.is_leaf && scanned_seq.is_none_or(|next| close_seq < *next)
    }
}

impl Scan<'_> {
    /// The statistics of every account that has any. Each connection is counted exactly once, even
    /// if it closes during the scan, so an account's totals never decrease and never exceed the
    /// server's.
    pub async fn accounts(&self) -> Result<PerAccount, Rejection> {
        let queries = [
            StatsQuery::Accounts { from: 0 },
            StatsQuery::ConnectionTotals { from: 0 },
        ];
        let mut responses = self.collector.query_all(&queries).await?;

        let mut accounts = PerAccount::default();
        let mut closed_by_shard: BTreeMap<ShardId, ClosedDuringScan> = BTreeMap::new();
        while let Some((shard, page)) = responses.next().await? {
            let closed_during_scan = closed_by_shard.entry(shard).or_default();
            match page {
                StatsPage::Accounts { counts, ended, .. } => {
                    for counts in counts {
                        accounts.entry(counts.account).add(&counts);
                    }
                    closed_during_scan.account_page_seqs.push(ended);
                }
                StatsPage::ConnectionTotals { sums, ended, .. } => {
                    for (account, sums) in sums {
                        accounts.entry(account).open.add(&sums);
                    }
                    closed_during_scan.slot_page_seqs.push(ended);
                }
                _ => {}
            }
        }

        for (shard, closed_during_scan) in &closed_by_shard {
            self.add_missing(*shard, closed_during_scan, &mut accounts)
                .await?;
        }
        Ok(accounts)
    }

    /// The number of subscriptions in an account. It needs no scan of the connections.
    pub(super) async fn subscription_count(&self, account: AccountId) -> Result<usize, Rejection> {
        let query = StatsQuery::Accounts { from: account.0 };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut count = 0;
        while let Some((_, page)) = responses.next().await? {
            if let StatsPage::Accounts { counts, .. } = page
                && let Some(first) = counts.first()
                && first.account == account
            {
                count += first.subscriptions;
            }
        }
        Ok(count)
    }

    /// Adds the connections that closed during the scan.
    async fn add_missing(
        &self,
        shard: ShardId,
        closed_during_scan: &ClosedDuringScan,
        accounts: &mut PerAccount,
    ) -> Result<(), Rejection> {
        let Some(from) = closed_during_scan.first_missing() else {
            return Ok(());
        };

        let query = StatsQuery::Closed { from };
        let mut responses = self.collector.query(shard, query).await?;
        while let Some((_, page)) = responses.next().await?
            && let StatsPage::Closed {
                connections, first, ..
            } = page
        {
            for (close_seq, closed) in (first..).zip(connections) {
                if closed_during_scan.is_missing(close_seq, &closed.record) {
                    let closed_traffic = &mut accounts.entry(closed.record.account).closed;
                    closed_traffic.add(&ClosedTraffic {
                        received: closed.record.received,
                        sent: closed.record.sent,
                        slow_consumers: u64::from(closed.reason.is_slow_consumer()),
                    });
                }
            }
        }
        Ok(())
    }

    pub(super) async fn connections(
        &self,
        filter: ConnectionFilter,
    ) -> Result<OpenConnections, Rejection> {
        let filter = Arc::new(filter);
        let query = StatsQuery::Connections { from: 0, filter };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut open = OpenConnections::default();
        while let Some((shard, page)) = responses.next().await? {
            if let StatsPage::Connections {
                ranked,
                account_total,
                ..
            } = page
            {
                open.ranked
                    .extend(ranked.into_iter().map(|entry| (shard, entry)));
                open.account_total += account_total;
            }
        }
        Ok(open)
    }

    /// The full records of the given connections, in no particular order. Connections that have
    /// closed are omitted.
    pub(super) async fn records(
        &self,
        ids_by_shard: &HashMap<ShardId, Vec<ConnectionId>>,
    ) -> Result<Vec<ConnectionRecord>, Rejection> {
        let requests = ids_by_shard.iter().map(|(shard, ids)| {
            let chunks = ids.chunks(MONITOR_RECORDS_PER_TURN);
            let queries = chunks.map(|chunk| StatsQuery::Records {
                keys: chunk.to_vec(),
            });
            (*shard, queries.collect())
        });
        let mut responses = self.collector.query_each(requests.collect()).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::Records(records))) = responses.next().await? {
            results.extend(records);
        }
        Ok(results)
    }

    /// The latest slow consumers of all shards, in any order.
    pub(super) async fn slow_consumers(&self) -> Result<Vec<SlowConsumer>, Rejection> {
        let query = StatsQuery::SlowConsumers;
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::SlowConsumers(page))) = responses.next().await? {
            results.extend(page);
        }
        Ok(results)
    }

    /// The recent failures on all shards. The same key may occur once per shard.
    pub(super) async fn failures(
        &self,
        now: MonoTime,
    ) -> Result<Vec<(RowKey, RecentFailure)>, Rejection> {
        let query = StatsQuery::Failures { after: None, now };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::Failures(rows))) = responses.next().await? {
            results.extend(rows);
        }
        Ok(results)
    }

    /// The closed connections that the shards retain, in no particular order.
    pub(super) async fn closed(&self) -> Result<Vec<Arc<ClosedConnection>>, Rejection> {
        let query = StatsQuery::Closed { from: 0 };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::Closed { connections, .. })) = responses.next().await? {
            results.extend(connections);
        }
        Ok(results)
    }

    /// Up to `take` matching subscriptions of one shard, after skipping `skip`. Also returns the
    /// total number of matches.
    pub(super) async fn subscriptions(
        &self,
        shard: ShardId,
        filter: &Arc<SubscriptionFilter>,
        skip: usize,
        take: usize,
    ) -> Result<(Vec<SubscriptionRecord>, usize), Rejection> {
        let query = StatsQuery::Subscriptions {
            from: 0,
            filter: Arc::clone(filter),
            skip,
            take,
        };
        let mut responses = self.collector.query(shard, query).await?;

        let mut results = Vec::new();
        let mut match_count = 0;
        while let Some((_, page)) = responses.next().await? {
            if let StatsPage::Subscriptions {
                matching, records, ..
            } = page
            {
                match_count += matching;
                let bytes = records.iter().map(SubscriptionRecord::json_bytes).sum();
                self.add_listed_bytes(bytes, "use limit to request fewer")?;
                results.extend(records);
            }
        }
        Ok((results, match_count))
    }

    /// Adds to the size of the fetched subscriptions. Beyond the limit, fails with an error that
    /// includes `advice`.
    fn add_listed_bytes(&self, bytes: usize, advice: &str) -> Result<(), Rejection> {
        self.listed_bytes.set(self.listed_bytes.get() + bytes);
        if self.listed_bytes.get() > LISTED_BYTES_MAX {
            let message = format!("the subjects are too long for one page: {advice}");
            return Err(Rejection::Unavailable(message));
        }
        Ok(())
    }
}
