//! Queries for the streams and consumers of all accounts.

use super::{Collector, Scan, receive};
use crate::reply::Rejection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::oneshot;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::limits::MONITOR_CONSUMERS_PER_TURN;
use trunkline_jetstream::api::{ApiCounts, ConsumerInfo, StreamInfo};
use trunkline_jetstream::host::{PurgeProgress, StreamTotals, Unhealthy};
use trunkline_runtime::directive::Directive;
use trunkline_shards::shard::frontend_shard;
use trunkline_shards::shard::survey::{StatsPage, StatsQuery, StreamCursor, UnservedStreams};

/// The streams of one account, sorted by name.
#[derive(Debug, Default)]
pub struct AccountStreams {
    /// The shard of each stream.
    pub shards: BTreeMap<String, ShardId>,
    /// Whether a reload has removed the account or disabled its JetStream.
    pub(crate) is_unserved: bool,
    /// JetStream API request counts since startup.
    pub(crate) requests: ApiCounts,
    /// Whether the account is still recovering its streams after a restart.
    pub(crate) is_restoring: bool,
    /// The first few unhealthy streams, each with the reason. An empty name stands for all streams.
    pub(crate) unhealthy: Vec<(String, Unhealthy)>,
    pub streams: Vec<StreamInfo>,
}

impl Collector {
    /// Makes the shards perform the next step of deleting all streams of an account.
    pub(crate) async fn purge_step(&self, account: Arc<str>) -> Result<PurgeProgress, Rejection> {
        // Start with the shard of the frontend, which handles the account's API requests. Once it
        // is done, every host (the account's JetStream on one shard) has started its deletions.
        let frontend = frontend_shard(&account, self.shards().count());
        let others = self.shards().filter(|shard| *shard != frontend);
        let mut progress = PurgeProgress::Done;
        for shard in std::iter::once(frontend).chain(others) {
            let (sender, receiver) = oneshot::channel();
            let directive = Directive::PurgeAccount(Arc::clone(&account), sender);
            self.send_directive(shard, directive).await?;
            progress = progress.max(receive(shard, receiver).await?);
        }
        Ok(progress)
    }
}

/// Maximum number of attempts at a scan. A scan is retried if streams migrate between shards
/// meanwhile, because they could be missed or counted twice. The last attempt is used regardless.
const SCAN_ATTEMPTS_MAX: usize = 8;

