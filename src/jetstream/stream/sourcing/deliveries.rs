//! How a feed handles deliveries, heartbeats and flow control. A feed copies messages from one
//! origin, the upstream stream of a mirror or source. *Hot path.*
//!
//! Invariant: all three are handled in order. While the stream cannot accept a message, everything
//! else queues behind it, so the origin gets no flow control response and soon stops sending.

use super::Sourcing;
use super::feed::{Feed, Phase};
use super::history::Mark;
use super::silence::TRY_EVERY;
use crate::consumer::{DeliveryNumbers, read_ack};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::admission::{Accepted, Declined, Origin, below};
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::copy_for_origin;
use crate::stream::intake::Intake;
use crate::stream::scan::Slice;
use crate::stream::{OutboundMessage, Publication, Quota, Rest};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::bytes::write_decimal;
use trunkline_base::clock::Now;
use trunkline_base::subject::is_publishable;
use trunkline_log::CHOSEN_SEQUENCE_MAX;
use trunkline_protocols::protocol::headers;

/// The result of handling a message from the origin.
enum Outcome {
    Done,
    /// The stream cannot accept the message now. Holds the rejection, unless the delay is only
    /// momentary.
    Later(Option<ApiError>),
    /// Deliveries were lost, or the consumer has ended.
    Broken,
    /// The origin has restarted empty and reuses its sequences, so this consumer cannot be used.
    Outdated,
}

/// Maximum size of the queued deliveries of all feeds of a stream. One flow control window is half
/// of this.
const QUEUED_BYTES_MAX: usize = 64 << 20;
const QUEUED_PER_SLICE: usize = 256;
/// A mirror has caught up once fewer messages than this remain.
const CAUGHT_UP_BELOW: u64 = 10;
/// If heartbeats repeat the same flow control request for this long, the responses are not
/// arriving. The number of heartbeats proves nothing, because a slow link delivers many at once.
const STALLED_AFTER: Duration = Duration::from_millis(1500);
/// After this many attempts in which the next message was lost, an error is reported.
const LOSSES_SHOWN: u32 = 2;

impl Sourcing {
    pub(super) fn handle_delivery(
        &mut self,
        intake: &mut Intake<'_>,
        id: FeedId,
        message: &Publication<'_>,
        quota: &Quota,
    ) {
        if message.reply.is_empty() && self.handle_notice(intake.core, id, message.headers) {
            return;
        }
        let mut feed = self.feed(id);
        let now = intake.core.time.now;
        if feed.reading.is_none() {
            return;
        }
        feed.heard_at = Some(now);
        if feed.phase != Phase::Reading {
            self.keep_reading(intake.core, id);
            feed = self.feed(id);
        }
        if feed.reading().queue.is_empty() {
            match self.handle(intake, id, message, quota) {
                Outcome::Done => return,
                Outcome::Broken => return self.retry_after_loss(intake.core, id),
                Outcome::Outdated => return self.leave_old_history(intake.core, id),
                Outcome::Later(error) => error.into_iter().for_each(|it| self.report_error(id, it)),
            }
            self.feed(id).reading().stuck_since = now;
            self.behind.push_back(id);
            self.wake_at(id, now.after(TRY_EVERY));
        } else if message.reply.is_empty() {
            // Drop the heartbeat, as more will follow.
            return;
        }
        let queue = &mut self.feed(id).reading().queue;
        let before = queue.bytes();
        queue.push(message);
        self.queued_bytes += self.feed(id).reading().queue.bytes() - before;
        if self.queued_bytes > QUEUED_BYTES_MAX {
            self.retry(intake.core, id);
        }
    }

    /// Handles one slice of the queued deliveries, round-robin among the feeds.
    pub(super) fn run_queues(&mut self, intake: &mut Intake<'_>, quota: &Quota) -> Rest {
        let mut slice = Slice::new(&intake.core.log, QUEUED_PER_SLICE);
        let bytes = intake.core.log.bytes();
        let mut stuck = 0;
        let mut has_taken = false;
        while stuck < self.behind.len()
            && slice.goes_on(&intake.core.log)
            && let Some(id) = self.behind.pop_front()
        {
            let queue = &mut self.feed(id).reading().queue;
            let before = queue.bytes();
            let queued = queue.pop().expect("a backlogged feed has a queued delivery");
            let own = before - queue.bytes();
            intake
                .core
                .log
                .meter
                .count(price::STORED + own / price::COPIED);
            let quota = quota.after(bytes, intake.core.log.bytes());
            let outcome = self.handle(intake, id, &queued.publication(), &quota);
            let reading = self.feed(id).reading();
            if let Outcome::Later(error) = outcome {
                reading.queue.put_back(queued);
                error.into_iter().for_each(|it| self.report_error(id, it));
                self.behind.push_back(id);
                stuck += 1;
                continue;
            }
            reading.stuck_since = intake.core.time.now;
            stuck = 0;
            has_taken = true;
            if reading.queue.is_empty() {
                (reading.queue, reading.stuck_since) = (Default::default(), Now::NEVER);
            } else {
                self.behind.push_back(id)
            }
            self.queued_bytes -= own;
            match outcome {
                Outcome::Broken => self.retry_after_loss(intake.core, id),
                Outcome::Outdated => self.leave_old_history(intake.core, id),
                Outcome::Done | Outcome::Later(_) => {}
            }
        }
        if has_taken && stuck < self.behind.len() {
            Rest::More
        } else {
            Rest::Idle
        }
    }

