//! Queries the shards and combines their responses.
//!
//! Invariants
//! - A *scan* is a series of queries for one HTTP request. Scans run one at a time, with at most
//!   one query in flight per shard. They queue here rather than at the shards.
//! - A cancelled request leaves nothing behind: shards keep no cursors, and late responses are
//!   dropped.

mod consumers;
mod links;
mod replicas;
mod streaming;
mod streams;
mod subjects;

use super::reply::Refusal;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
pub(super) use streaming::Adapter;
pub(super) use streams::StreamsOfAccount;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{sleep, timeout};
use trunkline_base::clock::Now;
use trunkline_base::failures::{Recent, RowKey};
use trunkline_base::ids::{AccountId, ConnectionId, ShardId};
use trunkline_base::limits::{
    SURVEYED_ACCOUNTS, SURVEYED_CONNECTIONS, SURVEYED_FAILURES, SURVEYED_RECORDS,
};
use trunkline_routing::router::LinkTraffic;
use trunkline_routing::router::Traffic;
use trunkline_runtime::directive::{
    CommandRequest, Directive, MoveReply, MoveRequest, SurveyRequest,
};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_runtime::pulse::PumpStats;
use trunkline_shards::session::record::{ClosedConnection, ConnectionRecord, SubscriptionRecord};
use trunkline_shards::session::session_move::{Immovable, Mover};
use trunkline_shards::session::slow_consumer::SlowConsumer;
use trunkline_shards::shard::command::{Command, Outcome};
use trunkline_shards::shard::ended::Ended;
use trunkline_shards::shard::survey::{
    AccountCounts, ConnectionFilter, Counts, Ranked, SubscriptionFilter, Sums, SurveyPage,
    SurveyQuery,
};

/// How long a shard may take to respond before it is considered stuck.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying a full mailbox.
const MAILBOX_WAIT: Duration = Duration::from_millis(1);

/// Sends queries to the shards.
#[derive(Debug)]
pub struct Surveyor {
    bells: Doorbells,
    scans: Semaphore,
}

/// The counters of one shard.
#[derive(Debug)]
pub struct ShardCounts {
    pub(super) shard: ShardId,
    pub counts: Counts,
    /// The statistics of the shard's event loop.
    pub pulse: PumpStats,
}

type Answer = (SurveyPage, PumpStats);

impl Surveyor {
    pub(super) fn new(bells: Doorbells) -> Surveyor {
        Surveyor {
            bells,
            scans: Semaphore::new(1),
        }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let count = u8::try_from(self.bells.shards()).unwrap_or(u8::MAX);
        (0..count).map(ShardId)
    }

    /// The counters of all shards, which are queried concurrently.
    pub async fn counts(&self) -> Result<Vec<ShardCounts>, Refusal> {
        let mut asked = Vec::new();
        for shard in self.shards() {
            asked.push((shard, self.send(shard, SurveyQuery::Counts).await?));
        }
        let mut all = Vec::new();
        for (shard, answer) in asked {
            let (piece, pulse) = receive(shard, answer).await?;
            if let SurveyPage::Counts(counts) = piece {
                all.push(ShardCounts {
                    shard,
                    counts: *counts,
                    pulse,
                });
            }
        }
        Ok(all)
    }

