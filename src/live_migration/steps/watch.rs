//! After the cut-over: switches the clients, and monitors the old side's accounts.
//!
//! An application that declares its stream on the old side either removes the *fence* that closes
//! the stream to publishers, or creates a new stream. The watch fences the stream in both cases,
//! and reports each message that arrived in between. It also forwards the acks, naks and
//! terminations that workers still send to the old side.

use super::closing::ClosingStream;
use super::migration::{Interruption, Migration};
use super::origins::drained_origin;
use super::survey::is_mqtt_stream;
use super::{old_side, switch};
use crate::client::{StoredMessage, StreamInfo};
use crate::copy::{MovedConsumer, StreamAcks, configs};
use crate::failure::{Result, none_if_not_found};
use crate::report::{Report, pluralize};
use crate::tasks::{DEFAULT_CONCURRENCY, race, run_concurrently, try_all, wall_nanos};
use serde_json::json;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trunkline_api::config::{Retention, Storage};
use trunkline_api::errors::STREAM_NOT_FOUND;
use trunkline_api::json::Time;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_protocols::protocol::headers;

/// Monitors one account on the old side.
pub(super) struct Watch<'a> {
    migration: &'a Migration,
    epoch: u64,
    streams: BTreeMap<String, WatchedStream>,
    /// When the consumers of all streams were last listed.
    listed_at: Option<Instant>,
    /// Totals for migrated streams that the old side has since deleted.
    removed_totals: LeftBehind,
}

pub(super) struct WatchedStream {
    original: StreamInfo,
    /// The last migrated sequence. `seen_seq` is the last one inspected.
    moved_seq: u64,
    seen_seq: u64,
    consumers: Vec<MovedConsumer>,
    /// The consumers that were migrated or already reported. `None` if they are unknown.
    known_consumers: Option<BTreeSet<(String, Time)>>,
    /// The new side had this stream when the watch started.
    has_moved: bool,
    /// The stream accepts publishes, and the watch has reported why it stays unfenced.
    stays_unfenced: bool,
    /// `None` unless the stream is a queue in which each finished message has its own ack.
    queue: Option<QueueCounts>,
    /// Messages and changes that reached only the original. Discarded if a client deletes an
    /// unmigrated stream.
    left_behind: LeftBehind,
    /// The durable consumers that only the old side has.
    late_consumers: BTreeSet<String>,
}

/// Distinguishes messages that workers acked on the old side from those that were purged.
struct QueueCounts {
    /// The queue's message count at the cut-over, minus the removals already reported.
    messages: u64,
    /// The number of acks that had been seen at the time of the cut-over.
    finished: u64,
    consumers: usize,
}

pub(super) struct Outcome {
    pub(super) is_switched: bool,
    /// No message or change reached only the old side.
    pub(super) is_complete: bool,
}

/// Counts the messages and changes that reached only the old side.
#[derive(Default)]
struct LeftBehind {
    messages: u64,
    /// New streams and consumers, and removals.
    changes: u64,
}

/// The migrated consumers, by account and stream.
type Consumers<'a> = Vec<(&'a Migration, BTreeMap<String, Vec<MovedConsumer>>)>;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CONSUMER_LIST_INTERVAL: Duration = Duration::from_secs(5);
const ACK_FORWARD_INTERVAL: Duration = Duration::from_millis(50);
/// Headers that mark a server-generated message. The new side generates its own.
const SERVER_GENERATED_HEADERS: [&str; 3] =
    ["Nats-Scheduler", "Nats-Marker-Reason", "Nats-Stream-Source"];

