//! Streams and consumers of all accounts.

use super::{Scan, Surveyor, receive};
use crate::monitor::reply::Refusal;
use crate::runtime::directive::Directive;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;
use trunkline_configuration::base::ids::{AccountId, ShardId};
use trunkline_configuration::base::limits::SURVEYED_CONSUMERS;
use trunkline_jetstream::api::{ApiCounts, ConsumerInfo, StreamInfo};
use trunkline_jetstream::home::{Purging, StreamTotals};
use trunkline_shards::shard::home_of;
use trunkline_shards::shard::survey::{StreamCursor, SurveyPage, SurveyQuery};

/// The streams of one account, by name.
#[derive(Debug)]
pub(in crate::monitor) struct StreamsOfAccount {
    /// Where they live.
    pub(in crate::monitor) shard: ShardId,
    /// Requests to the JetStream API since the start.
    pub(in crate::monitor) requests: ApiCounts,
    /// Whether the account still reads what was there before a restart.
    pub(in crate::monitor) is_restoring: bool,
    /// The first unhealthy streams, each with the reason. The empty name stands for all.
    pub(in crate::monitor) unhealthy: Vec<(String, String)>,
    pub(in crate::monitor) streams: Vec<StreamInfo>,
}

impl Surveyor {
    /// Has the shard of an account do the next step of deleting all its streams.
    pub(in crate::monitor) async fn purge_some(
        &self,
        account: Arc<str>,
    ) -> Result<Purging, Refusal> {
        let shard = home_of(&account, self.shards().count());
        let (sender, receiver) = oneshot::channel();
        self.send_directive(shard, Directive::PurgeAccount(account, sender))
            .await?;
        receive(shard, receiver).await
    }
}

impl Scan<'_> {
    /// Sums over all streams. They cost little, however many streams there are.
    pub(in crate::monitor) async fn stream_totals(&self) -> Result<StreamTotals, Refusal> {
        let mut all = StreamTotals::default();
        for shard in self.surveyor.shards() {
            let mut from = Some(AccountId::default());
            while let Some(next) = from.take() {
                let query = SurveyQuery::StreamTotals { from: next };
                let page = self.surveyor.ask(shard, query).await?;
                let SurveyPage::StreamTotals { totals, next } = page else {
                    break;
                };
                all.add(&totals);
                from = next;
            }
        }
        Ok(all)
    }

    /// All streams, by account. Accounts with JetStream are there also without streams.
    pub(in crate::monitor) async fn streams(
        &self,
    ) -> Result<BTreeMap<AccountId, StreamsOfAccount>, Refusal> {
        let mut all: BTreeMap<AccountId, StreamsOfAccount> = BTreeMap::new();
        for shard in self.surveyor.shards() {
            let mut from = Some(StreamCursor::default());
            while let Some(next) = from.take() {
                let query = SurveyQuery::Streams { from: next };
                let page = self.surveyor.ask(shard, query).await?;
                let SurveyPage::Streams { accounts, next } = page else {
                    break;
                };
                for found in accounts {
                    let of_account = all.entry(found.account);
                    let of_account = of_account.or_insert_with(|| StreamsOfAccount {
                        shard,
                        requests: found.requests,
                        is_restoring: found.is_restoring,
                        unhealthy: found.unhealthy,
                        streams: Vec::new(),
                    });
                    of_account.streams.extend(found.streams);
                }
                from = next;
            }
        }
        Ok(all)
    }

    /// All consumers of a stream, by name.
    pub(in crate::monitor) async fn consumers(
        &self,
        shard: ShardId,
        account: AccountId,
        stream: &str,
    ) -> Result<Vec<ConsumerInfo>, Refusal> {
        let mut all: Vec<ConsumerInfo> = Vec::new();
        loop {
            let last = all.last().map(|last| last.name.as_str());
            let query = SurveyQuery::Consumers {
                account,
                stream: stream.into(),
                after: last.unwrap_or_default().into(),
            };
            let page = self.surveyor.ask(shard, query).await?;
            let SurveyPage::Consumers(mut consumers) = page else {
                return Ok(all);
            };
            let is_last = consumers.len() < SURVEYED_CONSUMERS;
            all.append(&mut consumers);
            if is_last {
                return Ok(all);
            }
        }
    }
}
