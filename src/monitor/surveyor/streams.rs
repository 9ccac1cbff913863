//! Queries for the streams and consumers of all accounts.

use super::{Scan, Surveyor, receive};
use crate::reply::Refusal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::oneshot;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ShardId};
use trunkline_base::limits::SURVEYED_CONSUMERS;
use trunkline_jetstream::api::{ApiCounts, ConsumerInfo, StreamInfo};
use trunkline_jetstream::host::{Purging, StreamTotals, Unhealthy};
use trunkline_runtime::directive::Directive;
use trunkline_shards::shard::front_shard_of;
use trunkline_shards::shard::survey::{StreamCursor, SurveyPage, SurveyQuery, UnservedStreams};

/// The streams of one account, sorted by name.
#[derive(Debug, Default)]
pub struct StreamsOfAccount {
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

impl Surveyor {
    /// Makes the shards perform the next step of deleting all streams of an account.
    pub(crate) async fn purge_some(&self, account: Arc<str>) -> Result<Purging, Refusal> {
        // Start with the shard of the frontend, which handles the account's API requests. Once it
        // is done, every host (the account's JetStream on one shard) has started its deletions.
        let front = front_shard_of(&account, self.shards().count());
        let others = self.shards().filter(|shard| *shard != front);
        let mut all = Purging::Done;
        for shard in std::iter::once(front).chain(others) {
            let (sender, receiver) = oneshot::channel();
            let directive = Directive::PurgeAccount(Arc::clone(&account), sender);
            self.send_directive(shard, directive).await?;
            all = all.max(receive(shard, receiver).await?);
        }
        Ok(all)
    }
}

/// Maximum number of attempts at a scan. A scan is retried if streams migrate between shards
/// meanwhile, because they could be missed or counted twice. The last attempt is used regardless.
const ATTEMPTS: usize = 8;

impl Scan<'_> {
    /// Totals over all streams. This is cheap, however many streams there are.
    pub async fn stream_totals(&self) -> Result<StreamTotals, Refusal> {
        let shards = self.stream_totals_by_shard().await?;
        Ok(shards.iter().sum())
    }

    /// The stream totals of each shard.
    pub(crate) async fn stream_totals_by_shard(&self) -> Result<Vec<StreamTotals>, Refusal> {
        for _ in 1..ATTEMPTS {
            let shards = self.totals_once().await?;
            let all: StreamTotals = shards.iter().sum();
            // Every stream that left a shard has arrived at another, so the totals are consistent.
            if all.moved_here == all.moved_away {
                return Ok(shards);
            }
        }
        self.totals_once().await
    }

    async fn totals_once(&self) -> Result<Vec<StreamTotals>, Refusal> {
        let mut shards = Vec::new();
        for shard in self.surveyor.shards() {
            let mut all = StreamTotals::default();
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
            shards.push(all);
        }
        Ok(shards)
    }

    /// All streams, by account. Accounts with JetStream are included even if they have no streams.
    pub async fn streams(&self) -> Result<BTreeMap<AccountId, StreamsOfAccount>, Refusal> {
        let mut before = self.stream_totals().await?;
        for _ in 1..ATTEMPTS {
            let streams = self.streams_once().await?;
            let after = self.stream_totals().await?;
            // No migration was in progress at any time during the scan.
            if before.moved_here == after.moved_away {
                return Ok(streams);
            }
            before = after;
        }
        self.streams_once().await
    }

    async fn streams_once(&self) -> Result<BTreeMap<AccountId, StreamsOfAccount>, Refusal> {
        let mut all: BTreeMap<AccountId, StreamsOfAccount> = BTreeMap::new();
        for shard in self.surveyor.shards() {
            let mut from = Some(StreamCursor::default());
            let mut counted = None;
            while let Some(next) = from.take() {
                let query = SurveyQuery::Streams { from: next };
                let page = self.surveyor.ask(shard, query).await?;
                let SurveyPage::Streams { accounts, next } = page else {
                    break;
                };
                for found in accounts {
                    let of_account = all.entry(found.account).or_default();
                    // An account may span several pages, so count its totals only once per shard.
                    if counted.replace(found.account) != Some(found.account) {
                        of_account.requests.level = found.requests.level;
                        of_account.requests.total += found.requests.total;
                        of_account.requests.errors += found.requests.errors;
                        of_account.is_unserved |= found.is_unserved;
                        of_account.is_restoring |= found.is_restoring;
                        of_account.unhealthy.extend(found.unhealthy);
                    }
                    let names = found.streams.iter().map(|info| info.config.name.clone());
                    of_account.shards.extend(names.map(|name| (name, shard)));
                    of_account.streams.extend(found.streams);
                }
                from = next;
            }
        }
        for StreamsOfAccount { streams, .. } in all.values_mut() {
            streams.sort_cold_by(|one, other| one.config.name.cmp(&other.config.name));
            streams.dedup_by(|one, other| one.config.name == other.config.name);
        }
        Ok(all)
    }

