//! `/jsz`: the streams and consumers of all accounts. Names, order and omissions are nats-server's
//! (`monitor.go`).

use super::meta::Meta;
use crate::alerts::ledger_rules;
use crate::alerts::rules::Alert;
use crate::alerts::stream_rules::{consumer_alert, stream_alerts};
use crate::context::MonitorContext;
use crate::go_json::{Time, nanos, pretty};
use crate::query::{Page, Query};
use crate::reply::{JSON, Rejection, Reply};
use crate::surveyor::{AccountStreams, Overview, Scan, streams_query};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::AccountId;
use trunkline_configuration::config::Options;
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_configuration::model::Durability;
use trunkline_jetstream::api::{
    ApiCounts, Cluster, ConsumerInfo, SourceInfo, StreamInfo, StreamState, consumer_group_name,
};
use trunkline_jetstream::config::{API_LEVEL, Storage, StreamConfig, remove_private_keys};
use trunkline_jetstream::host::StreamTotals;
use trunkline_jetstream::json;
use trunkline_jetstream::ledger::{ConsumerLedger, StreamLedger};
use trunkline_log::{Loss, Losses};
use trunkline_protocols::events::server_hash;
use trunkline_shards::shard::stats::{StreamListing, StreamSums};

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let page = Jsz::new(context, &JszQuery::parse(query)?).await?;
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The response to `$SYS.REQ.ACCOUNT.*.JSZ`.
pub(crate) async fn account_detail<'a>(
    context: &'a MonitorContext,
    name: &str,
    query: &Query,
) -> Result<AccountDetail<'a>, Rejection> {
    let request = JszQuery::parse(query)?;
    let reject = |text: String| Err(Rejection::BadRequest(text));
    if context.server_state.options.jetstream.is_none() {
        return reject("jetstream not enabled".to_owned());
    }
    let Some((id, _)) = context.account_named(name) else {
        return reject(format!("account {name:?} not found"));
    };

    let listing = if request.streams {
        StreamListing::InfosOf(id)
    } else {
        StreamListing::Sums
    };
    let scan = context.collector.scan().await?;
    let mut overview = scan.overview(vec![streams_query(listing)]).await?;
    let Some(streams) = overview.accounts.remove(&id) else {
        return reject(format!("account {name:?} not jetstream enabled"));
    };
    AccountDetail::new(context, &scan, id, streams, &request).await
}

/// The parsed query parameters of `/jsz`.
#[derive(Debug, Default)]
pub(super) struct JszQuery {
    account: String,
    accounts: bool,
    streams: bool,
    consumers: bool,
    /// Whether to include the consumers that feed mirrors and sources.
    direct_consumers: bool,
    config: bool,
    /// Whether only the meta leader should respond.
    leader_only: bool,
    /// Whether to include Raft group names and leader counts.
    raft: bool,
    /// Whether to list only the streams that this server leads.
    stream_leader_only: bool,
    /// A Trunkline extension: include the alerts of each stream and its consumers.
    alerts: bool,
    /// A Trunkline extension: include the ledgers, which account for the messages of each stream
    /// and consumer.
    ledger: bool,
    page: Option<Page>,
}

impl JszQuery {
    fn parse(query: &Query) -> Result<JszQuery, Rejection> {
        let account = query.text("acc").to_owned();
        let accounts = query.boolean("accounts")?;
        let streams = query.boolean("streams")?;
        let consumers = query.boolean("consumers")? || query.boolean("ledger")? && !streams;
        let direct_consumers = query.boolean("direct-consumers")?;
        let config = query.boolean("config")?;
        let page = Some(query.page()?);
        let streams = streams || consumers;

        Ok(JszQuery {
            accounts: accounts || (streams && account.is_empty()),
            account,
            streams,
            consumers,
            direct_consumers,
            config,
            leader_only: query.boolean("leader-only")?,
            raft: query.boolean("raft")?,
            stream_leader_only: query.boolean("stream-leader-only")?,
            alerts: query.boolean("troubles")?,
            ledger: query.boolean("ledger")?,
            page,
        })
    }