    /// Retries after a lost delivery. A message that is lost every time blocks all others, so that
    /// must be reported to the operator.
    #[cold]
    fn retry_after_loss(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        if feed.failures < LOSSES_SHOWN || feed.reading().has_progressed {
            return self.retry(stream, id);
        }
        let error = feed.failure(&format!(
            "the message after sequence {} does not arrive; with its headers, it may exceed the \
             max_payload of a leaf node link",
            feed.position_in(stream)
        ));
        self.fail(stream, id, error);
    }

    #[inline]
    fn handle(
        &mut self,
        intake: &mut Intake<'_>,
        id: FeedId,
        message: &Publication<'_>,
        quota: &Quota,
    ) -> Outcome {
        let Some((address, numbers)) = read_ack(message.reply) else {
            return self.handle_status(intake.core, id, message);
        };
        let feed = self.feeds.get_mut(&id).expect("a feed that receives a delivery exists");
        let position = feed.position_in(intake.core);
        if address.consumer != feed.reading().consumer.as_bytes() {
            return Outcome::Done;
        }
        let own = numbers.consumer_sequence;
        let sequence = numbers.stream_sequence;
        if sequence <= position && feed.meets_new_history(intake.core, &numbers) {
            return if self.go_back(id, &numbers) {
                self.handle(intake, id, message, quota)
            } else {
                Outcome::Outdated
            };
        }
        let reading = feed.reading();
        // Skip a message that is already stored. It arrives again if the consumer has rewound after
        // a failover, or as a redelivery with a new consumer sequence.
        if sequence <= position && own <= reading.delivered + 1 {
            reading.delivered = own;
            return Outcome::Done;
        }
        if own != reading.delivered + 1 || sequence > CHOSEN_SEQUENCE_MAX {
            return Outcome::Broken;
        }
        if intake.is_overloaded(quota) || intake.has_queue() {
            return Outcome::Later(None);
        }
        let result = feed.store(intake, message, &numbers, quota, &mut self.headers);
        intake.admission.counters.forget_values();
        match result {
            Ok(()) => {}
            Err(Declined::Unread) => return Outcome::Later(None),
            Err(Declined::Refused(error)) => return Outcome::Later(Some(error)),
        }
        if sequence > position + 1 {
            // A gap is only a loss if it appeared while the feed was following the origin. After a
            // restart, the only evidence for that is the timestamp of the message after the gap.
            let is_younger = Time::since_epoch(numbers.time) > intake.core.copying_since();
            let was_following =
                feed.has_reached_end || (feed.is_mirror || feed.is_resumed) && is_younger;
            feed.count_skipped(intake.core, position, sequence - 1, was_following);
        }
        feed.has_reached_end |= numbers.pending == 0;
        feed.position = sequence;
        feed.lag = numbers.pending;
        let time = numbers.time.max(feed.mark.map_or(0, |mark| mark.time));
        feed.mark = Some(Mark { sequence, time });
        feed.failures = 0;
        feed.error = None;
        let reading = feed.reading();
        reading.delivered = own;
        reading.has_progressed = true;
        self.positions.change(id, feed);
        if numbers.pending < CAUGHT_UP_BELOW && !feed.has_caught_up {
            feed.has_caught_up = true;
            self.review_direct_gets(intake.core);
        }
        Outcome::Done
    }