    /// The streams of accounts that have had no JetStream since startup, by account.
    pub(crate) async fn unserved_streams(&self) -> Result<Vec<UnservedStreams>, Refusal> {
        let mut all = Vec::new();
        for shard in self.surveyor.shards() {
            let mut from = Some(Box::default());
            while let Some(after) = from.take() {
                let query = SurveyQuery::UnservedStreams { after };
                let page = self.surveyor.ask(shard, query).await?;
                if let SurveyPage::UnservedStreams { accounts, next } = page {
                    all.extend(accounts);
                    from = next;
                }
            }
        }

        all.sort_cold_by(|one, other| {
            (&one.account, &one.first).cmp(&(&other.account, &other.first))
        });
        // Merge the shards' entries into one per account, summing their counts.
        all.dedup_by(|later, kept| {
            let is_same = later.account == kept.account;
            kept.count += if is_same { later.count } else { 0 };
            is_same
        });
        Ok(all)
    }

    /// Finds a stream, and returns it with its shard.
    pub async fn stream(
        &self,
        account: AccountId,
        name: &str,
    ) -> Result<Option<(ShardId, StreamInfo)>, Refusal> {
        for shard in self.surveyor.shards() {
            let query = SurveyQuery::Stream {
                account,
                name: name.into(),
            };
            if let SurveyPage::Stream(Some(info)) = self.surveyor.ask(shard, query).await? {
                return Ok(Some((shard, *info)));
            }
        }
        Ok(None)
    }

    /// The consumers of all streams of an account, keyed by stream and sorted by name.
    pub(crate) async fn all_consumers(
        &self,
        account: AccountId,
        of: &StreamsOfAccount,
    ) -> Result<BTreeMap<String, Vec<ConsumerInfo>>, Refusal> {
        let consumed = of
            .streams
            .iter()
            .filter(|info| info.state.consumer_count > 0);
        let consumed = consumed.map(|info| (&info.config.name, of.shards[&info.config.name]));
        let shards: BTreeSet<ShardId> = consumed.clone().map(|(_, shard)| shard).collect();
        let mut all: BTreeMap<String, Vec<ConsumerInfo>> = BTreeMap::new();
        for shard in shards {
            let mut from: Option<[Box<str>; 2]> = Some(Default::default());
            while let Some([stream, after]) = from.take() {
                let query = SurveyQuery::AllConsumers {
                    account,
                    stream,
                    after,
                };
                if let SurveyPage::AllConsumers { consumers, next } =
                    self.surveyor.ask(shard, query).await?
                {
                    for info in consumers {
                        let known = all.entry(info.stream.clone()).or_default();
                        // A migrating stream may be seen twice.
                        if known.last().is_none_or(|last| last.name < info.name) {
                            known.push(info);
                        }
                    }
                    from = next;
                }
            }
        }
        // A stream that has consumers but yielded none may have migrated, so query it separately.
        for (name, shard) in consumed {
            if !all.contains_key(name) {
                all.insert(name.clone(), self.consumers(shard, account, name).await?);
            }
        }
        Ok(all)
    }

    /// All consumers of a stream, sorted by name. `shard` is tried first, but the stream may have
    /// migrated since.
    pub async fn consumers(
        &self,
        shard: ShardId,
        account: AccountId,
        stream: &str,
    ) -> Result<Vec<ConsumerInfo>, Refusal> {
        for shard in std::iter::once(shard).chain(self.surveyor.shards()) {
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