impl Scan<'_> {
    /// Totals over all streams. This is cheap, however many streams there are.
    pub async fn stream_totals(&self) -> Result<StreamTotals, Rejection> {
        let shards = self.stream_totals_by_shard().await?;
        Ok(shards.iter().sum())
    }

    /// The stream totals of each shard.
    pub(crate) async fn stream_totals_by_shard(&self) -> Result<Vec<StreamTotals>, Rejection> {
        for _ in 1..SCAN_ATTEMPTS_MAX {
            let shards = self.totals_once().await?;
            let sum: StreamTotals = shards.iter().sum();
            // Every stream that left a shard has arrived at another, so the totals are consistent.
            if sum.moved_in == sum.moved_out {
                return Ok(shards);
            }
        }
        self.totals_once().await
    }

    async fn totals_once(&self) -> Result<Vec<StreamTotals>, Rejection> {
        let mut shards = Vec::new();
        for shard in self.collector.shards() {
            let mut sum = StreamTotals::default();
            let mut cursor = Some(AccountId::default());
            while let Some(next) = cursor.take() {
                let query = StatsQuery::StreamTotals { from: next };
                let page = self.collector.query(shard, query).await?;
                let StatsPage::StreamTotals { totals, next } = page else {
                    break;
                };
                sum.add(&totals);
                cursor = next;
            }
            shards.push(sum);
        }
        Ok(shards)
    }

    /// All streams, by account. Accounts with JetStream are included even if they have no streams.
    pub async fn streams(&self) -> Result<BTreeMap<AccountId, AccountStreams>, Rejection> {
        let mut before = self.stream_totals().await?;
        for _ in 1..SCAN_ATTEMPTS_MAX {
            let streams = self.streams_once().await?;
            let after = self.stream_totals().await?;
            // No migration was in progress at any time during the scan.
            if before.moved_in == after.moved_out {
                return Ok(streams);
            }
            before = after;
        }
        self.streams_once().await
    }

    async fn streams_once(&self) -> Result<BTreeMap<AccountId, AccountStreams>, Rejection> {
        let mut by_account: BTreeMap<AccountId, AccountStreams> = BTreeMap::new();
        for shard in self.collector.shards() {
            let mut cursor = Some(StreamCursor::default());
            let mut last_account = None;
            while let Some(next) = cursor.take() {
                let query = StatsQuery::Streams { from: next };
                let page = self.collector.query(shard, query).await?;
                let StatsPage::Streams { accounts, next } = page else {
                    break;
                };
                for report in accounts {
                    let merged = by_account.entry(report.account).or_default();
                    // An account may span several pages, so count its totals only once per shard.
                    if last_account.replace(report.account) != Some(report.account) {
                        merged.requests.level = report.requests.level;
                        merged.requests.total += report.requests.total;
                        merged.requests.errors += report.requests.errors;
                        merged.is_unserved |= report.is_unserved;
                        merged.is_restoring |= report.is_restoring;
                        merged.unhealthy.extend(report.unhealthy);
                    }
                    let names = report.streams.iter().map(|info| info.config.name.clone());
                    merged.shards.extend(names.map(|name| (name, shard)));
                    merged.streams.extend(report.streams);
                }
                cursor = next;
            }
        }
        for AccountStreams { streams, .. } in by_account.values_mut() {
            streams.sort_cold_by(|a, b| a.config.name.cmp(&b.config.name));
            streams.dedup_by(|a, b| a.config.name == b.config.name);
        }
        Ok(by_account)
    }

    /// The streams of accounts that have had no JetStream since startup, by account.
    pub(crate) async fn unserved_streams(&self) -> Result<Vec<UnservedStreams>, Rejection> {
        let mut results = Vec::new();
        for shard in self.collector.shards() {
            let mut cursor = Some(Box::default());
            while let Some(after) = cursor.take() {
                let query = StatsQuery::UnservedStreams { after };
                let page = self.collector.query(shard, query).await?;
                if let StatsPage::UnservedStreams { accounts, next } = page {
                    results.extend(accounts);
                    cursor = next;
                }
            }
        }

        results.sort_cold_by(|a, b| (&a.account, &a.first_name).cmp(&(&b.account, &b.first_name)));
        // Merge the shards' entries into one per account, summing their counts.
        results.dedup_by(|later, earlier| {
            let is_same = later.account == earlier.account;
            earlier.count += if is_same { later.count } else { 0 };
            is_same
        });
        Ok(results)
    }

    /// Finds a stream, and returns it with its shard.
    pub async fn stream(
        &self,
        account: AccountId,
        name: &str,
    ) -> Result<Option<(ShardId, StreamInfo)>, Rejection> {
        for shard in self.collector.shards() {
            let query = StatsQuery::Stream {
                account,
                name: name.into(),
            };
            if let StatsPage::Stream(Some(info)) = self.collector.query(shard, query).await? {
                return Ok(Some((shard, *info)));
            }
        }
        Ok(None)
    }

    /// The consumers of all streams of an account, keyed by stream and sorted by name.
    pub(crate) async fn all_consumers(
        &self,
        account: AccountId,
        streams: &AccountStreams,
    ) -> Result<BTreeMap<String, Vec<ConsumerInfo>>, Rejection> {
        let with_consumers = streams
            .streams
            .iter()
            .filter(|info| info.state.consumer_count > 0);
        let with_consumers =
            with_consumers.map(|info| (&info.config.name, streams.shards[&info.config.name]));
        let shards: BTreeSet<ShardId> = with_consumers.clone().map(|(_, shard)| shard).collect();
        let mut by_stream: BTreeMap<String, Vec<ConsumerInfo>> = BTreeMap::new();
        for shard in shards {
            let mut cursor: Option<[Box<str>; 2]> = Some(Default::default());
            while let Some([stream, after]) = cursor.take() {
                let query = StatsQuery::AllConsumers {
                    account,
                    stream,
                    after,
                };
                if let StatsPage::AllConsumers { consumers, next } =
                    self.collector.query(shard, query).await?
                {
                    for info in consumers {
                        let list = by_stream.entry(info.stream.clone()).or_default();
                        // A migrating stream may be seen twice.
                        if list.last().is_none_or(|last| last.name < info.name) {
                            list.push(info);
                        }
                    }
                    cursor = next;
                }
            }
        }
        // A stream that has consumers but yielded none may have migrated, so query it separately.
        for (name, shard) in with_consumers {
            if !by_stream.contains_key(name) {
                by_stream.insert(name.clone(), self.consumers(shard, account, name).await?);
            }
        }
        Ok(by_stream)
    }

    /// All consumers of a stream, sorted by name. `shard` is tried first, but the stream may have
    /// migrated since.
    pub async fn consumers(
        &self,
        shard: ShardId,
        account: AccountId,
        stream: &str,
    ) -> Result<Vec<ConsumerInfo>, Rejection> {
        for shard in std::iter::once(shard).chain(self.collector.shards()) {
            let found = self.consumers_on(shard, account, stream).await?;
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Ok(Vec::new())
    }

    async fn consumers_on(
        &self,
        shard: ShardId,
        account: AccountId,
        stream: &str,
    ) -> Result<Vec<ConsumerInfo>, Rejection> {
        let mut results: Vec<ConsumerInfo> = Vec::new();
        loop {
            let last = results.last().map(|last| last.name.as_str());
            let query = StatsQuery::Consumers {
                account,
                stream: stream.into(),
                after: last.unwrap_or_default().into(),
            };
            let page = self.collector.query(shard, query).await?;
            let StatsPage::Consumers(mut consumers) = page else {
                return Ok(results);
            };
            let is_last = consumers.len() < MONITOR_CONSUMERS_PER_TURN;
            results.append(&mut consumers);
            if is_last {
                return Ok(results);
            }
        }
    }
}