impl<'a> Watch<'a> {
    pub(super) fn new(
        migration: &'a Migration,
        epoch: u64,
        all: impl Iterator<Item = WatchedStream>,
    ) -> Watch<'a> {
        let streams = all
            .map(|stream| (stream.original.name().to_owned(), stream))
            .collect();
        Watch {
            migration,
            epoch,
            streams,
            listed_at: None,
            removed_totals: LeftBehind::default(),
        }
    }

    /// Counts the messages and changes of this account that reached only the old side.
    fn left_behind(&self) -> LeftBehind {
        let mut total = LeftBehind::default();
        total.add(&self.removed_totals);
        for stream in self.streams.values() {
            total.add(&stream.left_behind);
            total.changes += stream.late_consumers.len() as u64;
        }
        total
    }

    /// Stops watching a stream that the old side has deleted, or replaced with one of the same
    /// name.
    fn remove(&mut self, name: &str) -> Option<WatchedStream> {
        let stream = self.streams.remove(name)?;
        if stream.has_moved {
            self.removed_totals.add(&stream.left_behind);
        } else {
            let text = "was deleted on the old side again, so nothing of it is left behind";
            self.migration.report.emit_for_stream("note", name, text);
        }
        Some(stream)
    }

    async fn poll(&mut self, is_last_poll: bool) -> Result<()> {
        let migration = self.migration;
        let epoch = self.epoch;
        let must_list_consumers =
            is_last_poll || (self.listed_at).is_none_or(|at| at.elapsed() > CONSUMER_LIST_INTERVAL);

        let listed = migration.sides.old.streams().await?.into_iter();
        let listed = listed.filter(|stream| {
            migration.selection.selects(stream.name()) && !is_mqtt_stream(stream.name())
        });
        let mut listed: BTreeMap<_, _> = listed
            .map(|stream| (stream.name().to_owned(), stream))
            .collect();

        // Start watching the streams that were created or recreated since the last poll.
        for (name, original) in &listed {
            let known = self.streams.get(name);
            let known_created = known.map(|stream| configs::created(&stream.original));
            if known_created != Some(configs::created(original)) {
                let text = "was created on the old side after the cut-over, and is fenced now. If \
                            the new side lacks it, run --cut-over again";
                self.remove(name);
                let previous = original.state.first_seq.saturating_sub(1);
                let mut stream = WatchedStream::new(original.clone(), previous, None);
                stream.left_behind.record_change(migration, name, text);
                stream.has_moved = false;
                self.streams.insert(name.clone(), stream);
            }
        }

        let unlisted = self
            .streams
            .keys()
            .filter(|name| !listed.contains_key(*name));
        for name in unlisted.cloned().collect::<Vec<_>>() {
            // A restart loses memory streams, and the switch may restart the old servers.
            let is_in_file = self.streams[&name].original.config.parsed.storage == Storage::File;
            if migration.sides.old.stream(&name).await?.is_none()
                && self.remove(&name).is_some_and(|stream| stream.has_moved)
                && is_in_file
            {
                let text = "was deleted on the old side, and stays on the new one";
                migration.report.emit_for_stream("note", &name, text);
            }
        }

        let futures = self.streams.iter_mut().filter_map(|(name, stream)| {
            let original = listed.remove(name)?;
            Some(async move {
                let previous = std::mem::replace(&mut stream.original, original);
                let polled = async {
                    stream.poll(migration, epoch).await?;
                    stream
                        .compare_with(&previous, must_list_consumers, migration)
                        .await
                };
                // A stream that was just deleted is handled by the next poll.
                none_if_not_found(polled.await, &STREAM_NOT_FOUND)
            })
        });
        try_all(futures).await?;
        if must_list_consumers {
            self.listed_at = Some(Instant::now());
        }
        Ok(())
    }
}

impl LeftBehind {
    fn add(&mut self, other: &LeftBehind) {
        self.messages += other.messages;
        self.changes += other.changes;
    }

    fn record_change(&mut self, migration: &Migration, stream: &str, text: &str) {
        self.changes += 1;
        migration.report.emit_for_stream("changed", stream, text);
    }
}