    /// Acquires the exclusive permit to run a scan.
    pub async fn scan(&self) -> Result<Scan<'_>, Refusal> {
        match self.scans.acquire().await {
            Ok(permit) => Ok(Scan {
                surveyor: self,
                listed_bytes: Cell::new(0),
                _permit: permit,
            }),
            Err(_) => Err(Refusal::Unavailable("the server is stopping".to_owned())),
        }
    }

    /// Runs a command on a shard.
    pub(super) async fn run(&self, shard: ShardId, command: Command) -> Result<Outcome, Refusal> {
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
    pub(super) async fn relocate(
        &self,
        shard: ShardId,
        mover: Mover,
        to: ShardId,
    ) -> Result<Result<(), Immovable>, Refusal> {
        let (sender, receiver) = oneshot::channel();
        let reply = MoveReply::new(move |outcome| {
            let _ = sender.send(outcome);
        });
        let request = MoveRequest { mover, to, reply };
        self.send_directive(shard, Directive::Move(request)).await?;
        receive(shard, receiver).await
    }

    /// Sends a directive to a shard, retrying while its mailbox is full.
    pub(super) async fn send_directive(
        &self,
        shard: ShardId,
        directive: Directive,
    ) -> Result<(), Refusal> {
        let mut waiting = Some(directive);
        let offer = async {
            while let Some(directive) = waiting.take() {
                waiting = self.bells.tell(shard, directive);
                if waiting.is_some() {
                    sleep(MAILBOX_WAIT).await;
                }
            }
        };
        match timeout(SHARD_TIMEOUT, offer).await {
            Ok(()) => Ok(()),
            Err(_) => Err(silent(shard)),
        }
    }

    async fn ask(&self, shard: ShardId, survey_query: SurveyQuery) -> Result<SurveyPage, Refusal> {
        let answer = self.send(shard, survey_query).await?;
        receive(shard, answer).await.map(|(piece, _)| piece)
    }

    async fn send(
        &self,
        shard: ShardId,
        survey_query: SurveyQuery,
    ) -> Result<oneshot::Receiver<Answer>, Refusal> {
        let (sender, receiver) = oneshot::channel();
        let survey_request = SurveyRequest {
            survey_query,
            reply: Box::new(move |piece, pulse| {
                // The HTTP request may have been cancelled.
                let _ = sender.send((piece, pulse.clone()));
            }),
        };
        self.send_directive(shard, Directive::Answer(survey_request))
            .await?;
        Ok(receiver)
    }
}

async fn receive<T>(shard: ShardId, answer: oneshot::Receiver<T>) -> Result<T, Refusal> {
    match timeout(SHARD_TIMEOUT, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) | Err(_) => Err(silent(shard)),
    }
}

fn silent(shard: ShardId) -> Refusal {
    Refusal::Unavailable(format!("shard {shard} is not responding"))
}

/// The permit to send many queries. Only one exists at a time.
#[derive(Debug)]
pub struct Scan<'a> {
    surveyor: &'a Surveyor,
    /// The estimated JSON size of the subscriptions fetched so far.
    listed_bytes: Cell<usize>,
    _permit: SemaphorePermit<'a>,
}

/// Maximum JSON size of the subscriptions that one scan fetches. A million of typical length fit.
const LISTED_BYTES_MAX: usize = 64 << 20;

/// The matching open connections on all shards, and the account's total number of open connections.
#[derive(Debug, Default)]
pub(super) struct OpenConnections {
    pub(super) ranked: Vec<(ShardId, Ranked)>,
    pub(super) of_account: usize,
}

/// Statistics by account.
#[derive(Debug, Default)]
pub struct PerAccount(BTreeMap<AccountId, AccountTotals>);

/// The statistics of one account.
#[derive(Clone, Copy, Debug, Default)]
pub struct AccountTotals {
    /// Sums over its open connections.
    pub sums: Sums,
    pub subscriptions: usize,
    /// Sums over its closed connections.
    pub ended: Ended,
    /// Traffic to and from other servers, indexed by link `Family`.
    pub(super) routed: [LinkTraffic; 3],
}

impl PerAccount {
    pub fn of(&self, account: AccountId) -> AccountTotals {
        self.0.get(&account).copied().unwrap_or_default()
    }

    /// The sums over all accounts.
    pub fn together(&self) -> AccountTotals {
        let mut together = AccountTotals::default();
        for account in self.0.values() {
            together.sums.add(&account.sums);
            together.subscriptions += account.subscriptions;
            together.ended.add(&account.ended);
            together.add_routed(&account.routed);
        }
        together
    }

    fn entry(&mut self, account: AccountId) -> &mut AccountTotals {
        self.0.entry(account).or_default()
    }
}

impl AccountTotals {
    fn add(&mut self, counts: &AccountCounts) {
        self.subscriptions += counts.subscriptions;
        self.ended.add(&counts.ended);
        self.add_routed(&counts.routed);
    }

    fn add_routed(&mut self, routed: &[LinkTraffic; 3]) {
        for (sum, more) in self.routed.iter_mut().zip(routed) {
            sum.add(more);
        }
    }

