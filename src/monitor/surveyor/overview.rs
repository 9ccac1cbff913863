//! Collects the counters, the meta group and the streams in one round of requests.

use super::responses::Responses;
use super::{AccountStreams, Collector, Scan, ShardCounts};
use crate::reply::Rejection;
use std::collections::BTreeMap;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::api::StreamInfo;
use trunkline_jetstream::cluster::report::CatalogReport;
use trunkline_jetstream::host::StreamTotals;
use trunkline_shards::shard::stats::{StatsPage, StatsQuery};

/// Maximum number of attempts at a scan. A scan is retried if streams migrate between shards
/// meanwhile, because they could be missed or counted twice. The last attempt is used regardless.
const SCAN_ATTEMPTS_MAX: usize = 8;

/// The combined responses of all shards. A field is empty unless its query was sent.
#[derive(Debug, Default)]
pub(crate) struct Overview {
    /// From [`StatsQuery::Counts`].
    pub(crate) counts: Vec<ShardCounts>,
    /// From [`StatsQuery::MetaGroup`].
    pub(crate) meta: Option<CatalogReport>,
    /// From [`StatsQuery::Streams`]. Accounts with JetStream are included even without streams.
    pub(crate) accounts: BTreeMap<AccountId, AccountStreams>,
    /// From [`StatsQuery::Stream`].
    pub(crate) stream: Option<(ShardId, Box<StreamInfo>)>,
    /// From [`StatsQuery::StreamTotals`], indexed by shard.
    pub(crate) totals_by_shard: Vec<StreamTotals>,
}

impl Overview {
    pub(crate) fn stream_totals(&self) -> StreamTotals {
        self.totals_by_shard.iter().sum()
    }
}

impl Collector {
    /// The counters of all shards, for pages that show each shard separately. It wakes the unused
    /// shards, so that they first apply the subscriptions that they have slept through.
    pub async fn counts(&self) -> Result<Vec<ShardCounts>, Rejection> {
        let responses = self.wake_and_query_all(StatsQuery::Counts).await?;
        Ok(self.combine(responses).await?.counts)
    }

    /// The counters of all shards, for their sums. Idle shards may be left asleep.
    pub(crate) async fn counts_for_totals(&self) -> Result<Vec<ShardCounts>, Rejection> {
        let responses = self.query_all(&[StatsQuery::Counts]).await?;
        Ok(self.combine(responses).await?.counts)
    }

    /// Like [`Scan::overview`], in a scan of its own.
    pub(crate) async fn overview(&self, queries: Vec<StatsQuery>) -> Result<Overview, Rejection> {
        // If a shard is stuck, each scan in the queue would wait for its own timeout.
        if self.scan_lock.available_permits() == 0 {
            self.counts_for_totals().await?;
        }
        self.scan().await?.overview(queries).await
    }

    async fn combine(&self, mut responses: Responses<'_>) -> Result<Overview, Rejection> {
        let mut overview = Overview {
            totals_by_shard: vec![StreamTotals::default(); self.doorbells.shards()],
            ..Overview::default()
        };
        while let Some((shard, page)) = responses.next().await? {
            match page {
                StatsPage::Counts(counts) => overview.counts.push(ShardCounts {
                    shard,
                    counts: *counts,
                    pump_stats: responses.pump_stats().clone(),
                }),
                StatsPage::MetaGroup(Some(report)) => overview.meta = Some(*report),
                StatsPage::Streams { accounts, .. } => {
                    for report in accounts {
                        let account = overview.accounts.entry(report.account).or_default();
                        account.add(shard, report);
                    }
                }
                StatsPage::Stream(Some(info)) => overview.stream = Some((shard, info)),
                StatsPage::StreamTotals { totals, .. } => {
                    overview.totals_by_shard[shard.index()].add(&totals);
                }
                _ => {}
            }
        }

        for AccountStreams { streams, .. } in overview.accounts.values_mut() {
            streams.sort_cold_by(|a, b| a.config.name.cmp(&b.config.name));
            streams.dedup_by(|a, b| a.config.name == b.config.name);
        }
        Ok(overview)
    }
}

impl Scan<'_> {
    /// Sends `queries` and a query for the stream totals to all shards. Each stream is seen once.
    pub(crate) async fn overview(
        &self,
        mut queries: Vec<StatsQuery>,
    ) -> Result<Overview, Rejection> {
        let collector = self.collector;
        let from = AccountId::default();
        queries.push(StatsQuery::StreamTotals { from });

        let mut attempts = 0;
        loop {
            let responses = collector.query_all(&queries).await?;
            let overview = collector.combine(responses).await?;
            attempts += 1;

            // Each shard reads its migration counters after its streams. If both sums equal the
            // arrivals that the previous scan saw, no stream was in transit when this scan began,
            // and none left or reached a shard before that shard had responded.
            let totals = overview.stream_totals();
            let earlier_moves = collector.stream_moves.replace(totals.moved_in);
            let is_settled = totals.moved_in == earlier_moves && totals.moved_out == earlier_moves;
            if is_settled || attempts == SCAN_ATTEMPTS_MAX {
                return Ok(overview);
            }
        }
    }
}
