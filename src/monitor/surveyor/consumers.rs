//! Queries for the in-flight messages, clients and dead letters of consumers.

use super::Scan;
use crate::reply::Rejection;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::limits::MONITOR_STREAMS_PER_TURN;
use trunkline_jetstream::api::ApiCounts;
use trunkline_jetstream::cluster::report::AccountUsage;
use trunkline_jetstream::host::{InFlight, StoredSubject};
use trunkline_shards::shard::stats::{Inboxes, StatsPage, StatsQuery};

impl Scan<'_> {
    /// The in-flight messages of a consumer. Empty if its stream is not loaded.
    pub async fn in_flight(
        &self,
        shard: ShardId,
        account: AccountId,
        stream: &str,
        consumer: &str,
    ) -> Result<InFlight, Rejection> {
        let query = StatsQuery::InFlight {
            account,
            stream: stream.into(),
            consumer: consumer.into(),
        };
        Ok(match self.collector.query_page(shard, query).await? {
            Some(StatsPage::InFlight(Some(found))) => found,
            _ => InFlight::default(),
        })
    }

    /// Finds the consumers on this server that deliver to a client with these inboxes. Each result
    /// is `[stream, consumer]`.
    pub async fn consumers_of_client(
        &self,
        account: AccountId,
        inboxes: Inboxes,
    ) -> Result<Vec<[String; 2]>, Rejection> {
        let query = StatsQuery::ConsumersOfClient {
            account,
            after: Default::default(),
            inboxes: Arc::new(inboxes),
        };
        let mut responses = self.collector.query_all(&[query]).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::ConsumersOfClient { found, .. })) = responses.next().await? {
            results.extend(found);
        }
        Ok(results)
    }

    /// Looks up what a stream on `shard` stores for a subject, for each `[stream, subject]` pair.
    /// The results are in the order of `pairs`.
    pub(crate) async fn stored_subjects(
        &self,
        shard: ShardId,
        account: AccountId,
        pairs: &[[String; 2]],
    ) -> Result<Vec<Option<StoredSubject>>, Rejection> {
        let chunks = pairs.chunks(MONITOR_STREAMS_PER_TURN);
        let queries = chunks.map(|chunk| StatsQuery::StoredSubjects {
            account,
            keys: chunk.to_vec(),
        });
        let requests = vec![(shard, queries.collect())];
        let mut responses = self.collector.query_each(requests).await?;

        let mut results = Vec::new();
        while let Some((_, StatsPage::StoredSubjects(page))) = responses.next().await? {
            results.extend(page);
        }
        Ok(results)
    }

    /// An account's cluster-wide usage, or `None` outside a cluster. `requests` holds this server's
    /// own API counts.
    pub(crate) async fn usage_in_cluster(
        &self,
        account: &str,
        requests: ApiCounts,
    ) -> Result<Option<AccountUsage>, Rejection> {
        let account = account.into();
        let query = StatsQuery::UsageInCluster { account, requests };
        Ok(match self.collector.query_page(ShardId(0), query).await? {
            Some(StatsPage::UsageInCluster(usage)) => usage,
            _ => None,
        })
    }

    /// The `(account, subject)` pairs of all dead letter subjects in the cluster, from the meta
    /// group on shard 0.
    pub(crate) async fn dead_letter_subjects(
        &self,
    ) -> Result<BTreeSet<(String, String)>, Rejection> {
        let from = Box::default();
        let query = StatsQuery::DeadLetterSubjects { from };
        let mut responses = self.collector.query(ShardId(0), query).await?;

        let mut results = BTreeSet::new();
        while let Some((_, StatsPage::DeadLetterSubjects(page))) = responses.next().await? {
            results.extend(page.subjects);
        }
        Ok(results)
    }
}