    /// The total traffic published by the account's clients, open and closed.
    pub fn received(&self) -> Traffic {
        let mut received = self.sums.received;
        received.add(self.ended.received);
        received
    }

    /// The total traffic delivered to the account's clients, open and closed.
    pub fn sent(&self) -> Traffic {
        let mut sent = self.sums.sent;
        sent.add(self.ended.sent);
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
    counted: Vec<u64>,
    /// For each page of slots, the next close sequence number. Connections with lower numbers were
    /// no longer open.
    scanned: Vec<u64>,
}

impl ClosedDuringScan {
    /// The close sequence number of the first connection that may be missing, if any.
    fn begin(&self) -> Option<u64> {
        let begin = *self.counted.first()?;
        self.scanned
            .iter()
            .any(|gone| *gone > begin)
            .then_some(begin)
    }

    fn is_missing(&self, number: u64, connection: &ConnectionRecord) -> bool {
        let piece = connection.account.index() / SURVEYED_ACCOUNTS;
        let is_counted = self.counted.get(piece).is_none_or(|next| number < *next);
        let piece = connection.id.slot.0 / SURVEYED_CONNECTIONS;
        let was_gone = self.scanned.get(piece as usize);
        !is_counted && !connection.is_leaf && was_gone.is_none_or(|next| number < *next)
    }
}

impl Scan<'_> {
    /// The statistics of every account that has any. Each connection is counted exactly once, even
    /// if it closes during the scan, so an account's totals never decrease and never exceed the
    /// server's.
    pub async fn accounts(&self) -> Result<PerAccount, Refusal> {
        let mut accounts = PerAccount::default();
        for shard in self.surveyor.shards() {
            let mut ended_meanwhile = ClosedDuringScan::default();
            let mut from = Some(0);
            while let Some(next) = from.take() {
                let survey_query = SurveyQuery::Accounts { from: next };
                if let SurveyPage::Accounts {
                    counts,
                    ended,
                    next,
                } = self.surveyor.ask(shard, survey_query).await?
                {
                    for counts in counts {
                        accounts.entry(counts.account).add(&counts);
                    }
                    ended_meanwhile.counted.push(ended);
                    from = next;
                }
            }
            let mut from = Some(0);
            while let Some(next) = from.take() {
                let survey_query = SurveyQuery::Sums { from: next };
                if let SurveyPage::Sums { sums, ended, next } =
                    self.surveyor.ask(shard, survey_query).await?
                {
                    for (account, sums) in sums {
                        accounts.entry(account).sums.add(&sums);
                    }
                    ended_meanwhile.scanned.push(ended);
                    from = next;
                }
            }
            self.add_missing(shard, &ended_meanwhile, &mut accounts)
                .await?;
        }
        Ok(accounts)
    }

    /// Adds the connections that closed during the scan.
    async fn add_missing(
        &self,
        shard: ShardId,
        ended_meanwhile: &ClosedDuringScan,
        accounts: &mut PerAccount,
    ) -> Result<(), Refusal> {
        let mut from = ended_meanwhile.begin();
        while let Some(next) = from.take() {
            let survey_query = SurveyQuery::Closed { from: next };
            if let SurveyPage::Closed {
                connections,
                first,
                next,
            } = self.surveyor.ask(shard, survey_query).await?
            {
                for (number, closed) in (first..).zip(connections) {
                    if ended_meanwhile.is_missing(number, &closed.record) {
                        let ended = &mut accounts.entry(closed.record.account).ended;
                        ended.add(&Ended {
                            received: closed.record.received,
                            sent: closed.record.sent,
                            slow_consumers: u64::from(closed.reason.is_slowness()),
                        });
                    }
                }
                from = next;
            }
        }
        Ok(())
    }

    pub(super) async fn connections(
        &self,
        wanted: ConnectionFilter,
    ) -> Result<OpenConnections, Refusal> {
        let wanted = Arc::new(wanted);
        let mut open = OpenConnections::default();
        for shard in self.surveyor.shards() {
            let mut from = Some(0);
            while let Some(next) = from.take() {
                let wanted = Arc::clone(&wanted);
                let survey_query = SurveyQuery::Connections { from: next, wanted };
                if let SurveyPage::Connections {
                    ranked,
                    of_account,
                    next,
                } = self.surveyor.ask(shard, survey_query).await?
                {
                    open.ranked
                        .extend(ranked.into_iter().map(|one| (shard, one)));
                    open.of_account += of_account;
                    from = next;
                }
            }
        }
        Ok(open)
    }