    /// The least that the shards must report for this page.
    fn listing(&self, context: &MonitorContext) -> StreamListing {
        // Leaders are counted from the infos.
        if self.raft || self.streams && self.accounts {
            return StreamListing::Infos;
        }
        if self.streams
            && let Some((id, _)) = context.account_named(&self.account)
        {
            return StreamListing::InfosOf(id);
        }
        StreamListing::Sums
    }

    /// Requests the details of all accounts, streams and consumers that the metrics use.
    pub(super) fn for_metrics() -> JszQuery {
        JszQuery {
            accounts: true,
            streams: true,
            consumers: true,
            raft: true,
            ledger: true,
            ..JszQuery::default()
        }
    }
}

/// Totals over a set of streams.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Stats {
    memory: u64,
    storage: u64,
    reserved_memory: u64,
    reserved_storage: u64,
    accounts: usize,
    ha_assets: u64,
    api: ApiCounts,
}

impl Stats {
    fn from_accounts<'a>(accounts: impl Iterator<Item = &'a AccountStreams>) -> Stats {
        let mut stats = Stats::default();
        let mut sums = StreamSums::default();
        stats.api.level = API_LEVEL;
        for account in accounts {
            stats.accounts += 1;
            stats.api.total += account.requests.total;
            stats.api.errors += account.requests.errors;
            sums.add(&account.sums);
        }

        Stats {
            memory: sums.memory,
            storage: sums.storage,
            reserved_memory: sums.reserved_memory,
            reserved_storage: sums.reserved_storage,
            ..stats
        }
    }
}

/// The number of Raft groups as nats-server would count them: the meta group, plus replicated
/// streams and consumers.
fn ha_assets(totals: &StreamTotals) -> u64 {
    1 + totals.replicated + totals.replicated_consumers
}

/// A stream's cluster info. Without a cluster, this server is reported as the leader.
fn stream_cluster(context: &MonitorContext, stream: &StreamInfo) -> Cluster {
    let state = &context.server_state;
    match &stream.cluster {
        Some(cluster) if state.options.is_replicated() => cluster.clone(),
        _ => Cluster {
            leader: state.info.server_name.clone(),
            ..Cluster::default()
        },
    }
}

impl From<StreamTotals> for Stats {
    fn from(totals: StreamTotals) -> Stats {
        Stats {
            memory: totals.memory,
            storage: totals.storage,
            reserved_memory: totals.reserved_memory,
            reserved_storage: totals.reserved_storage,
            accounts: totals.accounts,
            ha_assets: 0,
            api: ApiCounts {
                level: API_LEVEL,
                total: totals.requests,
                errors: totals.rejected_requests,
            },
        }
    }
}

/// The server's JetStream settings.
#[derive(Debug, Default, Serialize)]
pub(super) struct Config {
    max_memory: u64,
    max_storage: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    store_dir: String,
    #[serde(skip_serializing_if = "json::is_default")]
    sync_interval: u64,
    #[serde(skip_serializing_if = "json::is_default")]
    sync_always: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    domain: String,
    #[serde(skip_serializing_if = "json::is_default")]
    strict: bool,
}

/// Limits of each stream and consumer.
#[derive(Debug, Serialize)]
struct Limits {
    #[serde(skip_serializing_if = "json::is_default")]
    max_request_batch: i64,
    #[serde(skip_serializing_if = "json::is_default")]
    max_ack_pending: i64,
    #[serde(skip_serializing_if = "json::is_default")]
    max_duplicate_window: u64,
    #[serde(skip_serializing_if = "json::is_default")]
    max_batch_inflight_per_stream: u64,
    #[serde(skip_serializing_if = "json::is_default")]
    max_batch_inflight_total: u64,
    #[serde(skip_serializing_if = "json::is_default")]
    max_batch_size: u64,
    #[serde(skip_serializing_if = "json::is_default")]
    max_batch_timeout: u64,
    #[serde(skip_serializing_if = "json::is_default")]
    default_max_consumers: i64,
}

