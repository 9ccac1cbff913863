//! Reads the messages of an *original* (a stream on the old servers), and encodes them as records
//! for its *copy* on the new servers. *Hot path* of a migration.
//!
//! Bulk reads use an ephemeral consumer if the stream has limits retention. Work queue and interest
//! streams are read with gets (`STREAM.MSG.GET`), because a consumer would consume or retain
//! messages. Short ranges also use gets, because a consumer is not worth creating for them.
//!
//! Each read requests a window of messages, which grows until it saturates the link.
//!
//! Invariant: all messages come from the original's leader, because a follower may have diverged.
//! Only a get can establish that no message is left.

use super::Sides;
use super::provenance::Provenance;
use crate::client::{Connection, Delivery, Sequences, StoredMessage, StreamInfo, Subscription};
use crate::failure::{Failure, Result};
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use trunkline_api::config::Retention;
use trunkline_api::requests::{FillRecord, MessageDigest};
use trunkline_base::subject::Subject;
use trunkline_jetstream::consumer::parse_ack;
use trunkline_log::{Change, NewMessage};

pub(super) struct Reader {
    consumer: Option<Consumer>,
    /// The old side rejected the consumer, or never placed it on the stream's leader.
    consumer_rejected: bool,
    /// The size of one read. Adapts to the speed of the link.
    batch_bytes: u64,
    /// Average message size in the last read.
    message_bytes: u64,
    /// Maximum number of gets in the next read. In a sparse range, most gets would find nothing.
    gets_max: u64,
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) records: Vec<u8>,
    pub(super) messages: u64,
    pub(super) digests: Vec<MessageDigest>,
    pub(super) provenance: Provenance,
    /// The records cover all sequences up to and including this one.
    pub(super) last: u64,
    /// Whether a message evicts the oldest messages of its subject, as it did in the original.
    replaces: bool,
}

struct Consumer {
    /// The API subjects for pulling from the consumer and for deleting it.
    pull_subject: String,
    delete_subject: String,
    inbox: String,
    subscription: Subscription,
    pull: Rc<(RefCell<Pull>, Notify)>,
    batch_max: u64,
    /// The server that hosts the consumer.
    server: String,
    used_at: Instant,
}

#[derive(Default)]
struct Pull {
    batch: Batch,
    requested: u64,
    /// The sequences of the last delivery.
    delivered: Sequences,
    /// Set when the pull has ended: `true` if it is intact, `false` if a delivery was lost.
    is_intact: Option<bool>,
}

/// Ranges of up to this many messages are read with gets.
pub(super) const GET_RANGE_MAX: u64 = 256;
/// Limit on in-flight gets across all streams, from low-latency to high-latency links. A get counts
/// once for each [`GET_BYTES`] of its expected size.
const GETS_IN_FLIGHT: RangeInclusive<u32> = 256..=4096;
const GET_BYTES: u64 = 32 << 10;
/// Bounds on the window of one read. Only a high-latency link reaches the maximum.
const BATCH_BYTES: RangeInclusive<u64> = 32 << 10..=16 << 20;
const LOW_LATENCY_BATCH_BYTES_MAX: u64 = 4 << 20;
const LOW_LATENCY_RTT: Duration = Duration::from_millis(5);
/// Maximum attempts to get a consumer on the leader. nats-server places a single-replica consumer
/// on any of its stream's servers.
const PLACEMENT_ATTEMPTS_MAX: usize = 24;
/// The protocol overhead of one message.
const OVERHEAD_BYTES: u64 = 100;
/// How long an idle consumer is reused. The old side deletes it after twice this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of in-flight gets allowed on a link with this round-trip time.
pub(super) fn gets_max(round_trip: Duration) -> u32 {
    let factor =
        u32::try_from(round_trip.as_micros() / LOW_LATENCY_RTT.as_micros()).unwrap_or(u32::MAX);
    GETS_IN_FLIGHT
        .start()
        .saturating_mul(factor)
        .clamp(*GETS_IN_FLIGHT.start(), *GETS_IN_FLIGHT.end())
}

/// Whether the stream can be read in bulk through a consumer.
pub(crate) fn uses_consumer(original: &StreamInfo) -> bool {
    let config = &original.config.parsed;
    // With a consumer limit, an application may need the last free slot.
    config.retention == Retention::Limits && config.max_consumers <= 0
}

