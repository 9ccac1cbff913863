//! Queries for the meta group and the replicas on this server.

use super::{Collector, Scan};
use crate::reply::Rejection;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::cluster::report::{CatalogReport, ReplicaReport};
use trunkline_shards::shard::survey::{StatsPage, StatsQuery, StreamCursor};

impl Collector {
    /// This server's view of the meta group, which runs on shard 0.
    pub(crate) async fn meta_report(&self) -> Result<Option<CatalogReport>, Rejection> {
        match self.query(ShardId(0), StatsQuery::MetaGroup).await? {
            StatsPage::MetaGroup(report) => Ok(report.map(|report| *report)),
            _ => Ok(None),
        }
    }
}

impl Scan<'_> {
    /// All streams placed on this server, sorted by account and name. In a cluster, streams do not
    /// migrate between shards, so a single pass sees each exactly once.
    pub async fn replicas(&self) -> Result<Vec<(AccountId, ReplicaReport)>, Rejection> {
        let mut reports = Vec::new();
        for shard in self.collector.shards() {
            let mut cursor = Some(StreamCursor::default());
            while let Some(next) = cursor.take() {
                let query = StatsQuery::Replicas { from: next };
                let page = self.collector.query(shard, query).await?;
                if let StatsPage::Replicas { replicas, next } = page {
                    reports.extend(replicas);
                    cursor = next;
                }
            }
        }
        reports.sort_cold_by(|(a, left), (b, right)| (a, &left.stream).cmp(&(b, &right.stream)));
        Ok(reports)
    }
}
