//! A cached snapshot of this server's streams and consumers, with their alerts.
//!
//! The cost of a snapshot is proportional to the number of streams and consumers, so the interval
//! between snapshots grows with that number. In a cluster, a stream is counted by its leader or, if
//! it has none, by the first of its servers that is up.

use super::backlog::{self, Headroom};
use super::dead_letters::{self, DeadLetters};
use super::event_rules;
use super::failures;
use super::ledger_rules;
use super::ratios::{ConsumerRatios, StreamRatios};
use super::rules::Alert;
use super::stream_rules::{self, percent_full};
use crate::context::MonitorContext;
use crate::events::pluralize;
use crate::reply::Rejection;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_base::failures::FailureScope;
use trunkline_jetstream::api::{ConsumerInfo, SourceInfo, StreamInfo};
use trunkline_jetstream::config::{Retention, Storage};
use trunkline_jetstream::consumer::config::dead_letter_subject;
use trunkline_jetstream::host::Unhealthy;
use trunkline_jetstream::json::Time;
use trunkline_jetstream::ledger::Attempt;

/// How long a snapshot is reused for a console: `CACHE_TTL`, plus `CACHE_TTL_PER_ASSET` per stream
/// and consumer.
const CACHE_TTL: Duration = Duration::from_secs(1);
const CACHE_TTL_PER_ASSET: Duration = Duration::from_millis(4);
/// The base interval when no console is open, and the snapshot only feeds the trends.
const BACKGROUND_INTERVAL: Duration = Duration::from_secs(30);
/// The number of samples in a trend, and the minimum interval between them.
const TREND_POINTS: usize = 60;
const TREND_STEP: Duration = Duration::from_secs(9);
/// Maximum number of a stream's subjects that a list shows and includes in text searches.
const SUBJECTS_SHOWN_MAX: usize = 8;

/// How stale a snapshot may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    Background,
    Normal,
    /// The operator has just changed something.
    Fresh,
}

#[derive(Debug, Default)]
pub struct Snapshot {
    pub taken_at: Option<MonoTime>,
    pub streams: Vec<Row<Stream>>,
    pub consumers: Vec<Row<Consumer>>,
    pub dead_letters: Vec<DeadLetters>,
    /// The alerts that are not attached to a row: for offline streams, dead letters and ledgers
    /// (the records of a stream's or consumer's lost work).
    pub(super) alerts: Vec<Alert>,
    /// The row keys of the consumers whose ledgers record lost work.
    consumers_with_losses: BTreeSet<String>,
    /// When the last sample was added to the trends.
    trend_sampled_at: Option<MonoTime>,
}

#[derive(Debug)]
pub struct Row<T> {
    /// The name of the stream or consumer, followed by the names of its parents. See `row_key`.
    pub key: String,
    /// The lowercase text that searches match against.
    pub search_text: String,
    pub data: T,
}

#[derive(Debug, Serialize)]
pub struct Stream {
    pub account: String,
    pub name: String,
    pub(super) created: Time,
    subjects: Vec<String>,
    /// The subjects that are not shown.
    #[serde(skip)]
    further_subjects: Vec<String>,
    /// The names of the stream's [`local_origins`].
    #[serde(skip)]
    pub origins: Vec<String>,
    storage: Storage,
    retention: Retention,
    pub messages: u64,
    pub bytes: u64,
    /// The number of subjects with messages. For a bucket, these are its keys.
    keys: u64,
    pub(super) last_seq: u64,
    /// The percentage used of the stream's nearest limit.
    pub full: Option<u64>,
    /// New messages per second since the previous snapshot.
    pub rate: Option<u64>,
    pub consumers: usize,
    /// The lag of the slowest consumer.
    pub lag: u64,
    pub(super) replicas: i64,
    leader: String,
    #[serde(skip)]
    pub(super) leader_since: Option<Time>,
    // The stream's recent failure ratios.
    #[serde(skip)]
    ratios: StreamRatios,
    #[serde(skip)]
    first_unclaimed: Option<u64>,
    /// The stream's own alert, or else the most severe of its consumers'.
    pub trouble: Option<Alert>,
}

