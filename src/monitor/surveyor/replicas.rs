//! Queries for the meta group and the replicas on this server.

use super::{Scan, Surveyor};
use crate::reply::Refusal;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_jetstream::cluster::report::{CatalogReport, ReplicaReport};
use trunkline_shards::shard::survey::{StreamCursor, SurveyPage, SurveyQuery};

impl Surveyor {
    /// This server's view of the meta group, which runs on shard 0.
    pub(crate) async fn catalog(&self) -> Result<Option<CatalogReport>, Refusal> {
        match self.ask(ShardId(0), SurveyQuery::Catalog).await? {
            SurveyPage::Catalog(report) => Ok(report.map(|report| *report)),
            _ => Ok(None),
        }
    }
}

impl Scan<'_> {
    /// All streams placed on this server, sorted by account and name. In a cluster, streams do not
    /// migrate between shards, so a single pass sees each exactly once.
    pub async fn replicas(&self) -> Result<Vec<(AccountId, ReplicaReport)>, Refusal> {
        let mut all = Vec::new();
        for shard in self.surveyor.shards() {
            let mut from = Some(StreamCursor::default());
            while let Some(next) = from.take() {
                let query = SurveyQuery::Replicas { from: next };
                let page = self.surveyor.ask(shard, query).await?;
                if let SurveyPage::Replicas { replicas, next } = page {
                    all.extend(replicas);
                    from = next;
                }
            }
        }
        all.sort_cold_by(|(a, one), (b, other)| (a, &one.stream).cmp(&(b, &other.stream)));
        Ok(all)
    }
}