pub(super) async fn run(
    mut watches: Vec<Watch<'_>>,
    report: &Report,
    interruption: &Interruption,
) -> Outcome {
    let options = &watches[0].migration.options;
    let switch = options.switch.as_deref().map(switch::spawn).transpose();

    // Acks are forwarded while the streams are polled, so the consumers move out of the watches.
    let mut consumers = Consumers::new();
    for watch in &mut watches {
        let streams = watch
            .streams
            .iter_mut()
            .map(|(name, stream)| (name.clone(), std::mem::take(&mut stream.consumers)));
        consumers.push((watch.migration, streams.collect()));
    }
    let text = format!("Watching the old streams for {}", GoDuration(options.watch));
    report.emit("watching", text, json!({}));

    let is_switched = Cell::new(false);
    let is_reachable = Cell::new(true);
    let watch = async {
        let mut switch = switch;
        let mut deadline = Instant::now() + options.watch;
        loop {
            if !matches!(switch, Ok(None)) {
                match switch::poll_exit(&mut switch) {
                    Some(Ok(())) => report.emit("switched", "The switch succeeded", json!({})),
                    Some(Err(failure)) => return Err(failure),
                    None => {}
                }
                deadline = Instant::now() + options.watch;
            }

            let is_last = matches!(switch, Ok(None)) && Instant::now() >= deadline;
            is_switched.set(matches!(switch, Ok(None)));
            let polled = try_all(watches.iter_mut().map(|watch| watch.poll(is_last))).await;
            is_reachable.set(polled.is_ok());
            if polled.is_err() {
                report.warn(
                    "the old side is not responding, which is expected if the switch stopped it",
                );
            }
            if is_last {
                return Ok(());
            }
            let remaining = deadline - Instant::now();
            sleep(remaining.clamp(ACK_FORWARD_INTERVAL, POLL_INTERVAL)).await;
        }
    };

    let watched = interruption
        .run_until_signal(race(watch, forward_acks(&mut consumers)))
        .await;
    if let Some(Err(failure)) = &watched {
        let text = format!(
            "{failure}. The new side is open, so switch the clients by hand, and run --cut-over again to watch"
        );
        report.emit("error", text, json!({}));
    }

    if watched.is_some() && is_reachable.get() {
        let futures = consumers
            .iter()
            .filter(|(migration, _)| !old_side::can_pause(&migration.sides.old))
            .map(|(migration, streams)| report_late_deliveries(migration, streams));
        run_concurrently(DEFAULT_CONCURRENCY, futures).await;
    }
    report_outcome(&watches, is_switched.get(), is_reachable.get(), report)
}

