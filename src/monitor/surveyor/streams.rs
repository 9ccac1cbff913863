//! Queries for the streams and consumers of all accounts.

use super::{Collector, Scan, receive};
use crate::reply::Rejection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::oneshot;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::api::{ApiCounts, ConsumerInfo, StreamInfo};
use trunkline_jetstream::host::{PurgeProgress, StreamTotals, Unhealthy};
use trunkline_runtime::directive::Directive;
use trunkline_shards::shard::frontend_shard;
use trunkline_shards::shard::stats::{
    self, StatsPage, StatsQuery, StreamCursor, StreamListing, StreamSums, UnservedStreams,
};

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
    pub(crate) sums: StreamSums,
    pub streams: Vec<StreamInfo>,
}

impl AccountStreams {
    pub(super) fn add(&mut self, shard: ShardId, report: stats::AccountStreams) {
        self.requests.total += report.requests.total;
        self.requests.errors += report.requests.errors;
        self.is_unserved |= report.is_unserved;
        self.is_restoring |= report.is_restoring;
        self.unhealthy.extend(report.unhealthy);
        self.sums.add(&report.sums);

        let names = report.streams.iter().map(|info| info.config.name.clone());
        self.shards.extend(names.map(|name| (name, shard)));
        self.streams.extend(report.streams);
    }
}

/// The query for all pages of a list of streams.
pub(crate) fn streams_query(listing: StreamListing) -> StatsQuery {
    let from = StreamCursor::default();
    StatsQuery::Streams { from, listing }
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

impl Scan<'_> {
    /// Totals over all streams. This is cheap, however many streams there are.
    pub async fn stream_totals(&self) -> Result<StreamTotals, Rejection> {
        Ok(self.overview(Vec::new()).await?.stream_totals())
    }

    /// All streams, by account. Accounts with JetStream are included even if they have no streams.
    pub async fn streams(&self) -> Result<BTreeMap<AccountId, AccountStreams>, Rejection> {
        let query = streams_query(StreamListing::Infos);
        Ok(self.overview(vec![query]).await?.accounts)
    }

    /// The streams of accounts that have had no JetStream since startup, by account.
    pub(crate) async fn unserved_streams(&self) -> Result<Vec<UnservedStreams>, Rejection> {
        let after = Box::default();
        let query = StatsQuery::UnservedStreams { after };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::UnservedStreams { accounts, .. })) = responses.next().await? {
            results.extend(accounts);
        }

        results.sort_cold_by(|a, b| (&a.account, &a.first_name).cmp(&(&b.account, &b.first_name)));
        // Merge the shards' entries into one per account, summing their counts.
        results.dedup_by(|later, earlier| {
            let is_same = later.account == earlier.account;
            if is_same {
                earlier.count += later.count;
            }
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
        let name = name.into();
        let query = StatsQuery::Stream { account, name };
        let mut responses = self.collector.query_all(&[query]).await?;
        while let Some((shard, page)) = responses.next().await? {
            if let StatsPage::Stream(Some(info)) = page {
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
            .filter(|info| info.state.consumer_count > 0)
            .map(|info| (&info.config.name, streams.shards[&info.config.name]));
        let shards: BTreeSet<ShardId> = with_consumers.clone().map(|(_, shard)| shard).collect();

        let query = StatsQuery::AllConsumers {
            account,
            stream: Box::default(),
            after: Box::default(),
        };
        let requests = shards.iter().map(|shard| (*shard, vec![query.clone()]));
        let mut responses = self.collector.query_each(requests.collect()).await?;

        let mut by_stream: BTreeMap<String, Vec<ConsumerInfo>> = BTreeMap::new();
        while let Some((_, StatsPage::AllConsumers { consumers, .. })) = responses.next().await? {
            for info in consumers {
                let list = by_stream.entry(info.stream.clone()).or_default();
                // A migrating stream may be seen twice.
                if list.last().is_none_or(|last| last.name < info.name) {
                    list.push(info);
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
        let query = StatsQuery::Consumers {
            account,
            stream: stream.into(),
            after: Box::default(),
        };
        let mut responses = self.collector.query(shard, query).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::Consumers(consumers))) = responses.next().await? {
            results.extend(consumers);
        }
        Ok(results)
    }
}