/// The JetStream section of `/varz` and of the server statistics. Empty without JetStream.
#[derive(Debug, Default, Serialize)]
pub(crate) struct JetstreamVarz {
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Config>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<Stats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    meta: Option<Meta>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
}

impl JetstreamVarz {
    pub(crate) fn new(context: &MonitorContext, overview: &Overview) -> JetstreamVarz {
        let options = &context.server_state.options;
        if options.jetstream.is_none() {
            return JetstreamVarz::default();
        }

        let totals = overview.stream_totals();
        let meta = overview.meta.clone().map(Meta::from);
        let stats = Stats {
            ha_assets: meta.as_ref().map_or(0, |_| ha_assets(&totals)),
            ..Stats::from(totals)
        };
        JetstreamVarz {
            config: config(options),
            stats: Some(stats),
            meta,
            limits: limits(options),
        }
    }

    /// Reduces this section for the statistics that are sent to other servers, omitting the local
    /// store directory. Returns `None` without JetStream.
    pub(super) fn for_peers(mut self, server: &str) -> Option<JetstreamVarz> {
        self.config.as_mut()?.store_dir.clear();
        if let Some(meta) = &mut self.meta {
            meta.shorten_unless_led_by(server);
        }
        Some(self)
    }
}

fn config(options: &Options) -> Option<Config> {
    let jetstream = options.jetstream.as_ref()?;
    let (sync_interval, sync_always) = match jetstream.sync_interval {
        // With `sync_always`, nats-server still reports its default interval.
        SyncInterval::Always => (
            NATS_DEFAULT_SYNC_INTERVAL,
            jetstream.durability != Some(Durability::Written),
        ),
        SyncInterval::Every(interval) => (interval, false),
    };
    Some(Config {
        max_memory: jetstream.memory_store_limit(),
        max_storage: jetstream.file_store_limit(),
        store_dir: jetstream.display_directory(),
        sync_interval: nanos(sync_interval),
        sync_always,
        domain: jetstream.domain.clone(),
        strict: jetstream.strict,
    })
}

fn limits(options: &Options) -> Option<Limits> {
    let jetstream = options.jetstream.as_ref()?;
    Some(Limits {
        max_request_batch: jetstream.max_request_batch,
        max_ack_pending: jetstream.max_ack_pending,
        max_duplicate_window: nanos(jetstream.duplicate_window),
        max_batch_inflight_per_stream: jetstream.batch.max_inflight_per_stream,
        max_batch_inflight_total: jetstream.batch.max_inflight_total,
        max_batch_size: jetstream.batch.max_msgs,
        max_batch_timeout: nanos(jetstream.batch.timeout),
        default_max_consumers: jetstream.default_max_consumers,
    })
}

const NATS_DEFAULT_SYNC_INTERVAL: Duration = Duration::from_secs(120);

/// The whole page.
#[derive(Debug, Serialize)]
pub(super) struct Jsz<'a> {
    #[serde(flatten)]
    stats: Stats,
    server_id: &'a str,
    now: Time,
    #[serde(skip_serializing_if = "json::is_default")]
    disabled: bool,
    config: Config,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
    streams: usize,
    #[serde(skip_serializing_if = "json::is_default")]
    streams_leader: usize,
    consumers: usize,
    #[serde(skip_serializing_if = "json::is_default")]
    consumers_leader: usize,
    messages: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    meta_cluster: Option<Meta>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    account_details: Vec<AccountDetail<'a>>,
    total: usize,
}

impl<'a> Jsz<'a> {
    pub(super) async fn new(
        context: &'a MonitorContext,
        request: &JszQuery,
    ) -> Result<Jsz<'a>, Rejection> {
        let options = &context.server_state.options;
        let server = &context.server_state.info.server_name;
        let meta_cluster = context.meta_report().await?.map(Meta::from);
        let is_leader = match &meta_cluster {
            Some(meta) => meta.is_led_by(server),
            None => options.jetstream.is_some(),
        };
        if request.leader_only && !is_leader {
            return Err(Rejection::NotLeader);
        }

