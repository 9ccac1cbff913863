//! A cached snapshot of this server's streams and consumers, with their alerts.
//!
//! The cost of a snapshot is proportional to the number of streams and consumers, so the interval
//! between snapshots grows with that number. In a cluster, a stream is counted by its leader or, if
//! it has none, by the first of its servers that is up.

use super::backlog::{self, Headroom};
use super::event_rules;
use super::failures;
use super::ledger_rules;
use super::letters::{self, Letters};
use super::rules::{Trouble, some};
use super::shares::{ConsumerShares, StreamShares};
use super::stream_rules::{self, fullness};
use crate::context::MonitorContext;
use crate::reply::Refusal;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::cold::SortCold;
use trunkline_base::failures::AffectedParty;
use trunkline_jetstream::api::{ConsumerInfo, SourceInfo, StreamInfo};
use trunkline_jetstream::config::{Retention, Storage};
use trunkline_jetstream::consumer::config::dead_letter_subject;
use trunkline_jetstream::json::Time;
use trunkline_jetstream::ledger::Attempt;

/// How long a snapshot is reused for a console: `CACHE_TTL`, plus `CACHE_TTL_PER_ASSET` per stream
/// and consumer.
const CACHE_TTL: Duration = Duration::from_secs(1);
const CACHE_TTL_PER_ASSET: Duration = Duration::from_millis(4);
/// The base interval when no console is open, and the snapshot only feeds the trends.
const BACKGROUND_EVERY: Duration = Duration::from_secs(30);
/// The number of samples in a trend, and the minimum interval between them.
const TREND_POINTS: usize = 60;
const TREND_STEP: Duration = Duration::from_secs(9);
/// Maximum number of a stream's subjects that a list shows and includes in text searches.
const SUBJECTS_SHOWN: usize = 8;

/// How stale a snapshot may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    Background,
    Usual,
    /// The operator has just changed something.
    Fresh,
}

#[derive(Debug, Default)]
pub struct Census {
    pub at: Option<Now>,
    pub streams: Vec<Row<Stream>>,
    pub consumers: Vec<Row<Consumer>>,
    pub letters: Vec<Letters>,
    /// The alerts that are not attached to a row: for offline streams, dead letters and ledgers
    /// (the records of a stream's or consumer's lost work).
    pub(super) troubles: Vec<Trouble>,
    /// The row keys of the consumers whose ledgers record lost work.
    losing: BTreeSet<String>,
    /// When the last sample was added to the trends.
    trend_at: Option<Now>,
}

#[derive(Debug)]
pub struct Row<T> {
    /// The name of the stream or consumer, followed by the names of its parents. See `row_key`.
    pub key: String,
    /// The lowercase text that searches match against.
    pub text: String,
    pub shown: T,
}

#[derive(Debug, Serialize)]
pub struct Stream {
    pub account: String,
    pub name: String,
    created: Time,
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
    // The stream's recent failure ratios.
    #[serde(skip)]
    shares: StreamShares,
    #[serde(skip)]
    first_unclaimed: Option<u64>,
    /// The stream's own alert, or else the most severe of its consumers'.
    pub trouble: Option<Trouble>,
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
    shares: ConsumerShares,
    pub trouble: Option<Trouble>,
}

/// The key of a consumer's row, or of its stream's if `consumer` is empty.
fn row_key(account: &str, stream: &str, consumer: &str) -> String {
    match consumer {
        "" => format!("{stream} {account}"),
        _ => format!("{consumer} {stream} {account}"),
    }
}

fn by_key<T>(rows: &[Row<T>]) -> HashMap<&str, &T> {
    rows.iter().map(|row| (&*row.key, &row.shown)).collect()
}

/// Whether a stream of this name is a key-value bucket or an object store.
pub fn is_store(stream: &str) -> bool {
    stream.starts_with("KV_") || stream.starts_with("OBJ_")
}