/// Briefly reads from a stream and returns the throughput, in bytes as the stream accounts them.
pub(crate) async fn measure_throughput(sides: &Sides, original: &StreamInfo) -> Result<u64> {
    let mut reader = Reader::default();
    let started_at = Instant::now();
    let state = &original.state;
    let mut position = 0;
    let mut messages = 0;
    while position < state.last_seq && started_at.elapsed() < sides.time_slice() {
        // A bulk read, in which messages do not replace earlier ones.
        let batch = reader
            .read(sides, original, position + 1, state.last_seq, true, false)
            .await?;
        sides
            .record_and_throttle(batch.messages, batch.records.len() as u64)
            .await;
        position = batch.last;
        messages += batch.messages;
    }
    let micros = u64::try_from(started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
    let bytes = messages * (state.bytes / state.messages.max(1));
    Ok(bytes.saturating_mul(1_000_000) / micros.max(1))
}

impl Default for Reader {
    fn default() -> Reader {
        Reader {
            consumer: None,
            consumer_rejected: false,
            batch_bytes: *BATCH_BYTES.start(),
            message_bytes: 0,
            gets_max: (*GETS_IN_FLIGHT.start()).into(),
        }
    }
}

impl Reader {
    /// Reads a batch that covers at least the range's first sequence. With `is_bulk`, it may extend
    /// beyond the last.
    pub(super) async fn read(
        &mut self,
        sides: &Sides,
        original: &StreamInfo,
        first: u64,
        last: u64,
        is_bulk: bool,
        replaces: bool,
    ) -> Result<Batch> {
        let average_bytes = original.state.bytes / original.state.messages.max(1);
        let bytes_per_message = average_bytes.max(self.message_bytes) + OVERHEAD_BYTES;
        let count = (self.batch_bytes.min(sides.allowance()) / bytes_per_message)
            .clamp(1, last - first + 1);
        let mut batch = Batch {
            last: first - 1,
            replaces,
            ..Batch::default()
        };

        let started_at = Instant::now();
        if !is_bulk {
            self.consumer = None;
        }
        if is_bulk
            && last - first >= GET_RANGE_MAX
            && uses_consumer(original)
            && !self.consumer_rejected
        {
            batch = self.pull(sides, original, batch, count).await?;
        }

        if batch.messages == 0 {
            let max_gets = sides.throttle.gets_max;
            let weight = u32::try_from(bytes_per_message.div_ceil(GET_BYTES)).unwrap_or(max_gets);
            let count = u32::try_from(count.min(self.gets_max))
                .unwrap_or(u32::MAX)
                .min(max_gets / weight)
                .max(1);
            let _permits = sides
                .throttle
                .gets
                .acquire_many((count * weight).min(max_gets))
                .await;
            let non_utf8_sequence =
                get_messages(sides, original, &mut batch, count.into(), last).await?;
            // The more messages this read found, the more gets the next one may send.
            self.gets_max = 4 + 16 * batch.messages.saturating_sub(1);
            if batch.messages == 0
                && let Some(sequence) = non_utf8_sequence
            {
                batch = self
                    .pull_non_utf8_subject(sides, original, batch, sequence)
                    .await?;
            }
        }

        self.message_bytes = batch.records.len() as u64 / batch.messages.max(1);
        self.adapt_window(&batch, started_at.elapsed(), sides.old.round_trip);
        Ok(batch)
    }

    /// Adapts the window to the time that reading `batch` took. nats-server disconnects a client
    /// whose pending output it cannot write within 10 s.
    fn adapt_window(&mut self, batch: &Batch, elapsed: Duration, round_trip: Duration) {
        let next_batch_bytes = if elapsed < 2 * round_trip {
            self.batch_bytes * 4
        } else if elapsed < Duration::from_millis(100).max(5 * round_trip) {
            self.batch_bytes * 2
        } else if elapsed < Duration::from_secs(1) + 5 * round_trip {
            self.batch_bytes
        } else {
            self.batch_bytes / 4
        };
        let max_bytes = if round_trip < LOW_LATENCY_RTT {
            LOW_LATENCY_BATCH_BYTES_MAX
        } else {
            *BATCH_BYTES.end()
        };
        // A window that was not filled says nothing about the link's capacity.
        let growth_cap = (4 * batch.records.len() as u64).max(self.batch_bytes);
        self.batch_bytes = next_batch_bytes
            .min(growth_cap)
            .clamp(*BATCH_BYTES.start(), max_bytes);
    }

    /// Reads a message whose subject is not UTF-8, which the JSON response to a get cannot
    /// represent.
    async fn pull_non_utf8_subject(
        &mut self,
        sides: &Sides,
        original: &StreamInfo,
        mut batch: Batch,
        sequence: u64,
    ) -> Result<Batch> {
        if uses_consumer(original) && !self.consumer_rejected {
            batch = self.pull(sides, original, batch, 1).await?;
        }
        match batch.messages {
            0 => Err(Failure::blocker(format!(
                "the subject of message {sequence} is not UTF-8, and cannot be read exactly. \
                 Finish or delete that message first"
            ))),
            _ => Ok(batch),
        }
    }

    async fn pull(
        &mut self,
        sides: &Sides,
        original: &StreamInfo,
        batch: Batch,
        count: u64,
    ) -> Result<Batch> {
        let is_usable = |consumer: &Consumer| {
            consumer.used_at.elapsed() < IDLE_TIMEOUT
                && consumer.server == original.leader()
                && consumer.pull.0.borrow().delivered.stream_seq == batch.last
                && consumer.subscription.connection.check_open().is_ok()
        };
        let mut consumer = match self.consumer.take().filter(is_usable) {
            Some(consumer) => consumer,
            None => match Consumer::create_on_leader(sides, original, batch.last).await {
                Err(failure) if !failure.is_transient => {
                    self.consumer_rejected = true;
                    return Ok(batch);
                }
                created => created?,
            },
        };

        let batch = consumer.pull(batch, count).await?;
        self.consumer = Some(consumer);
        Ok(batch)
    }
}

/// Gets `count` sequences concurrently. If the last one was removed, also finds the next message
/// that exists. Stops before a message whose subject was mangled by JSON, and returns its sequence.
async fn get_messages(
    sides: &Sides,
    original: &StreamInfo,
    batch: &mut Batch,
    count: u64,
    last: u64,
) -> Result<Option<u64>> {
    let name = original.name();
    let first = (batch.last + 1).max(original.state.first_seq);
    let end = (first + count - 1).min(last);
    let gets = (first..=end).map(|sequence| sides.old.message(name, sequence, None));
    for message in join_all(gets).await {
        let Some(message) = message? else { continue };
        if !is_subject_intact(sides, name, &message).await? {
            return Ok(Some(message.seq));
        }
        batch.add_stored(&message)?;
    }

    if batch.last == end {
        return Ok(None);
    }
    let next = if end < last {
        sides.old.message(name, end + 1, Some(">")).await?
    } else {
        None
    };
    match next.filter(|message| message.seq <= last) {
        Some(message) if !is_subject_intact(sides, name, &message).await? => Ok(Some(message.seq)),
        Some(message) => batch.add_stored(&message).map(|()| None),
        None => {
            let time = u64::try_from(original.state.last_ts.nanos()).unwrap_or(0);
            let time = if last == original.state.last_seq {
                time
            } else {
                0
            };
            FillRecord::Change(Change::SkipTo(last + 1, time)).write(&mut batch.records);
            batch.provenance.record_gap(last);
            batch.last = last;
            Ok(None)
        }
    }
}

/// Whether the subject arrived intact. JSON substitutes U+FFFD for each byte that is not UTF-8.
async fn is_subject_intact(sides: &Sides, stream: &str, message: &StoredMessage) -> Result<bool> {
    if !message.subject.contains(char::REPLACEMENT_CHARACTER) {
        return Ok(true);
    }
    let by_subject = sides
        .old
        .message(stream, message.seq, Some(&message.subject))
        .await?;
    if by_subject.is_some_and(|found| found.seq == message.seq) {
        return Ok(true);
    }
    match sides.old.message(stream, message.seq, None).await? {
        Some(_) => Ok(false),
        None => Err(Failure::transient(
            "a message was removed while it was being read",
        )),
    }
}

impl Batch {
    fn add_stored(&mut self, message: &StoredMessage) -> Result<()> {
        let delivery = Delivery {
            subject: message.subject.as_bytes(),
            reply: b"",
            headers: &message.hdrs,
            payload: &message.data,
        };
        let time = u64::try_from(message.time.nanos()).unwrap_or(0);
        self.add(message.seq, time, &delivery).ok_or_else(|| {
            Failure::permanent(format!(
                "the message {} has an invalid subject",
                message.seq
            ))
        })
    }

    #[inline]
    fn add(&mut self, sequence: u64, time: u64, delivery: &Delivery<'_>) -> Option<()> {
        if sequence <= self.last {
            return None;
        }

        let message = NewMessage {
            subject: Subject::new(delivery.subject)?,
            headers: delivery.headers,
            payload: delivery.payload,
            time,
        };
        if self.replaces {
            FillRecord::Replacement(sequence, message)
        } else {
            FillRecord::Change(Change::Append(sequence, message))
        }
        .write(&mut self.records);
        let parts = [delivery.subject, delivery.headers, delivery.payload];
        self.digests
            .push(MessageDigest::compute(sequence, time, parts));
        if sequence > self.last + 1 {
            self.provenance.record_gap(sequence - 1);
        }
        self.provenance.record(sequence, delivery.headers);
        self.last = sequence;
        self.messages += 1;
        Some(())
    }
}

impl Consumer {
    async fn create_on_leader(
        sides: &Sides,
        original: &StreamInfo,
        position: u64,
    ) -> Result<Consumer> {
        for _ in 0..PLACEMENT_ATTEMPTS_MAX {
            let consumer = Consumer::create(sides, original, position).await?;
            if consumer.server == original.leader() {
                return Ok(consumer);
            }
        }
        Err(Failure::permanent("no consumer runs on the leader"))
    }

    /// Creates a consumer that delivers the messages after `position`.
    async fn create(sides: &Sides, original: &StreamInfo, position: u64) -> Result<Consumer> {
        let stream = original.name();
        let connection = sides.old.connection().await?;
        let name = format!("trunkline_migrate_{}", connection.new_name());
        let mut config = json!({
            "name": name,
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": position + 1,
            "ack_policy": "none",
            "num_replicas": 1,
            "mem_storage": true,
        });
        if original.config.parsed.consumer_limits.inactive_threshold.0 == 0 {
            config["inactive_threshold"] = (2 * IDLE_TIMEOUT.as_secs() * 1_000_000_000).into();
        }

        let body = json!({ "stream_name": stream, "config": config });
        let request = format!("CONSUMER.CREATE.{stream}.{name}");
        let created: Value = sides.old.request(&request, &body).await?;

        let pull = Rc::new((RefCell::new(Pull::default()), Notify::new()));
        pull.0.borrow_mut().delivered.stream_seq = position;
        let inbox = connection.new_inbox();
        let shared = Rc::clone(&pull);
        let on_delivery = move |_: &Connection, delivery: &Delivery<'_>| {
            let mut pull = shared.0.borrow_mut();
            if pull.is_intact.is_none() && pull.handle_delivery(delivery) {
                shared.1.notify_one();
            }
        };

        let server = match created["cluster"]["leader"].as_str() {
            Some(server) if !original.leader().is_empty() => server,
            _ => original.leader(),
        };
        let api_subject = |verb| {
            sides
                .old
                .api_subject(&format!("CONSUMER.{verb}.{stream}.{name}"))
        };
        Ok(Consumer {
            pull_subject: api_subject("MSG.NEXT"),
            delete_subject: api_subject("DELETE"),
            subscription: connection.subscribe(&inbox, None, on_delivery),
            inbox,
            pull,
            batch_max: created["config"]["max_batch"].as_u64().unwrap_or(u64::MAX),
            server: server.to_owned(),
            used_at: Instant::now(),
        })
    }

    async fn pull(&mut self, batch: Batch, count: u64) -> Result<Batch> {
        let connection = &self.subscription.connection;
        let (pull, notify) = &*self.pull;
        let requested = count.min(self.batch_max);
        pull.replace_with(|previous| Pull {
            batch,
            requested,
            delivered: previous.delivered,
            is_intact: None,
        });

        let bytes_max =
            BATCH_BYTES.end() + BATCH_BYTES.end() / 2 + connection.info.max_payload as u64;
        let body = json!({ "batch": requested, "max_bytes": bytes_max, "no_wait": true });
        let body = body.to_string();
        connection.publish(&self.pull_subject, &self.inbox, b"", body.as_bytes());

        loop {
            let previous = pull.borrow().batch.messages;
            let waited = connection
                .await_response(Duration::from_secs(6), notify.notified())
                .await;
            let mut pull = pull.borrow_mut();
            match pull.is_intact {
                Some(true) => {
                    self.used_at = Instant::now();
                    return Ok(std::mem::take(&mut pull.batch));
                }
                Some(false) => return Err(Failure::transient("the old side: a delivery was lost")),
                None if pull.batch.messages > previous => {}
                None => waited.map_err(|failure| failure.context("the old side"))?,
            }
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        (self.subscription.connection).publish(&self.delete_subject, &self.inbox, b"", b"");
    }
}

impl Pull {
    /// Handles a delivery. Returns whether the pull has ended.
    #[inline]
    fn handle_delivery(&mut self, delivery: &Delivery<'_>) -> bool {
        // A status message has no reply subject. Whatever the status, gets can continue from here.
        self.is_intact = parse_ack(delivery.reply).map_or(Some(true), |(_, numbers)| {
            let stream_seq = numbers.stream_sequence;
            let consumer_seq = numbers.consumer_sequence;
            if consumer_seq != self.delivered.consumer_seq + 1 {
                return Some(false);
            } else if self.batch.add(stream_seq, numbers.time, delivery).is_none() {
                return Some(true);
            }
            self.delivered = Sequences {
                consumer_seq,
                stream_seq,
            };
            (self.batch.messages == self.requested).then_some(true)
        });
        self.is_intact.is_some()
    }
}