        let mut page = Jsz {
            stats: Stats::default(),
            server_id: &context.server_state.info.server_id,
            now: Time(context.now()),
            disabled: options.jetstream.is_none(),
            config: config(options).unwrap_or_default(),
            limits: limits(options),
            streams: 0,
            streams_leader: 0,
            consumers: 0,
            consumers_leader: 0,
            messages: 0,
            bytes: 0,
            meta_cluster,
            account_details: Vec::new(),
            total: 0,
        };
        if page.disabled {
            return Ok(page);
        }

        let scan = context.collector.scan().await?;
        let query = streams_query(request.listing(context));
        let overview = scan.overview(vec![query]).await?;
        page.stats = Stats::from_accounts(overview.accounts.values());
        if page.meta_cluster.is_some() {
            page.stats.ha_assets = ha_assets(&overview.stream_totals());
        }

        let mut accounts = overview.accounts;
        page.total = accounts.len();
        for AccountStreams { sums, .. } in accounts.values() {
            page.streams += sums.streams;
            page.consumers += sums.consumers;
            page.messages += sums.messages;
            page.bytes += sums.memory + sums.storage;
        }
        for stream in accounts.values().flat_map(|account| &account.streams) {
            if request.raft && stream_cluster(context, stream).leader == *server {
                page.streams_leader += 1;
                page.consumers_leader += stream.state.consumer_count;
            }
        }

        for id in selected_accounts(context, &accounts, request) {
            if let Some(streams) = accounts.remove(&id) {
                let detail = AccountDetail::new(context, &scan, id, streams, request).await?;
                page.account_details.push(detail);
            }
        }
        Ok(page)
    }

    /// Moves the streams out of the page, each with its account name and its consumers.
    pub(super) fn take_streams(&mut self) -> Vec<(&'a str, StreamDetail, Vec<ConsumerInfo>)> {
        let mut rows = Vec::new();
        for account in std::mem::take(&mut self.account_details) {
            for mut stream in account.stream_detail {
                (stream.consumer_raft_groups, stream.consumer_ledgers) = Default::default();
                let consumers = std::mem::take(&mut stream.consumer_detail).into_iter();
                rows.push((
                    account.id,
                    stream,
                    consumers.map(|entry| entry.info).collect(),
                ));
            }
        }
        rows
    }
}

/// The accounts whose details were requested, sorted by name.
fn selected_accounts(
    context: &MonitorContext,
    accounts: &BTreeMap<AccountId, AccountStreams>,
    request: &JszQuery,
) -> Vec<AccountId> {
    let requested_id = context.account_named(&request.account).map(|(id, _)| id);
    if let Some(id) = requested_id.filter(|id| accounts.contains_key(id)) {
        return vec![id];
    }
    if !request.accounts {
        return Vec::new();
    }

    let mut ids: Vec<AccountId> = accounts.keys().copied().collect();
    ids.sort_cold_by_key(|id| context.account_name(*id));
    match request.page {
        Some(page) => page.slice(ids),
        None => ids,
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct AccountDetail<'a> {
    name: &'a str,
    id: &'a str,
    #[serde(flatten)]
    stats: Stats,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stream_detail: Vec<StreamDetail>,
}

impl<'a> AccountDetail<'a> {
    async fn new(
        context: &'a MonitorContext,
        scan: &Scan<'_>,
        id: AccountId,
        account_streams: AccountStreams,
        request: &JszQuery,
    ) -> Result<AccountDetail<'a>, Rejection> {
        let account = context.server_state.accounts.get(id);

        let mut stats = Stats::from_accounts(std::iter::once(&account_streams));
        let name = context.account_name(id);
        if context.server_state.options.is_replicated()
            && let Some(usage) = scan.usage_in_cluster(name, stats.api).await?
        {
            stats.memory = usage.memory;
            stats.storage = usage.storage;
            stats.api = usage.requests;
        }

        stats.accounts = 0;
        stats.api.level = 0;

        // nats-server reports the account's limits in the `reserved_*` fields: the maximum integer
        // if there is no limit, and 0 if the account's limits are tiered.
        let (max_memory, max_storage) = match account.and_then(|account| account.jetstream) {
            Some(limits) if limits.is_tier => (0, 0),
            Some(limits) => (limits.max_memory, limits.max_storage),
            None => (-1, -1),
        };
        stats.reserved_memory = max_memory.cast_unsigned();
        stats.reserved_storage = max_storage.cast_unsigned();

        let mut detail = AccountDetail {
            name: context.account_tag(id),
            id: name,
            stats,
            stream_detail: Vec::new(),
        };
        if !request.streams {
            return Ok(detail);
        }

        let mut consumers_by_stream = BTreeMap::new();
        if request.consumers {
            consumers_by_stream = scan.all_consumers(id, &account_streams).await?;
        }
        for stream in account_streams.streams {
            let cluster = stream_cluster(context, &stream);
            let is_leader = cluster.leader == context.server_state.info.server_name;
            if request.stream_leader_only && !is_leader {
                continue;
            }

            let stream_name = &stream.config.name;
            let consumers = if request.consumers && request.direct_consumers {
                scan.consumers(account_streams.shards[stream_name], id, stream_name)
                    .await?
            } else {
                consumers_by_stream.remove(stream_name).unwrap_or_default()
            };
            let mut alerts = BTreeMap::new();
            if request.alerts {
                alerts = most_severe_alerts(context, name, &stream, &consumers);
            }

            let stream = StreamDetail::new(name, stream, cluster, consumers, alerts, request);
            detail.stream_detail.push(stream);
        }
        Ok(detail)
    }
}

