//! Queries for the meta group and the replicas on this server.

use super::{Collector, Scan};
use crate::reply::Rejection;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::cluster::report::{CatalogReport, ReplicaReport};
use trunkline_shards::shard::stats::{StatsPage, StatsQuery, StreamCursor};

impl Collector {
    /// This server's view of the meta group, which runs on shard 0.
    pub(crate) async fn meta_report(&self) -> Result<Option<CatalogReport>, Rejection> {
        match self.query_page(ShardId(0), StatsQuery::MetaGroup).await? {
            Some(StatsPage::MetaGroup(report)) => Ok(report.map(|report| *report)),
            _ => Ok(None),
        }
    }
}

impl Scan<'_> {
    /// All streams placed on this server, sorted by account and name. In a cluster, streams do not
    /// migrate between shards, so a single pass sees each exactly once.
    pub async fn replicas(&self) -> Result<Vec<(AccountId, ReplicaReport)>, Rejection> {
        let from = StreamCursor::default();
        let query = StatsQuery::Replicas { from };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut reports = Vec::new();
        while let Some((_, StatsPage::Replicas { replicas, .. })) = responses.next().await? {
            reports.extend(replicas);
        }
        reports.sort_cold_by(|(a, left), (b, right)| (a, &left.stream).cmp(&(b, &right.stream)));
        Ok(reports)
    }
}