#[derive(Debug, Serialize)]
pub struct Consumer {
    pub account: String,
    pub stream: String,
    pub name: String,
    is_push: bool,
    pub pending: u64,
    pub ack_pending: u64,
    pub redelivered: u64,
    pub waiting: u64,
    pub dead_letter_subject: Option<String>,
    /// Samples of the consumer's lag, as `[Unix seconds, messages]`.
    trend: VecDeque<[u32; 2]>,
    // How much further the backlog can grow before it hits a stream limit.
    #[serde(skip)]
    room: Option<Headroom>,
    // The consumer's recent failure ratios.
    #[serde(skip)]
    ratios: ConsumerRatios,
    pub trouble: Option<Alert>,
}

/// The key of a consumer's row, or of its stream's if `consumer` is empty.
fn row_key(account: &str, stream: &str, consumer: &str) -> String {
    match consumer {
        "" => format!("{stream} {account}"),
        _ => format!("{consumer} {stream} {account}"),
    }
}

fn by_key<T>(rows: &[Row<T>]) -> HashMap<&str, &T> {
    rows.iter().map(|row| (&*row.key, &row.data)).collect()
}

/// Whether a stream of this name is a key-value bucket or an object store.
pub fn is_store(stream: &str) -> bool {
    stream.starts_with("KV_") || stream.starts_with("OBJ_")
}

/// The mirror origin or sources of a stream that are in its own account and domain.
pub fn local_origins(info: &StreamInfo) -> impl Iterator<Item = &SourceInfo> {
    let all = info.mirror.as_deref().into_iter().chain(&info.sources);
    all.filter(|source| source.external.is_none())
}

impl Stream {
    pub fn is_store(&self) -> bool {
        is_store(&self.name)
    }

    pub fn subjects(&self) -> impl Iterator<Item = &String> {
        self.subjects.iter().chain(&self.further_subjects)
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.storage == Storage::Memory
    }

    fn row(account: &str, info: &StreamInfo) -> Row<Stream> {
        let config = &info.config;
        let state = &info.state;
        let cluster = info.cluster.as_ref();
        let shown_count = config.subjects.len().min(SUBJECTS_SHOWN_MAX);
        let (subjects, further_subjects) = config.subjects.split_at(shown_count);

        Row {
            key: row_key(account, &config.name, ""),
            search_text: format!("{} {account} {}", config.name, subjects.join(" ")).to_lowercase(),
            data: Stream {
                account: account.to_owned(),
                name: config.name.clone(),
                created: info.created,
                subjects: subjects.to_vec(),
                further_subjects: further_subjects.to_vec(),
                origins: local_origins(info)
                    .map(|source| source.name.clone())
                    .collect(),
                storage: config.storage,
                retention: config.retention,
                messages: state.messages,
                bytes: state.bytes,
                keys: state.num_subjects,
                last_seq: state.last_seq,
                full: percent_full(info),
                rate: None,
                consumers: state.consumer_count,
                lag: 0,
                replicas: config.num_replicas.max(1),
                leader: cluster.map_or_else(String::new, |cluster| cluster.leader.clone()),
                leader_since: cluster.and_then(|cluster| cluster.leader_since),
                ratios: StreamRatios::new(info),
                first_unclaimed: None,
                trouble: None,
            },
        }
    }
}

impl Consumer {
    pub fn lag(&self) -> u64 {
        self.pending + self.ack_pending
    }

    fn row(account: &str, stream: &StreamInfo, info: &ConsumerInfo) -> Row<Consumer> {
        let key = row_key(account, &info.stream, &info.name);
        let data = Consumer {
            account: account.to_owned(),
            stream: info.stream.clone(),
            name: info.name.clone(),
            is_push: info.config.is_push(),
            pending: info.num_pending,
            ack_pending: info.num_ack_pending as u64,
            redelivered: info.num_redelivered,
            waiting: info.num_waiting as u64,
            dead_letter_subject: dead_letter_subject(&info.config).map(str::to_owned),
            trend: VecDeque::new(),
            room: Headroom::new(stream, info),
            ratios: ConsumerRatios::new(stream, info),
            trouble: stream_rules::consumer_alert(stream, info)
                .map(|found| found.for_stream(account, &info.stream, &info.name)),
        };
        Row {
            search_text: key.to_lowercase(),
            key,
            data,
        }
    }
}

