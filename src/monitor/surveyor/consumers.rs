//! Queries for the in-flight messages, clients and dead letters of consumers.

use super::Scan;
use crate::reply::Refusal;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::limits::SURVEYED_STREAMS;
use trunkline_jetstream::api::ApiCounts;
use trunkline_jetstream::cluster::report::AccountUsage;
use trunkline_jetstream::host::{InFlight, StoredSubject};
use trunkline_shards::shard::survey::{Inboxes, SurveyPage, SurveyQuery};

impl Scan<'_> {
    /// The in-flight messages of a consumer. Empty if its stream is not loaded.
    pub async fn in_flight(
        &self,
        shard: ShardId,
        account: AccountId,
        stream: &str,
        consumer: &str,
    ) -> Result<InFlight, Refusal> {
        let query = SurveyQuery::InFlight {
            account,
            stream: stream.into(),
            consumer: consumer.into(),
        };
        Ok(match self.surveyor.ask(shard, query).await? {
            SurveyPage::InFlight(Some(found)) => found,
            _ => InFlight::default(),
        })
    }

    /// Finds the consumers on this server that deliver to a client with these inboxes. Each result
    /// is `[stream, consumer]`.
    pub async fn consumers_of_client(
        &self,
        account: AccountId,
        inboxes: Inboxes,
    ) -> Result<Vec<[String; 2]>, Refusal> {
        let inboxes = Arc::new(inboxes);
        let mut all = Vec::new();
        for shard in self.surveyor.shards() {
            let mut from = Some(Default::default());
            while let Some(after) = from.take() {
                let query = SurveyQuery::ConsumersOfClient {
                    account,
                    after,
                    inboxes: Arc::clone(&inboxes),
                };
                if let SurveyPage::ConsumersOfClient { found, next } =
                    self.surveyor.ask(shard, query).await?
                {
                    all.extend(found);
                    from = next;
                }
            }
        }
        Ok(all)
    }

    /// Looks up what a stream on `shard` stores for a subject, for each `[stream, subject]` pair.
    /// The results are in the order of `pairs`.
    pub(crate) async fn stored_subjects(
        &self,
        shard: ShardId,
        account: AccountId,
        of: &[[String; 2]],
    ) -> Result<Vec<Option<StoredSubject>>, Refusal> {
        let mut all = Vec::new();
        for piece in of.chunks(SURVEYED_STREAMS) {
            let of = piece.to_vec();
            let query = SurveyQuery::StoredSubjects { account, of };
            if let SurveyPage::StoredSubjects(some) = self.surveyor.ask(shard, query).await? {
                all.extend(some);
            }
        }
        Ok(all)
    }

    /// An account's cluster-wide usage, or `None` outside a cluster. `requests` holds this server's
    /// own API counts.
    pub(crate) async fn usage_in_cluster(
        &self,
        account: &str,
        requests: ApiCounts,
    ) -> Result<Option<AccountUsage>, Refusal> {
        let account = account.into();
        let query = SurveyQuery::UsageInCluster { account, requests };
        Ok(match self.surveyor.ask(ShardId(0), query).await? {
            SurveyPage::UsageInCluster(usage) => usage,
            _ => None,
        })
    }

    /// The `(account, subject)` pairs of all dead letter subjects in the cluster, from the meta
    /// group on shard 0.
    pub(crate) async fn letter_subjects(&self) -> Result<BTreeSet<(String, String)>, Refusal> {
        let mut all = BTreeSet::new();
        let mut next = Some(Box::default());
        while let Some(from) = next.take() {
            let query = SurveyQuery::LetterSubjects { from };
            if let SurveyPage::LetterSubjects(page) = self.surveyor.ask(ShardId(0), query).await? {
                all.extend(page.subjects);
                next = page.next;
            }
        }
        Ok(all)
    }
}