    /// The full records of the given connections of one shard, in no particular order. Connections
    /// that have closed are omitted.
    pub(super) async fn records(
        &self,
        shard: ShardId,
        of: &[ConnectionId],
    ) -> Result<Vec<ConnectionRecord>, Refusal> {
        let mut all = Vec::with_capacity(of.len());
        for piece in of.chunks(SURVEYED_RECORDS) {
            let survey_query = SurveyQuery::Records { of: piece.to_vec() };
            if let SurveyPage::Records(records) = self.surveyor.ask(shard, survey_query).await? {
                all.extend(records);
            }
        }
        Ok(all)
    }

    /// The latest slow consumers of all shards, in any order.
    pub(super) async fn slow_consumers(&self) -> Result<Vec<SlowConsumer>, Refusal> {
        let mut all = Vec::new();
        for shard in self.surveyor.shards() {
            let survey_query = SurveyQuery::SlowConsumers;
            if let SurveyPage::SlowConsumers(some) = self.surveyor.ask(shard, survey_query).await? {
                all.extend(some);
            }
        }
        Ok(all)
    }

    /// The recent failures on all shards. The same key may occur once per shard.
    pub(super) async fn failures(&self, now: Now) -> Result<Vec<(RowKey, Recent)>, Refusal> {
        let mut all = Vec::new();
        for shard in self.surveyor.shards() {
            let mut after = None;
            while let SurveyPage::Failures(rows) = (self.surveyor)
                .ask(shard, SurveyQuery::Failures { after, now })
                .await?
            {
                // Only a full page can be followed by another.
                after = (rows.get(SURVEYED_FAILURES - 1)).map(|(key, _)| Box::new(key.clone()));
                all.extend(rows);
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(all)
    }

    /// The closed connections that the shards retain, in no particular order.
    pub(super) async fn closed(&self) -> Result<Vec<Arc<ClosedConnection>>, Refusal> {
        let mut all = Vec::new();
        for shard in self.surveyor.shards() {
            let mut from = Some(0);
            while let Some(next) = from.take() {
                if let SurveyPage::Closed {
                    connections, next, ..
                } = self
                    .surveyor
                    .ask(shard, SurveyQuery::Closed { from: next })
                    .await?
                {
                    all.extend(connections);
                    from = next;
                }
            }
        }
        Ok(all)
    }

    /// Up to `take` matching subscriptions of one shard, after skipping `skip`. Also returns the
    /// total number of matches.
    pub(super) async fn subscriptions(
        &self,
        shard: ShardId,
        wanted: &Arc<SubscriptionFilter>,
        skip: usize,
        take: usize,
    ) -> Result<(Vec<SubscriptionRecord>, usize), Refusal> {
        let mut all = Vec::new();
        let mut matching = 0_usize;
        let mut from = Some(0);
        while let Some(next) = from.take() {
            let survey_query = SurveyQuery::Subscriptions {
                from: next,
                wanted: Arc::clone(wanted),
                skip: skip.saturating_sub(matching),
                take: take - all.len(),
            };
            if let SurveyPage::Subscriptions {
                matching: more,
                records,
                next,
            } = self.surveyor.ask(shard, survey_query).await?
            {
                matching += more;
                let bytes = records.iter().map(SubscriptionRecord::json_bytes).sum();
                self.count_listed(bytes, "use limit to request fewer")?;
                all.extend(records);
                from = next;
            }
        }
        Ok((all, matching))
    }

    /// Adds to the size of the fetched subscriptions. Beyond the limit, fails with an error that
    /// includes `advice`.
    fn count_listed(&self, bytes: usize, advice: &str) -> Result<(), Refusal> {
        self.listed_bytes.set(self.listed_bytes.get() + bytes);
        if self.listed_bytes.get() > LISTED_BYTES_MAX {
            let why = format!("the subjects are too long for one page: {advice}");
            return Err(Refusal::Unavailable(why));
        }
        Ok(())
    }
}