/// Returns the cached snapshot, or takes a new one if it is too old for `freshness`.
pub async fn get_or_refresh(
    context: &MonitorContext,
    freshness: Freshness,
) -> Result<Rc<Snapshot>, Rejection> {
    let mut last = context.alert_state.snapshot.lock().await;
    let is_due = last
        .taken_at
        .is_none_or(|at| context.clock().since(at) >= last.ttl(freshness));
    if !is_due || context.server_state.options.jetstream.is_none() {
        return Ok(Rc::clone(&last));
    }

    let mut snapshot = build(context).await?;
    snapshot.update_stream_rates(&last, context.clock());
    snapshot.update_consumer_trends(&last, context);

    // The order matters, because most steps only fill rows that have no alert yet.
    let recent_failures = failures::recent(context).await?;
    let now = context.clock();
    snapshot.mark_rejected_pulls(&failures::rejected_pulls(&recent_failures, now));
    let discard_alerts = event_rules::alerts(&context.events(), context.since_epoch());
    snapshot.alerts.extend(discard_alerts);
    snapshot.attach_losses_to_rows(context);
    snapshot.add_ratio_alerts();

    let server_name = &context.server_state.info.server_name;
    let is_failing = |scope: &FailureScope, attempt| snapshot.is_failing(scope, attempt);
    let failure_alerts = failures::alerts(&recent_failures, is_failing, server_name, now);
    snapshot.attach_failures_to_rows(failure_alerts);

    *last = Rc::new(snapshot);
    Ok(Rc::clone(&last))
}

/// Scans the shards, and builds the rows with the alerts that need no history.
async fn build(context: &MonitorContext) -> Result<Snapshot, Rejection> {
    let scan = context.collector.scan().await?;
    let mut snapshot = Snapshot::default();
    let server = &context.server_state.info.server_name;
    let cluster_subjects = if context.server_state.options.is_replicated() {
        scan.dead_letter_subjects().await?
    } else {
        BTreeSet::new()
    };

    for (id, found) in scan.streams().await? {
        let account = context.account_name(id);
        let mut consumers = scan.all_consumers(id, &found).await?;
        let mut unhealthy: HashMap<_, _> = found.unhealthy.iter().cloned().collect();
        let owned_streams: Vec<&StreamInfo> = found
            .streams
            .iter()
            .filter(|info| is_counted_here(context, info))
            .collect();

        // In a cluster, the consumers of other servers also send dead letters to these streams.
        let remote_subjects = cluster_subjects
            .range((account.to_owned(), String::new())..)
            .map_while(|(owner, subject)| (owner == account).then_some(&**subject));
        let local_subjects = consumers
            .values()
            .flatten()
            .filter_map(|consumer| dead_letter_subject(&consumer.config));
        let subjects = local_subjects.chain(remote_subjects).collect();
        let mut letters = dead_letters::count(
            &scan,
            id,
            account,
            subjects,
            &found,
            &owned_streams,
            &consumers,
        )
        .await?;

        let first_stream = snapshot.streams.len();
        let first_consumer = snapshot.consumers.len();
        for info in owned_streams {
            let name = &info.config.name;
            let consumers = consumers.remove(name).unwrap_or_default();
            snapshot.add_stream(context, account, info, &consumers, unhealthy.remove(name));

            let letters = letters.remove(name).unwrap_or_default();
            if let Some(alert) = stream_rules::dead_letter_alert(info, &letters) {
                snapshot.alerts.push(alert.for_stream(account, name, ""));
            }
            snapshot.dead_letters.extend(letters);
        }

        // Make the account's rows searchable by its tag too.
        let tag = context.account_tag(id);
        if tag != account {
            add_search_term(&mut snapshot.streams[first_stream..], tag);
            add_search_term(&mut snapshot.consumers[first_consumer..], tag);
        }

        // The unhealthy streams that are left have no row on this server.
        for (name, reason) in &unhealthy {
            let info = found.streams.iter().find(|info| info.config.name == *name);
            let alert = stream_rules::unhealthy(reason, server, info);
            snapshot.alerts.push(alert.for_stream(account, name, ""));
        }
        if found.is_unserved
            && let Some(first) = found.streams.first()
        {
            let alert = stream_rules::unserved_alert(found.streams.len() as u64, server);
            let name = &first.config.name;
            snapshot.alerts.push(alert.for_stream(account, name, ""));
        }
    }

    for unserved in scan.unserved_streams().await? {
        let alert = stream_rules::unserved_alert(unserved.count, server).for_stream(
            &unserved.account,
            &unserved.first_name,
            "",
        );
        snapshot.alerts.push(alert);
    }

    snapshot.taken_at = Some(context.clock());
    Ok(snapshot)
}