#[derive(Debug, Serialize)]
pub(super) struct StreamDetail {
    name: String,
    created: json::Time,
    cluster: Cluster,
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<StreamConfig>,
    state: StreamState,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumer_detail: Vec<ConsumerDetail>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    direct_consumer_detail: Vec<ConsumerDetail>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mirror: Option<Box<SourceInfo>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sources: Vec<SourceInfo>,
    #[serde(skip_serializing_if = "String::is_empty")]
    stream_raft_group: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumer_raft_groups: Vec<ConsumerGroup>,
    /// Keyed by consumer name. The stream's own alert has an empty key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    troubles: BTreeMap<String, Alert>,
    #[serde(skip_serializing_if = "Option::is_none")]
    losses: Option<LossesDetail>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ledger: Option<Box<StreamLedger>>,
    /// Keyed by consumer name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    consumer_ledgers: BTreeMap<String, Box<ConsumerLedger>>,
}

/// The ranges of sequences that a stream has lost.
#[derive(Debug, Serialize)]
struct LossesDetail {
    /// The total number of lost sequences, including losses that no longer fit in the list.
    sequences: u64,
    list: Vec<LossDetail>,
}

#[derive(Debug, Serialize)]
struct LossDetail {
    cause: &'static str,
    /// Whether the range is only an upper bound, and may have held no messages at all.
    #[serde(skip_serializing_if = "json::is_default")]
    possible: bool,
    first_seq: u64,
    last_seq: u64,
    found_at: json::Time,
}

impl LossesDetail {
    fn new(losses: &Losses) -> Option<LossesDetail> {
        let detail = |loss: &Loss| LossDetail {
            cause: loss.cause.name(),
            possible: loss.cause.is_unconfirmed(),
            first_seq: *loss.sequences.start(),
            last_seq: *loss.sequences.end(),
            found_at: json::Time::since_epoch(loss.found_at),
        };
        (losses.count() > 0).then(|| LossesDetail {
            sequences: losses.count(),
            list: losses.all().iter().map(detail).collect(),
        })
    }
}

/// The name of a stream's Raft group, or empty outside a cluster. A stream with one replica has no
/// group, but nats-server reports a name, and `nats server stream-check` uses it to distinguish
/// streams.
fn group_name(account: &str, config: &StreamConfig, cluster: &Cluster) -> String {
    if cluster.name.is_empty() || !cluster.raft_group.is_empty() {
        return cluster.raft_group.clone();
    }
    let storage = match config.storage {
        Storage::File => 'F',
        Storage::Memory => 'M',
    };
    format!(
        "S-R1{storage}-{}",
        server_hash(&format!("{account} {}", config.name))
    )
}