/// The mirror origin or sources of a stream that are in its own account and domain.
pub fn local_origins(info: &StreamInfo) -> impl Iterator<Item = &SourceInfo> {
    let all = info.mirror.as_deref().into_iter().chain(&info.sources);
    all.filter(|one| one.external.is_none())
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
        let subjects: Vec<String> = config
            .subjects
            .iter()
            .take(SUBJECTS_SHOWN)
            .cloned()
            .collect();
        Row {
            key: row_key(account, &config.name, ""),
            text: format!("{} {account} {}", config.name, subjects.join(" ")).to_lowercase(),
            shown: Stream {
                account: account.to_owned(),
                name: config.name.clone(),
                created: info.created,
                subjects,
                further_subjects: config
                    .subjects
                    .iter()
                    .skip(SUBJECTS_SHOWN)
                    .cloned()
                    .collect(),
                origins: local_origins(info).map(|one| one.name.clone()).collect(),
                storage: config.storage,
                retention: config.retention,
                messages: state.messages,
                bytes: state.bytes,
                keys: state.num_subjects,
                last_seq: state.last_seq,
                full: fullness(info),
                rate: None,
                consumers: state.consumer_count,
                lag: 0,
                replicas: config.num_replicas.max(1),
                leader: info
                    .cluster
                    .as_ref()
                    .map(|cluster| cluster.leader.clone())
                    .unwrap_or_default(),
                shares: StreamShares::new(info),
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
        let shown = Consumer {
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
            room: Headroom::of(stream, info),
            shares: ConsumerShares::new(stream, info),
            trouble: stream_rules::of_consumer(stream, info)
                .map(|found| found.of(account, &info.stream, &info.name)),
        };
        Row {
            text: key.to_lowercase(),
            key,
            shown,
        }
    }
}

/// Returns the cached snapshot, or takes a new one if it is too old for `freshness`.
pub async fn take(context: &MonitorContext, urgency: Freshness) -> Result<Rc<Census>, Refusal> {
    let mut last = context.trends.census.lock().await;
    let is_due = last
        .at
        .is_none_or(|at| context.clock().since(at) >= last.kept(urgency));
    if is_due && context.server_state.options.jetstream.is_some() {
        let mut census = count(context).await?;
        census.follow(&last, context);
        let failed = failures::recent(context).await?;
        let now = context.clock();
        census.mark_rejected_pulls(&failures::refused_pulls(&failed, now));
        let own = &context.server_state.info.server_name;
        let discards = event_rules::troubles(&context.events(), context.since_epoch());
        census.troubles.extend(discards);
        census.attach_losses_to_rows(context);
        census.add_ratio_troubles();
        let is_failing = |whom: &AffectedParty, attempt| census.is_failing(whom, attempt);
        census.attach_failures_to_rows(failures::troubles(&failed, is_failing, own, now));
        *last = Rc::new(census);
    }
    Ok(Rc::clone(&last))
}

async fn count(context: &MonitorContext) -> Result<Census, Refusal> {
    let scan = context.surveyor.scan().await?;
    let mut census = Census::default();
    let server = &context.server_state.info.server_name;
    let of_cluster = if context.server_state.options.is_replicated() {
        scan.letter_subjects().await?
    } else {
        BTreeSet::new()
    };
    for (id, found) in scan.streams().await? {
        let account = context.account_name(id);
        let mut consumers = scan.all_consumers(id, &found).await?;
        let mut unhealthy: HashMap<_, _> = found.unhealthy.iter().cloned().collect();
        let counted = found
            .streams
            .iter()
            .filter(|info| is_counted_here(context, info));
        let counted: Vec<&StreamInfo> = counted.collect();
        let redirect = of_cluster.range((account.to_owned(), String::new())..);
        let redirect = redirect.map_while(|(own, subject)| (own == account).then_some(&**subject));
        let here = consumers
            .values()
            .flatten()
            .filter_map(|one| dead_letter_subject(&one.config));
        let subjects = here.chain(redirect).collect();
        let mut letters =
            letters::count(&scan, id, account, subjects, &found, &counted, &consumers).await?;
        let first_rows = (census.streams.len(), census.consumers.len());
        for info in counted {
            let name = &info.config.name;
            let mut row = Stream::row(account, info);
            let own = consumers.remove(name).unwrap_or_default();
            let why = unhealthy.remove(name);
            let why = why.map(|why| stream_rules::unhealthy(&why, server, Some(info)));
            let found = stream_rules::of_stream(info, why, &own);
            let found = found.into_iter().map(|one| one.of(account, name, ""));
            let found: Vec<Trouble> = found.filter(|one| !context.is_dismissed(one)).collect();
            let trouble = found.first().cloned();
            census.troubles.extend(lost_work(account, info, &own));
            row.shown.first_unclaimed = stream_rules::first_unclaimed(info, &own);
            for one in own
                .iter()
                .filter(|one| one.ledger.as_ref().is_some_and(|it| !it.lost.is_empty()))
            {
                census.losing.insert(row_key(account, name, &one.name));
            }
            let own = own.iter().filter(|info| !info.config.direct);
            let mut own: Vec<_> = own.map(|one| Consumer::row(account, info, one)).collect();
            if trouble.as_ref().is_some_and(|one| one.kind == "no_leader") {
                own.iter_mut()
                    .for_each(|one| one.shown.trouble.clone_from(&trouble));
            }
            // Also show the stream's alert on the consumer that it names as overtaken.
            for trouble in &found {
                for one in own
                    .iter_mut()
                    .filter(|one| one.shown.name == trouble.overtaken)
                {
                    one.shown.trouble.get_or_insert_with(|| trouble.clone());
                }
            }
            let letters = letters.remove(name).unwrap_or_default();
            let of_letters =
                stream_rules::of_letters(info, &letters).map(|found| found.of(account, name, ""));
            census.troubles.extend(found.into_iter().skip(1));
            census.troubles.extend(of_letters);
            census.letters.extend(letters);
            row.shown.lag = own.iter().map(|one| one.shown.lag()).max().unwrap_or(0);
            row.shown.trouble = trouble;
            census.streams.push(row);
            census.consumers.extend(own);
        }
        // Make the account's rows searchable by its tag too.
        let tag = context.account_tag(id);
        if tag != account {
            let streams = census.streams[first_rows.0..]
                .iter_mut()
                .map(|row| &mut row.text);
            let consumers = census.consumers[first_rows.1..]
                .iter_mut()
                .map(|row| &mut row.text);
            streams
                .chain(consumers)
                .for_each(|text| *text += &format!(" {}", tag.to_lowercase()));
        }
        let others = unhealthy.iter().map(|(name, why)| {
            let info = found.streams.iter().find(|info| info.config.name == *name);
            stream_rules::unhealthy(why, server, info).of(account, name, "")
        });
        census.troubles.extend(others);
        if let Some(first) = found.streams.first().filter(|_| found.is_unserved) {
            let trouble = stream_rules::unserved(found.streams.len() as u64, server);
            census
                .troubles
                .push(trouble.of(account, &first.config.name, ""));
        }
    }
    for one in scan.unserved_streams().await? {
        let trouble = stream_rules::unserved(one.count, server);
        census
            .troubles
            .push(trouble.of(&one.account, &one.first, ""));
    }
    census.at = Some(context.clock());
    Ok(census)
}

/// The alerts for work that a stream and its consumers have lost.
fn lost_work(account: &str, info: &StreamInfo, consumers: &[ConsumerInfo]) -> Vec<Trouble> {
    let stream = &info.config.name;
    let of_stream = ledger_rules::of_stream(info, consumers).into_iter();
    let mut all: Vec<_> = of_stream.map(|one| one.of(account, stream, "")).collect();
    for consumer in consumers {
        let own = ledger_rules::of_consumer(info, consumer).into_iter();
        all.extend(own.map(|one| one.of(account, stream, &consumer.name)));
    }
    all
}

/// Whether this server counts the stream. Without a leader, the live server whose name sorts first
/// does.
fn is_counted_here(context: &MonitorContext, info: &StreamInfo) -> bool {
    let state = &context.server_state;
    let own = &context.server_state.info.server_name;
    match info
        .cluster
        .as_ref()
        .filter(|_| state.options.is_replicated())
    {
        Some(cluster) if cluster.leader.is_empty() => cluster
            .replicas
            .iter()
            .all(|peer| peer.offline || peer.name >= *own),
        Some(cluster) => cluster.leader == *own,
        None => true,
    }
}

impl Census {
    fn kept(&self, urgency: Freshness) -> Duration {
        let count = u32::try_from(self.streams.len() + self.consumers.len()).unwrap_or(u32::MAX);
        let for_all = CACHE_TTL_PER_ASSET.saturating_mul(count);
        match urgency {
            Freshness::Background => BACKGROUND_EVERY + 2 * for_all,
            Freshness::Usual => CACHE_TTL + for_all,
            Freshness::Fresh => for_all / 64,
        }
    }

    /// Replaces a consumer's "no client" alert if it does have clients, but rejects their pulls.
    fn mark_rejected_pulls(&mut self, refused: &BTreeMap<[&str; 3], &str>) {
        for one in self.consumers.iter_mut().map(|row| &mut row.shown) {
            if one
                .trouble
                .as_ref()
                .is_some_and(|it| it.kind == "no_client")
                && let Some(why) = refused.get(&[&*one.name, &one.stream, &one.account])
            {
                let text = format!(
                    "is rejecting its clients' pull requests, with {} left: {why}",
                    some(one.lag(), "message")
                );
                let trouble = Trouble::critical("pulls_refused", text);
                one.trouble = Some(trouble.of(&one.account, &one.stream, &one.name));
            }
        }
    }

    /// Attaches lost-work alerts to their rows, unless a row has an alert that is at least as
    /// severe. A displaced alert stays in the list.
    fn attach_losses_to_rows(&mut self, context: &MonitorContext) {
        let mut losses: HashMap<String, Trouble> = HashMap::new();
        let is_shown = |one: &&Trouble| one.lost.is_some() && !context.is_dismissed(one);
        let consumers = by_key(&self.consumers);
        for one in self.troubles.iter().filter(is_shown) {
            let mut key = row_key(&one.account, &one.stream, &one.consumer);
            if !consumers.contains_key(&*key) {
                // The stream's row shows the losses of a consumer that no longer exists.
                key = row_key(&one.account, &one.stream, "");
            }
            if losses.get(&key).is_none_or(|other| one.level < other.level) {
                losses.insert(key, one.clone());
            }
        }

        let streams = self
            .streams
            .iter_mut()
            .map(|row| (&row.key, &mut row.shown.trouble));
        let consumers = self
            .consumers
            .iter_mut()
            .map(|row| (&row.key, &mut row.shown.trouble));
        for (key, shown) in streams.chain(consumers) {
            if let Some(loss) = losses.remove(key)
                && shown.as_ref().is_none_or(|own| loss.level < own.level)
            {
                self.troubles.extend(shown.replace(loss));
            }
        }
    }

    /// Whether an alert derived from failures should be left to the ledger, which knows which
    /// losses were intended, requested, dismissed, or undone by a late ack.
    pub(super) fn is_judged_by_ledger(&self, of_failures: &Trouble) -> bool {
        let Trouble {
            account,
            stream,
            consumer,
            failure,
            ..
        } = of_failures;
        failure == "dropped.removed_before_ack"
            || failure == "given_up.max_deliver"
                && self.losing.contains(&row_key(account, stream, consumer))
    }

    /// Whether nearly all attempts of this kind fail in the stream that `scope` names.
    pub(super) fn is_failing(&self, whom: &AffectedParty, attempt: Attempt) -> bool {
        let mut streams = self.streams.iter().map(|row| &row.shown);
        let stream = streams.find(|one| one.name == whom.stream && one.account == whom.account);
        stream.is_some_and(|one| one.shares.is_failing(attempt))
    }

    /// Adds the alerts based on failure ratios. A consumer that is stuck or has lost work gets no
    /// additional alert for its redeliveries.
    fn add_ratio_troubles(&mut self) {
        for Row { shown, .. } in &mut self.streams {
            let found = shown.shares.nothing_kept();
            let found = found.map(|one| one.of(&shown.account, &shown.name, ""));
            match shown.trouble {
                Some(_) => self.troubles.extend(found),
                None => shown.trouble = found,
            }
        }

        for Row { shown, .. } in &mut self.consumers {
            let found = shown.shares.trouble();
            let found = found.map(|one| one.of(&shown.account, &shown.stream, &shown.name));
            match shown.trouble {
                Some(_) => self
                    .troubles
                    .extend(found.filter(|one| one.kind != "redelivering")),
                None => shown.trouble = found,
            }
        }
    }

    /// Attaches the failure alerts to the rows that have no alert yet. A stream that still has none
    /// gets the most severe alert of its consumers and dead letters.
    fn attach_failures_to_rows(&mut self, mut failures: Vec<Trouble>) {
        failures.retain(|one| !self.is_judged_by_ledger(one));
        failures.sort_cold_by_key(|one| Reverse(one.level));
        let key = |one: &Trouble| row_key(&one.account, &one.stream, &one.consumer);
        let mut failures: HashMap<_, _> =
            failures.into_iter().map(|one| (key(&one), one)).collect();
        for Row { key, shown, .. } in &mut self.consumers {
            shown.trouble = shown.trouble.take().or_else(|| failures.remove(key));
        }
        let of_consumers = self
            .consumers
            .iter()
            .filter_map(|row| row.shown.trouble.as_ref());
        let of_letters = self
            .troubles
            .iter()
            .filter(|one| one.kind == "letters_waiting");
        let mut others: Vec<&Trouble> = of_consumers.chain(of_letters).collect();
        others.sort_cold_by_key(|one| one.level);
        // Reverse the order, because the last entry for a key wins.
        let others = others.into_iter().rev();
        let others: HashMap<_, _> = others
            .map(|one| ([&*one.account, &*one.stream], one))
            .collect();
        for Row { key, shown, .. } in &mut self.streams {
            let other = others
                .get(&[&*shown.account, &*shown.name])
                .copied()
                .cloned();
            shown.trouble = shown
                .trouble
                .take()
                .or_else(|| failures.remove(key))
                .or(other);
        }
    }

    /// Carries the trends over from the previous snapshot, and computes the rates since then.
    fn follow(&mut self, before: &Census, context: &MonitorContext) {
        let now = context.clock();
        let millis = before.at.map_or(0, |at| now.since(at).as_millis());
        let known = by_key(&before.streams);
        for Row { key, shown, .. } in &mut self.streams {
            let last = known.get(&**key);
            shown.shares.follow(last.map(|it| &it.shares), now);
            // A stream and its consumers are not sampled atomically, so require the same result
            // twice in a row.
            if let Some(sequence) = shown.first_unclaimed
                && last.is_some_and(|last| last.first_unclaimed == Some(sequence))
                && shown.trouble.is_none()
            {
                shown.trouble =
                    Some(stream_rules::unclaimed(sequence).of(&shown.account, &shown.name, ""));
            }
            let new = last.and_then(|last| shown.last_seq.checked_sub(last.last_seq));
            let rate = new
                .filter(|_| millis > 0)
                .map(|new| (u128::from(new) * 1000).div_ceil(millis));
            shown.rate = rate.and_then(|rate| rate.try_into().ok());
        }
        let is_step = before.trend_at.is_none_or(|at| now.since(at) >= TREND_STEP);
        self.trend_at = if is_step { Some(now) } else { before.trend_at };
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        let time = narrow(context.unix_seconds());
        let known = by_key(&before.consumers);
        for Row { key, shown, .. } in &mut self.consumers {
            let last = known.get(&**key);
            shown.shares.follow(last.map(|it| &it.shares), now);
            let old = last.into_iter().flat_map(|it| &it.trend).copied();
            let surplus = (old.clone().count() + usize::from(is_step)).saturating_sub(TREND_POINTS);
            let new = is_step.then_some([time, narrow(shown.lag())]);
            shown.trend = old.skip(surplus).chain(new).collect();
            if let (None, Some(room)) = (&shown.trouble, shown.room) {
                let growing = backlog::growing(&shown.trend, room);
                shown.trouble =
                    growing.map(|one| one.of(&shown.account, &shown.stream, &shown.name));
            }
        }
    }
}