fn add_search_term<T>(rows: &mut [Row<T>], term: &str) {
    let suffix = format!(" {}", term.to_lowercase());
    for row in rows {
        row.search_text += &suffix;
    }
}

/// The alerts for work that a stream and its consumers have lost.
fn lost_work_alerts(account: &str, info: &StreamInfo, consumers: &[ConsumerInfo]) -> Vec<Alert> {
    let stream = &info.config.name;
    let stream_alerts = ledger_rules::stream_alerts(info, consumers).into_iter();
    let mut all: Vec<_> = stream_alerts
        .map(|alert| alert.for_stream(account, stream, ""))
        .collect();
    for consumer in consumers {
        let alerts = ledger_rules::consumer_alerts(info, consumer).into_iter();
        all.extend(alerts.map(|alert| alert.for_stream(account, stream, &consumer.name)));
    }
    all
}

/// Whether this server counts the stream. Without a leader, the live server whose name sorts first
/// does.
fn is_counted_here(context: &MonitorContext, info: &StreamInfo) -> bool {
    let state = &context.server_state;
    let server_name = &state.info.server_name;
    if !state.options.is_replicated() {
        return true;
    }

    match &info.cluster {
        Some(cluster) if cluster.leader.is_empty() => cluster
            .replicas
            .iter()
            .all(|peer| peer.offline || peer.name >= *server_name),
        Some(cluster) => cluster.leader == *server_name,
        None => true,
    }
}

impl Snapshot {
    /// Adds the rows of a stream and its consumers. The stream's row shows its most severe alert,
    /// and its other alerts go to the list.
    fn add_stream(
        &mut self,
        context: &MonitorContext,
        account: &str,
        info: &StreamInfo,
        consumers: &[ConsumerInfo],
        unhealthy: Option<Unhealthy>,
    ) {
        let name = &info.config.name;
        let server = &context.server_state.info.server_name;
        let unhealthy =
            unhealthy.map(|reason| stream_rules::unhealthy(&reason, server, Some(info)));
        let alerts: Vec<Alert> = stream_rules::stream_alerts(info, unhealthy, consumers)
            .into_iter()
            .map(|alert| alert.for_stream(account, name, ""))
            .filter(|alert| !context.is_dismissed(alert))
            .collect();

        let mut stream = Stream::row(account, info);
        stream.data.first_unclaimed = stream_rules::first_unclaimed(info, consumers);
        stream.data.trouble = alerts.first().cloned();
        let is_leaderless = alerts
            .first()
            .is_some_and(|alert| alert.kind == "no_leader");

        for consumer in consumers {
            if let Some(ledger) = &consumer.ledger
                && !ledger.lost.is_empty()
            {
                let key = row_key(account, name, &consumer.name);
                self.consumers_with_losses.insert(key);
            }
            if consumer.config.direct {
                continue;
            }

            // A stream's alert also shows on all its consumers if it has no leader, and on the
            // consumer that it names as overtaken.
            let mut row = Consumer::row(account, info, consumer);
            if is_leaderless {
                row.data.trouble.clone_from(&stream.data.trouble);
            } else if row.data.trouble.is_none() {
                let overtaken = alerts.iter().find(|alert| alert.overtaken == consumer.name);
                row.data.trouble = overtaken.cloned();
            }
            stream.data.lag = stream.data.lag.max(row.data.lag());
            self.consumers.push(row);
        }

        self.streams.push(stream);
        self.alerts
            .extend(lost_work_alerts(account, info, consumers));
        self.alerts.extend(alerts.into_iter().skip(1));
    }

    fn ttl(&self, freshness: Freshness) -> Duration {
        let asset_count =
            u32::try_from(self.streams.len() + self.consumers.len()).unwrap_or(u32::MAX);
        let extra = CACHE_TTL_PER_ASSET.saturating_mul(asset_count);
        match freshness {
            Freshness::Background => BACKGROUND_INTERVAL + 2 * extra,
            Freshness::Normal => CACHE_TTL + extra,
            Freshness::Fresh => extra / 64,
        }
    }