/// Emits the final event of the cut-over.
fn report_outcome(
    watches: &[Watch<'_>],
    is_switched: bool,
    is_reachable: bool,
    report: &Report,
) -> Outcome {
    let mut total = LeftBehind::default();
    for watch in watches {
        total.add(&watch.left_behind());
    }
    let LeftBehind { messages, changes } = total;

    let text = match (messages, changes) {
        (0, 0) if !is_switched => "The streams have moved, but not the clients".to_owned(),
        (0, 0) if is_reachable => "The move is complete. The old streams stay fenced".to_owned(),
        (0, 0) => "The move is complete. No message reached the old side while it could be watched"
            .to_owned(),
        (0, _) => format!("{} reached only the old side", pluralize(changes, "change")),
        _ => format!(
            "{} reached only the old side",
            pluralize(messages, "message")
        ),
    };
    let fields = json!({ "left_behind": messages, "changes": changes });
    report.emit("done", text, fields);
    Outcome {
        is_switched,
        is_complete: messages + changes == 0,
    }
}

impl WatchedStream {
    pub(super) fn from_moved(stream: ClosingStream<'_>) -> WatchedStream {
        let state = &stream.copy.original.state;
        let is_countable = stream.copy.original.config.parsed.retention != Retention::Limits
            && stream
                .moved_consumers
                .iter()
                .all(|consumer| consumer.acks_each_message)
            && state.consumer_count == stream.moved_consumers.len();
        let queue = is_countable.then_some(QueueCounts {
            messages: state.messages,
            finished: stream.finished_acks,
            consumers: state.consumer_count,
        });
        let last = stream.copy.state.last_seq;
        WatchedStream {
            queue,
            ..WatchedStream::new(stream.copy.original, last, Some(stream.moved_consumers))
        }
    }

    /// `consumers` are the consumers that this run migrated.
    fn new(
        original: StreamInfo,
        moved_seq: u64,
        consumers: Option<Vec<MovedConsumer>>,
    ) -> WatchedStream {
        let names = |all: &Vec<MovedConsumer>| {
            all.iter()
                .map(|consumer| (consumer.name.clone(), consumer.created))
                .collect()
        };
        WatchedStream {
            original,
            moved_seq,
            seen_seq: moved_seq,
            known_consumers: consumers.as_ref().map(names),
            consumers: consumers.unwrap_or_default(),
            has_moved: true,
            stays_unfenced: false,
            queue: None,
            left_behind: LeftBehind::default(),
            late_consumers: BTreeSet::new(),
        }
    }

    pub(super) fn from_earlier_run(original: StreamInfo) -> WatchedStream {
        let fence_seq = configs::fence_of(&original).and_then(|fence| fence.last_seq);
        let last = fence_seq.unwrap_or(original.state.last_seq);
        WatchedStream::new(original, last, None)
    }

    /// Reports the consumers that clients have created and the messages that they have removed.
    /// Unless `must_list_consumers` is set, lists the consumers only if their count has changed.
    async fn compare_with(
        &mut self,
        previous: &StreamInfo,
        must_list_consumers: bool,
        migration: &Migration,
    ) -> Result<()> {
        let left_behind = &mut self.left_behind;
        let name = self.original.name();
        let config = &self.original.config.parsed;
        let state = &self.original.state;
        // The clocks of the old side and of this machine may differ.
        let local_now = wall_nanos().try_into().unwrap_or(i64::MAX);
        let now = self.original.ts.nanos().max(local_now);
        let oldest = previous.state.first_ts.nanos();
        let expiry = oldest.saturating_add(config.max_age.0);
        let may_expire = config.max_age.0 > 0 && expiry <= now || config.allow_msg_ttl;

        let mut removed = previous.state.messages.saturating_sub(state.messages);
        if config.retention != Retention::Limits {
            // An interest stream also drops the messages of a consumer that is deleted.
            self.queue
                .take_if(|queue| may_expire || queue.consumers != state.consumer_count);
            removed = match &mut self.queue {
                Some(queue) if removed > 0 && migration.flush_acks().await => {
                    let finished = migration
                        .acks
                        .borrow()
                        .get(name)
                        .map_or(0, StreamAcks::finished_count);
                    let finished = finished.saturating_sub(queue.finished);
                    let purged = queue.messages.saturating_sub(state.messages + finished);
                    queue.messages -= purged;
                    purged
                }
                _ => 0,
            };
        }
        if removed > 0 && !may_expire && state.last_seq == previous.state.last_seq {
            let text = format!(
                "a client has removed {} only on the old side",
                pluralize(removed, "message")
            );
            left_behind.record_change(migration, name, &text);
        }

        let has_changed = state.consumer_count != previous.state.consumer_count;
        let has_any = state.consumer_count > 0 || !self.late_consumers.is_empty();
        if let Some(known_consumers) = &mut self.known_consumers
            && has_any
            && (must_list_consumers || has_changed)
        {
            let (consumers, unresponsive) = migration.sides.old.responsive_consumers(name).await?;
            let exists = |name: &String| {
                unresponsive.contains(name)
                    || consumers.iter().any(|consumer| consumer.name == *name)
            };
            self.late_consumers.retain(exists);
            for new in consumers
                .iter()
                .filter(|consumer| consumer.is_migrated() && consumer.config.parsed.is_durable())
                .filter(|consumer| {
                    known_consumers.insert((consumer.name.clone(), consumer.created))
                })
            {
                let text = format!(
                    "a client has created the consumer {} only on the old side",
                    new.name
                );
                migration.report.emit_for_stream("changed", name, text);
                self.late_consumers.insert(new.name.clone());
            }
        }
        Ok(())
    }

    /// Restores the fence if necessary, and reports the messages that arrived since the last poll.
    async fn poll(&mut self, migration: &Migration, epoch: u64) -> Result<()> {
        let left_behind = &mut self.left_behind;
        let old = &migration.sides.old;
        let original = &self.original;
        let name = original.name();
        let config = &original.config.parsed;
        let is_open = configs::accepts_publishes(original);
        if self.stays_unfenced {
            return Ok(());
        } else if is_open && self.has_moved && is_deleted_on_new_side(migration, name).await {
            self.stays_unfenced = true;
            let text = "is gone from the new side, so it is active on the old side again";
            left_behind.record_change(migration, name, text);
            return Ok(());
        }

        if is_open || configs::fence_of(original).is_some_and(|fence| fence.last_seq.is_none()) {
            let fence_data = configs::FenceData::Moved(self.moved_seq);
            match old_side::fence(old, original, epoch, fence_data).await {
                Err(failure) if is_open && !failure.is_transient => {
                    self.stays_unfenced = true;
                    let text = format!(
                        "accepts publishes on the old side, and cannot be fenced: {failure}"
                    );
                    left_behind.record_change(migration, name, &text);
                    return Ok(());
                }
                fenced => drop(fenced?),
            }
        }

        if is_open && self.known_consumers.is_some() {
            let text = "was declared again on the old side, and is fenced again";
            migration.report.emit_for_stream("note", name, text);
        }

        let last = original.state.last_seq;
        let drains_origin =
            self.seen_seq < last && drained_origin(migration, original).await.is_some();
        while self.seen_seq < last && (drains_origin || !config.subjects.is_empty()) {
            let sequence = self.seen_seq + 1;
            let message = old.message(name, sequence, None).await?;
            self.seen_seq = sequence;
            let generates_messages = config.has_origins() || config.allow_msg_ttl;
            if drains_origin || message.as_ref().map_or(!generates_messages, is_from_client) {
                left_behind.messages += 1;
                let subject = message.map(|message| message.subject);
                let location = match &subject {
                    Some(subject) => format!("on {subject}"),
                    None => "and is gone".to_owned(),
                };
                let text =
                    format!("{name}: message {sequence} has reached only the old side, {location}");
                let fields = json!({ "stream": name, "seq": sequence, "subject": subject });
                migration.report.emit("left_behind", text, fields);
            }
        }
        self.seen_seq = self.seen_seq.max(last);
        Ok(())
    }
}

/// Whether the user has deleted the stream on the new side, so that an abort can restore the
/// original.
async fn is_deleted_on_new_side(migration: &Migration, name: &str) -> bool {
    let copy = migration.sides.new.stream(name).await;
    copy.is_ok_and(|copy| copy.is_none_or(|copy| copy.config.parsed.is_filling()))
}

fn is_from_client(message: &StoredMessage) -> bool {
    !SERVER_GENERATED_HEADERS
        .iter()
        .any(|name| headers::has(&message.hdrs, name))
}

/// Periodically forwards acks from the old side to the new side. Never returns.
async fn forward_acks<T>(accounts: &mut Consumers<'_>) -> T {
    loop {
        for (migration, streams) in &mut *accounts {
            forward_account_acks(migration, streams).await;
        }
        sleep(ACK_FORWARD_INTERVAL).await;
    }
}

async fn forward_account_acks(
    migration: &Migration,
    streams: &mut BTreeMap<String, Vec<MovedConsumer>>,
) {
    let has_pending =
        |all: &Vec<MovedConsumer>| all.iter().any(|consumer| !consumer.pending.is_empty());
    if streams.values().any(has_pending)
        && let Ok(connection) = migration.sides.new.connection().await
    {
        let mut acks = migration.acks.borrow_mut();
        for (stream, consumer) in streams
            .iter_mut()
            .flat_map(|(name, all)| all.iter_mut().map(move |consumer| (name, consumer)))
        {
            let name = &consumer.name;
            let payloads = acks.take_payloads(stream, name);
            let Some(seen) = acks.get(stream).and_then(|acks| acks.get(name)) else {
                continue;
            };
            consumer.pending.retain(|sequence, deliveries| {
                let is_done = seen.is_done(*sequence);
                let payload = payloads.get(sequence).map(Vec::as_slice);
                if let Some(payload) = payload.or_else(|| is_done.then_some(b"+ACK")) {
                    let subject = format!("$JS.ACK.{stream}.{name}.{deliveries}.{sequence}.1.0.0");
                    connection.publish(&subject, "", b"", payload);
                }
                !is_done
            });
        }
    }
}

/// Reports deliveries made on the old side after the cut-over, by consumers that cannot be paused.
async fn report_late_deliveries(
    migration: &Migration,
    streams: &BTreeMap<String, Vec<MovedConsumer>>,
) {
    let futures = streams.iter().filter(|(_, moved)| !moved.is_empty());
    let futures = futures.map(async |(stream, moved)| {
        for current in migration.sides.old.consumers(stream).await? {
            let previous = moved.iter().find(|moved| moved.name == current.name);
            let extra = previous.map_or(0, |moved| {
                current.delivered.stream_seq.saturating_sub(moved.delivered)
            });
            if extra > 0 {
                report_repeats(migration, stream, &current.name, extra);
            }
        }
        Ok(())
    });
    if let Err(failure) = try_all(futures).await {
        migration
            .report
            .warn(failure.context("it is not known how far the old consumers have advanced"));
    }
}

pub(super) fn report_repeats(migration: &Migration, stream: &str, consumer: &str, count: u64) {
    let messages = pluralize(count, "message");
    let text =
        format!("{stream}: up to {messages} may be delivered twice to the consumer {consumer}");
    let fields = json!({ "stream": stream, "consumer": consumer, "messages": count });
    migration.report.emit("repeats", text, fields);
}