    fn handle_status(&mut self, stream: &Core, id: FeedId, message: &Publication<'_>) -> Outcome {
        if !message.headers.starts_with(b"NATS/1.0 100") {
            return if message.headers.starts_with(b"NATS/1.0 4") {
                Outcome::Broken
            } else {
                Outcome::Done
            };
        }
        if !message.reply.is_empty() {
            self.answer_flow_control(stream, id, message.reply);
            return Outcome::Done;
        }
        let header = |wanted: &[u8]| {
            let mut all = headers::iter(message.headers);
            all.find_map(|(name, value)| (name == wanted).then_some(value))
        };
        let sent =
            header(b"Nats-Last-Consumer").and_then(|it| std::str::from_utf8(it).ok()?.parse().ok());
        let feed = self.feed(id);
        let delivered = feed.reading().delivered;
        let is_durable = feed.reading().is_durable;
        // A higher sequence means that deliveries were lost. A lower one means that a durable
        // consumer has rewound. Its origin may then have restarted empty, and the feed must not
        // acknowledge messages that it has not seen.
        if sent.is_some_and(|sent: u64| sent > delivered || sent < delivered && is_durable) {
            return Outcome::Broken;
        }
        let Some(question) = header(b"Nats-Consumer-Stalled") else {
            feed.failures = 0;
            feed.silences = 0;
            feed.error = None;
            let reading = feed.reading();
            reading.stalled = None;
            reading.has_progressed = true;
            if feed.lag < CAUGHT_UP_BELOW && !std::mem::replace(&mut feed.has_caught_up, true) {
                self.review_direct_gets(stream);
            }
            return Outcome::Done;
        };
        // The flow control response is still queued until the log is durable, so it has not been
        // lost.
        if self.acks.iter().any(|(_, ask)| ask.to == question) {
            return Outcome::Done;
        }
        let stalled = &mut self.feed(id).reading().stalled;
        let now = stream.time.now;
        stalled.take_if(|(known, _)| known != question);
        let (_, since) = stalled.get_or_insert_with(|| (question.to_vec(), now));
        if now.since(*since) >= STALLED_AFTER {
            self.report_error(id, errors::SOURCE_FLOW_CONTROL_STALLED);
        }
        self.answer_flow_control(stream, id, question);
        Outcome::Done
    }

    fn answer_flow_control(&mut self, stream: &Core, id: FeedId, to: &[u8]) {
        // A client that can publish to the feed must not be able to redirect the response to
        // another subject.
        let is_question = to.starts_with(b"$JS.FC.") && !to.starts_with(b"$JS.FC.API.");
        // At most four responses per feed are queued, on average.
        if !is_question || !is_publishable(to) || self.acks.len() > 4 * self.feeds.len() {
            return;
        }
        let feed = self.feed(id);
        let position = feed.position_in(stream);
        let delivered = feed.reading().delivered;
        let ask = OutboundMessage {
            to: to.to_vec(),
            headers: format!(
                "NATS/1.0\r\nNats-Last-Consumer: {delivered}\r\nNats-Last-Stream: {position}\r\n\r\n"
            ),
            is_for_origin: true,
            ..OutboundMessage::default()
        };
        self.acks.push_back((stream.log.end(), ask));
    }
}

impl Feed {
    /// Stores a delivery. `header_buffer` is a scratch buffer.
    #[inline]
    fn store(
        &self,
        intake: &mut Intake<'_>,
        delivery: &Publication<'_>,
        numbers: &DeliveryNumbers,
        quota: &Quota,
        block: &mut Vec<u8>,
    ) -> Result<(), Declined> {
        let original = delivery.subject.as_bytes();
        let own = self.transforms.iter().find_map(|transform| {
            intake.core.log.meter.count(transform.price(original.len()));
            transform.apply(original, &mut below(&mut intake.core.random))
        });
        let message = delivery.stored_as(own.as_deref());
        let stored = intake.transformed(message.subject);
        let message = message.stored_as(stored.as_deref());
        let source = |out: &mut Vec<u8>| {
            out.extend_from_slice(self.label.as_bytes());
            out.push(b' ');
            write_decimal(numbers.stream_sequence, out);
            let words = [
                self.selection.as_bytes(),
                original,
                self.identity.as_bytes(),
            ];
            for word in words.into_iter().filter(|word| !word.is_empty()) {
                out.push(b' ');
                out.extend_from_slice(word);
            }
        };
        copy_for_origin(delivery.headers, (!self.is_mirror).then_some(source), block);
        if intake.core.config.allow_msg_counter {
            let counters = &mut intake.admission.counters;
            let log = &mut intake.core.log;
            counters.add_source(log, &message, &self.label, original, block)?;
        }
        let message = Publication {
            reply: b"",
            headers: block,
            ..message
        };
        if !self.is_mirror {
            let accepted = intake.accept_transformed(&message, quota, Origin::Source)?;
            if matches!(accepted, Accepted::Duplicate(_)) {
                intake.count_duplicate(&message);
            }
            return Ok(());
        }
        if numbers.stream_sequence > intake.core.log.next_sequence() {
            intake.core.skip_in_mirror(numbers.stream_sequence);
        }
        // A mirror keeps each message's original timestamp.
        let wall = std::mem::replace(
            &mut intake.core.time.wall,
            numbers.time.min(i64::MAX as u64),
        );
        let result = intake.accept_transformed(&message, quota, Origin::Mirror);
        intake.core.time.wall = wall;
        result.map(drop)
    }
}