    /// Replaces a consumer's "no client" alert if it does have clients, but rejects their pulls.
    fn mark_rejected_pulls(&mut self, rejected: &BTreeMap<[&str; 3], &str>) {
        for consumer in self.consumers.iter_mut().map(|row| &mut row.data) {
            if let Some(alert) = &consumer.trouble
                && alert.kind == "no_client"
                && let Some(reason) =
                    rejected.get(&[&*consumer.name, &consumer.stream, &consumer.account])
            {
                let text = format!(
                    "is rejecting its clients' pull requests, with {} left: {reason}",
                    pluralize(consumer.lag(), "message")
                );
                let alert = Alert::critical("pulls_refused", text);
                consumer.trouble =
                    Some(alert.for_stream(&consumer.account, &consumer.stream, &consumer.name));
            }
        }
    }

    /// Attaches lost-work alerts to their rows, unless a row has an alert that is at least as
    /// severe. A displaced alert stays in the list.
    fn attach_losses_to_rows(&mut self, context: &MonitorContext) {
        let mut losses: HashMap<String, Alert> = HashMap::new();
        let is_shown = |alert: &&Alert| alert.lost.is_some() && !context.is_dismissed(alert);
        let consumers = by_key(&self.consumers);
        for alert in self.alerts.iter().filter(is_shown) {
            let mut key = row_key(&alert.account, &alert.stream, &alert.consumer);
            if !consumers.contains_key(&*key) {
                // The stream's row shows the losses of a consumer that no longer exists.
                key = row_key(&alert.account, &alert.stream, "");
            }
            if losses
                .get(&key)
                .is_none_or(|other| alert.level < other.level)
            {
                losses.insert(key, alert.clone());
            }
        }

        let streams = self
            .streams
            .iter_mut()
            .map(|row| (&row.key, &mut row.data.trouble));
        let consumers = self
            .consumers
            .iter_mut()
            .map(|row| (&row.key, &mut row.data.trouble));
        for (key, row_alert) in streams.chain(consumers) {
            if let Some(loss) = losses.remove(key)
                && row_alert
                    .as_ref()
                    .is_none_or(|shown| loss.level < shown.level)
            {
                self.alerts.extend(row_alert.replace(loss));
            }
        }
    }

    /// Whether an alert derived from failures should be left to the ledger, which knows which
    /// losses were intended, requested, dismissed, or undone by a late ack.
    pub(super) fn is_covered_by_ledger(&self, alert: &Alert) -> bool {
        let key = || row_key(&alert.account, &alert.stream, &alert.consumer);
        match alert.failure.as_str() {
            "dropped.removed_before_ack" => true,
            "given_up.max_deliver" => self.consumers_with_losses.contains(&key()),
            _ => false,
        }
    }

    /// Whether nearly all attempts of this kind fail in the stream that `scope` names.
    pub(super) fn is_failing(&self, scope: &FailureScope, attempt: Attempt) -> bool {
        let mut streams = self.streams.iter().map(|row| &row.data);
        let stream = streams.find(|row| row.name == scope.stream && row.account == scope.account);
        stream.is_some_and(|row| row.ratios.is_failing(attempt))
    }

    /// Adds the alerts based on failure ratios. A consumer that is stuck or has lost work gets no
    /// additional alert for its redeliveries.
    fn add_ratio_alerts(&mut self) {
        for Row { data, .. } in &mut self.streams {
            let ratio_alert = data.ratios.nothing_kept_alert();
            let ratio_alert =
                ratio_alert.map(|alert| alert.for_stream(&data.account, &data.name, ""));
            match data.trouble {
                Some(_) => self.alerts.extend(ratio_alert),
                None => data.trouble = ratio_alert,
            }
        }

        for Row { data, .. } in &mut self.consumers {
            let ratio_alert = data.ratios.alert();
            let ratio_alert =
                ratio_alert.map(|alert| alert.for_stream(&data.account, &data.stream, &data.name));
            match data.trouble {
                Some(_) => self
                    .alerts
                    .extend(ratio_alert.filter(|alert| alert.kind != "redelivering")),
                None => data.trouble = ratio_alert,
            }
        }
    }