#[derive(Debug, Serialize)]
struct ConsumerGroup {
    name: String,
    raft_group: String,
}

/// The most severe alert of each consumer, keyed by name, and that of the stream under an empty
/// key.
fn most_severe_alerts(
    context: &MonitorContext,
    account: &str,
    stream: &StreamInfo,
    consumers: &[ConsumerInfo],
) -> BTreeMap<String, Alert> {
    let silences = context.alert_state.silences.borrow();
    let most_severe = |consumer: &str, mut all: Vec<Alert>| {
        all.retain(|alert| {
            let labeled = alert
                .clone()
                .for_stream(account, &stream.config.name, consumer);
            !silences.is_suppressed(&labeled, context.unix_seconds())
        });
        // The most severe level sorts first.
        let alert = all.into_iter().min_by_key(|alert| alert.level)?;
        Some((consumer.to_owned(), alert))
    };

    let mut alerts = stream_alerts(stream, None, consumers);
    alerts.extend(ledger_rules::stream_alerts(stream, consumers));
    let mut by_consumer = BTreeMap::from_iter(most_severe("", alerts));
    for consumer in consumers.iter().filter(|entry| !entry.config.direct) {
        let mut alerts = Vec::from_iter(consumer_alert(stream, consumer));
        alerts.extend(ledger_rules::consumer_alerts(stream, consumer));
        by_consumer.extend(most_severe(&consumer.name, alerts));
    }
    by_consumer
}

impl StreamDetail {
    pub(super) fn bytes(&self) -> u64 {
        self.state.bytes
    }

    fn new(
        account: &str,
        stream: StreamInfo,
        cluster: Cluster,
        consumers: Vec<ConsumerInfo>,
        alerts: BTreeMap<String, Alert>,
        request: &JszQuery,
    ) -> StreamDetail {
        let group = if request.raft {
            group_name(account, &stream.config, &cluster)
        } else {
            String::new()
        };
        let (mut direct, consumers): (Vec<_>, Vec<_>) =
            consumers.into_iter().partition(|info| info.config.direct);
        if !request.direct_consumers {
            direct.clear();
        }

        let mut consumer_raft_groups = Vec::new();
        let mut consumer_ledgers = BTreeMap::new();
        for consumer in &consumers {
            if !group.is_empty() {
                consumer_raft_groups.push(ConsumerGroup {
                    name: consumer.name.clone(),
                    raft_group: consumer_group_name(&group, &consumer.name),
                });
            }
            if request.ledger
                && let Some(ledger) = &consumer.ledger
            {
                consumer_ledgers.insert(consumer.name.clone(), ledger.clone());
            }
        }

        let stream = stream.for_client();
        let detail = |mut info: ConsumerInfo| {
            remove_private_keys(&mut info.config.metadata);
            ConsumerDetail {
                info,
                with_config: request.config,
            }
        };
        StreamDetail {
            name: stream.config.name.clone(),
            created: stream.created,
            stream_raft_group: group,
            consumer_raft_groups,
            troubles: alerts,
            losses: LossesDetail::new(&stream.state.losses),
            ledger: if request.ledger { stream.ledger } else { None },
            consumer_ledgers,
            cluster,
            config: request.config.then_some(stream.config),
            state: stream.state,
            consumer_detail: consumers.into_iter().map(detail).collect(),
            direct_consumer_detail: direct.into_iter().map(detail).collect(),
            mirror: stream.mirror,
            sources: stream.sources,
        }
    }
}

#[derive(Debug)]
struct ConsumerDetail {
    info: ConsumerInfo,
    with_config: bool,
}

impl Serialize for ConsumerDetail {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.with_config {
            return self.info.serialize(serializer);
        }
        let mut json = serde_json::to_value(&self.info).unwrap_or_default();
        if let Some(fields) = json.as_object_mut() {
            fields.remove("config");
        }
        json.serialize(serializer)
    }
}