    /// Attaches the failure alerts to the rows that have no alert yet. A stream that still has none
    /// gets the most severe alert of its consumers and dead letters.
    fn attach_failures_to_rows(&mut self, mut failures: Vec<Alert>) {
        failures.retain(|alert| !self.is_covered_by_ledger(alert));

        // The most severe alert sorts last, because the last entry for a key wins.
        failures.sort_cold_by_key(|alert| Reverse(alert.level));
        let key = |alert: &Alert| row_key(&alert.account, &alert.stream, &alert.consumer);
        let mut failures: HashMap<_, _> = failures
            .into_iter()
            .map(|alert| (key(&alert), alert))
            .collect();
        for Row { key, data, .. } in &mut self.consumers {
            data.trouble = data.trouble.take().or_else(|| failures.remove(key));
        }

        let consumer_alerts = self
            .consumers
            .iter()
            .filter_map(|row| row.data.trouble.as_ref());
        let dead_letter_alerts = self
            .alerts
            .iter()
            .filter(|alert| alert.kind == "letters_waiting");
        let mut fallbacks: Vec<&Alert> = consumer_alerts.chain(dead_letter_alerts).collect();
        fallbacks.sort_cold_by_key(|alert| alert.level);
        // Reverse the order, because the last entry for a key wins.
        let fallbacks: HashMap<_, _> = fallbacks
            .into_iter()
            .rev()
            .map(|alert| ([&*alert.account, &*alert.stream], alert))
            .collect();

        for Row { key, data, .. } in &mut self.streams {
            if data.trouble.is_none() {
                let fallback = fallbacks.get(&[&*data.account, &*data.name]).copied();
                data.trouble = failures.remove(key).or_else(|| fallback.cloned());
            }
        }
    }

    /// Computes the streams' rates since the previous snapshot, and reports unclaimed jobs.
    fn update_stream_rates(&mut self, previous: &Snapshot, now: MonoTime) {
        let elapsed_millis = previous.taken_at.map_or(0, |at| now.since(at).as_millis());
        let previous_rows = by_key(&previous.streams);
        for Row { key, data, .. } in &mut self.streams {
            let last = previous_rows.get(&**key);
            data.ratios.carry_over(last.map(|entry| &entry.ratios), now);

            // A stream and its consumers are not sampled atomically, so require the same result
            // twice in a row.
            if let Some(sequence) = data.first_unclaimed
                && last.is_some_and(|last| last.first_unclaimed == Some(sequence))
                && data.trouble.is_none()
            {
                let alert = stream_rules::unclaimed_alert(sequence);
                data.trouble = Some(alert.for_stream(&data.account, &data.name, ""));
            }

            if elapsed_millis > 0
                && let Some(last) = last
                && let Some(new) = data.last_seq.checked_sub(last.last_seq)
            {
                let rate = (u128::from(new) * 1000).div_ceil(elapsed_millis);
                data.rate = rate.try_into().ok();
            }
        }
    }

    /// Carries the consumers' trends over from the previous snapshot, and reports growing backlogs.
    fn update_consumer_trends(&mut self, previous: &Snapshot, context: &MonitorContext) {
        let now = context.clock();
        let is_sample_due = previous
            .trend_sampled_at
            .is_none_or(|at| now.since(at) >= TREND_STEP);
        self.trend_sampled_at = if is_sample_due {
            Some(now)
        } else {
            previous.trend_sampled_at
        };

        let to_u32 = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        let time = to_u32(context.unix_seconds());
        let previous_rows = by_key(&previous.consumers);
        for Row { key, data, .. } in &mut self.consumers {
            let last = previous_rows.get(&**key);
            data.ratios.carry_over(last.map(|entry| &entry.ratios), now);

            data.trend = last.map(|last| last.trend.clone()).unwrap_or_default();
            if is_sample_due {
                if data.trend.len() == TREND_POINTS {
                    data.trend.pop_front();
                }
                // A clone has no spare capacity, so a push alone would double it.
                data.trend.reserve_exact(1);
                data.trend.push_back([time, to_u32(data.lag())]);
            }

            if let (None, Some(headroom)) = (&data.trouble, data.room) {
                let growing = backlog::growth_alert(&data.trend, headroom);
                data.trouble =
                    growing.map(|alert| alert.for_stream(&data.account, &data.stream, &data.name));
            }
        }
    }
}
