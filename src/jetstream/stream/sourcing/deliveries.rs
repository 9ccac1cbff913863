//! How a feed handles deliveries, heartbeats and flow control. A feed copies messages from one
//! origin, the upstream stream of a mirror or source. *Hot path.*
//!
//! Invariant: all three are handled in order. While the stream cannot accept a message, everything
//! else queues behind it, so the origin gets no flow control response and soon stops sending.

use super::Sourcing;
use super::feed::{Feed, FeedPhase};
use super::history::CopyMark;
use super::silence::STORE_RETRY_INTERVAL;
use crate::consumer::{DeliveryMetadata, parse_ack};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::admission::{MessageOrigin, NotAccepted, PublishOutcome, random_below};
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::copy_from_origin;
use crate::stream::intake::Intake;
use crate::stream::scan::LoopBudget;
use crate::stream::{OutboundMessage, Publication, Quota, SliceStatus};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::bytes::write_decimal;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::is_publishable;
use trunkline_log::CLIENT_SEQUENCE_MAX;
use trunkline_protocols::protocol::headers;

/// The result of handling a message from the origin.
enum DeliveryOutcome {
    Done,
    /// The stream cannot accept the message now. Holds the rejection, unless the delay is only
    /// momentary.
    RetryLater(Option<ApiError>),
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
const CAUGHT_UP_LAG: u64 = 10;
/// If heartbeats repeat the same flow control request for this long, the responses are not
/// arriving. The number of heartbeats proves nothing, because a slow link delivers many at once.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// After this many attempts in which the next message was lost, an error is reported.
const LOSS_REPORT_THRESHOLD: u32 = 2;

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
        feed.last_contact_at = Some(now);
        if feed.phase != FeedPhase::Reading {
            self.keep_reading(intake.core, id);
            feed = self.feed(id);
        }
        if feed.reading().queue.is_empty() {
            match self.process_delivery(intake, id, message, quota) {
                DeliveryOutcome::Done => return,
                DeliveryOutcome::Broken => return self.retry_after_loss(intake.core, id),
                DeliveryOutcome::Outdated => return self.abandon_old_history(intake.core, id),
                DeliveryOutcome::RetryLater(error) => {
                    error.into_iter().for_each(|it| self.report_error(id, it))
                }
            }
            self.feed(id).reading().stuck_since = now;
            self.backlogged.push_back(id);
            self.set_timer(id, now.after(STORE_RETRY_INTERVAL));
        } else if message.reply.is_empty() {
            // Drop the heartbeat, as more will follow.
            return;
        }
        let queue = &mut self.feed(id).reading().queue;
        let bytes_before = queue.bytes();
        queue.push(message);
        self.queued_bytes += self.feed(id).reading().queue.bytes() - bytes_before;
        if self.queued_bytes > QUEUED_BYTES_MAX {
            self.retry(intake.core, id);
        }
    }

    /// Handles one slice of the queued deliveries, round-robin among the feeds.
    pub(super) fn run_queues(&mut self, intake: &mut Intake<'_>, quota: &Quota) -> SliceStatus {
        let mut budget = LoopBudget::new(&intake.core.log, QUEUED_PER_SLICE);
        let log_bytes_before = intake.core.log.bytes();
        let mut stuck_feeds = 0;
        let mut has_progressed = false;
        while stuck_feeds < self.backlogged.len()
            && budget.try_continue(&intake.core.log)
            && let Some(id) = self.backlogged.pop_front()
        {
            let queue = &mut self.feed(id).reading().queue;
            let bytes_before = queue.bytes();
            let queued = queue
                .pop()
                .expect("a backlogged feed has a queued delivery");
            let message_bytes = bytes_before - queue.bytes();
            intake
                .core
                .log
                .meter
                .count(cost::STORE_MESSAGE + message_bytes / cost::COPIED_BYTES_PER_STEP);
            let quota = quota.after_growth(log_bytes_before, intake.core.log.bytes());
            let outcome = self.process_delivery(intake, id, &queued.publication(), &quota);
            let reading = self.feed(id).reading();
            if let DeliveryOutcome::RetryLater(error) = outcome {
                reading.queue.push_front(queued);
                error.into_iter().for_each(|it| self.report_error(id, it));
                self.backlogged.push_back(id);
                stuck_feeds += 1;
                continue;
            }
            reading.stuck_since = intake.core.time.now;
            stuck_feeds = 0;
            has_progressed = true;
            if reading.queue.is_empty() {
                (reading.queue, reading.stuck_since) = (Default::default(), MonoTime::NEVER);
            } else {
                self.backlogged.push_back(id)
            }
            self.queued_bytes -= message_bytes;
            match outcome {
                DeliveryOutcome::Broken => self.retry_after_loss(intake.core, id),
                DeliveryOutcome::Outdated => self.abandon_old_history(intake.core, id),
                DeliveryOutcome::Done | DeliveryOutcome::RetryLater(_) => {}
            }
        }
        if has_progressed && stuck_feeds < self.backlogged.len() {
            SliceStatus::More
        } else {
            SliceStatus::Idle
        }
    }

    /// Retries after a lost delivery. A message that is lost every time blocks all others, so that
    /// must be reported to the operator.
    #[cold]
    fn retry_after_loss(&mut self, stream: &mut Core, id: FeedId) {
        let feed = self.feed(id);
        if feed.failures < LOSS_REPORT_THRESHOLD || feed.reading().has_progressed {
            return self.retry(stream, id);
        }
        let error = feed.setup_error(&format!(
            "the message after sequence {} does not arrive; with its headers, it may exceed the \
             max_payload of a leaf node link",
            feed.position_in(stream)
        ));
        self.fail(stream, id, error);
    }

    #[inline]
    fn process_delivery(
        &mut self,
        intake: &mut Intake<'_>,
        id: FeedId,
        message: &Publication<'_>,
        quota: &Quota,
    ) -> DeliveryOutcome {
        let Some((address, metadata)) = parse_ack(message.reply) else {
            return self.handle_status(intake.core, id, message);
        };
        let feed = self
            .feeds
            .get_mut(&id)
            .expect("a feed that receives a delivery exists");
        let position = feed.position_in(intake.core);
        if address.consumer != feed.reading().consumer.as_bytes() {
            return DeliveryOutcome::Done;
        }
        let consumer_seq = metadata.consumer_sequence;
        let sequence = metadata.stream_sequence;
        if sequence <= position && feed.is_new_history(intake.core, &metadata) {
            return if self.rewind(id, &metadata) {
                self.process_delivery(intake, id, message, quota)
            } else {
                DeliveryOutcome::Outdated
            };
        }
        let reading = feed.reading();
        // Skip a message that is already stored. It arrives again if the consumer has rewound after
        // a failover, or as a redelivery with a new consumer sequence.
        if sequence <= position && consumer_seq <= reading.delivered + 1 {
            reading.delivered = consumer_seq;
            feed.count_if_reused(intake.core, &metadata);
            return DeliveryOutcome::Done;
        }
        if consumer_seq != reading.delivered + 1 || sequence > CLIENT_SEQUENCE_MAX {
            return DeliveryOutcome::Broken;
        }
        if intake.is_overloaded(quota) || intake.must_queue() {
            return DeliveryOutcome::RetryLater(None);
        }
        let result = feed.store(intake, message, &metadata, quota, &mut self.header_buffer);
        intake.admission.counters.clear();
        match result {
            Ok(()) => {}
            Err(NotAccepted::NeedsRead) => return DeliveryOutcome::RetryLater(None),
            Err(NotAccepted::Rejected(error)) => return DeliveryOutcome::RetryLater(Some(error)),
        }
        // With a filter, a gap between deliveries usually consists of unwanted messages.
        if sequence > position + 1 && !feed.is_filtered() {
            // A gap is only a loss if it appeared while the feed was following the origin. After a
            // restart, the only evidence for that is the timestamp of the message after the gap.
            let is_newer = Time::since_epoch(metadata.time) > intake.core.copying_since();
            let was_following =
                feed.has_reached_end || (feed.is_mirror || feed.is_resumed) && is_newer;
            feed.count_skipped(intake.core, position, sequence - 1, was_following);
        }
        feed.has_reached_end |= metadata.pending == 0;
        feed.position = sequence;
        feed.mark_scanned(sequence);
        feed.lag = metadata.pending;
        let time = metadata
            .time
            .max(feed.last_copied.map_or(0, |mark| mark.time));
        feed.last_copied = Some(CopyMark { sequence, time });
        feed.failures = 0;
        feed.error = None;
        let reading = feed.reading();
        reading.delivered = consumer_seq;
        reading.has_progressed = true;
        self.positions.mark_changed(id, feed);
        if metadata.pending < CAUGHT_UP_LAG && !feed.has_caught_up {
            feed.has_caught_up = true;
            self.update_direct_gets(intake.core);
        }
        DeliveryOutcome::Done
    }

    fn handle_status(
        &mut self,
        stream: &Core,
        id: FeedId,
        message: &Publication<'_>,
    ) -> DeliveryOutcome {
        if !message.headers.starts_with(b"NATS/1.0 100") {
            return if message.headers.starts_with(b"NATS/1.0 4") {
                DeliveryOutcome::Broken
            } else {
                DeliveryOutcome::Done
            };
        }
        if !message.reply.is_empty() {
            self.respond_to_flow_control(stream, id, message.reply);
            return DeliveryOutcome::Done;
        }
        let header = |header_name: &[u8]| {
            let mut fields = headers::iter(message.headers);
            fields.find_map(|(name, value)| (name == header_name).then_some(value))
        };
        let number = |name: &[u8]| str::from_utf8(header(name)?).ok()?.parse::<u64>().ok();
        let last_sent = number(b"Nats-Last-Consumer");
        let feed = self.feed(id);
        let delivered = feed.reading().delivered;
        let is_durable = feed.reading().is_durable;
        // A higher sequence means that deliveries were lost. A lower one means that a durable
        // consumer has rewound. Its origin may then have restarted empty, and the feed must not
        // acknowledge messages that it has not seen.
        if last_sent.is_some_and(|last_sent: u64| {
            last_sent > delivered || last_sent < delivered && is_durable
        }) {
            return DeliveryOutcome::Broken;
        }
        if let Some(sequence) = number(b"Nats-Last-Stream") {
            feed.mark_scanned(sequence);
        }
        let Some(request_subject) = header(b"Nats-Consumer-Stalled") else {
            feed.failures = 0;
            feed.silence_count = 0;
            feed.error = None;
            let reading = feed.reading();
            reading.stalled = None;
            reading.has_progressed = true;
            if feed.lag < CAUGHT_UP_LAG && !std::mem::replace(&mut feed.has_caught_up, true) {
                self.update_direct_gets(stream);
            }
            return DeliveryOutcome::Done;
        };
        // The flow control response is still queued until the log is durable, so it has not been
        // lost.
        if self
            .flow_responses
            .iter()
            .any(|(_, response)| response.to == request_subject)
        {
            return DeliveryOutcome::Done;
        }
        let stalled = &mut self.feed(id).reading().stalled;
        let now = stream.time.now;
        stalled.take_if(|(stalled_subject, _)| stalled_subject != request_subject);
        let (_, since) = stalled.get_or_insert_with(|| (request_subject.to_vec(), now));
        if now.since(*since) >= STALL_TIMEOUT {
            self.report_error(id, errors::SOURCE_FLOW_CONTROL_STALLED);
        }
        self.respond_to_flow_control(stream, id, request_subject);
        DeliveryOutcome::Done
    }

    fn respond_to_flow_control(&mut self, stream: &Core, id: FeedId, subject: &[u8]) {
        // A client that can publish to the feed must not be able to redirect the response to
        // another subject.
        let is_flow_control =
            subject.starts_with(b"$JS.FC.") && !subject.starts_with(b"$JS.FC.API.");
        // At most four responses per feed are queued, on average.
        if !is_flow_control
            || !is_publishable(subject)
            || self.flow_responses.len() > 4 * self.feeds.len()
        {
            return;
        }
        let feed = self.feed(id);
        let position = feed.position_in(stream);
        let delivered = feed.reading().delivered;
        let response = OutboundMessage {
            to: subject.to_vec(),
            headers: format!(
                "NATS/1.0\r\nNats-Last-Consumer: {delivered}\r\nNats-Last-Stream: {position}\r\n\r\n"
            ),
            is_for_origin: true,
            ..OutboundMessage::default()
        };
        self.flow_responses.push_back((stream.log.end(), response));
    }
}

impl Feed {
    /// Stores a delivery. `header_buffer` is a scratch buffer.
    #[inline]
    fn store(
        &self,
        intake: &mut Intake<'_>,
        delivery: &Publication<'_>,
        metadata: &DeliveryMetadata,
        quota: &Quota,
        header_buffer: &mut Vec<u8>,
    ) -> Result<(), NotAccepted> {
        let original_subject = delivery.subject.as_bytes();
        let transformed = self.transforms.iter().find_map(|transform| {
            intake
                .core
                .log
                .meter
                .count(transform.cost(original_subject.len()));
            transform.apply(original_subject, &mut random_below(&mut intake.core.random))
        });
        let message = delivery.with_subject(transformed.as_deref());
        let stored_subject = intake.transformed_subject(message.subject);
        let message = message.with_subject(stored_subject.as_deref());
        let write_source_header = |out: &mut Vec<u8>| {
            out.extend_from_slice(self.label.as_bytes());
            out.push(b' ');
            write_decimal(metadata.stream_sequence, out);
            let words = [
                self.selection.as_bytes(),
                original_subject,
                self.identity.as_bytes(),
            ];
            for word in words.into_iter().filter(|word| !word.is_empty()) {
                out.push(b' ');
                out.extend_from_slice(word);
            }
        };
        copy_from_origin(
            delivery.headers,
            (!self.is_mirror).then_some(write_source_header),
            header_buffer,
        );
        if intake.core.config.allow_msg_counter {
            let counters = &mut intake.admission.counters;
            let log = &mut intake.core.log;
            counters.rewrite_sourced_headers(
                log,
                &message,
                &self.label,
                original_subject,
                header_buffer,
            )?;
        }
        let message = Publication {
            reply: b"",
            headers: header_buffer,
            ..message
        };
        if !self.is_mirror {
            let accepted = intake.accept_transformed(&message, quota, MessageOrigin::Source)?;
            if matches!(accepted, PublishOutcome::Duplicate(_)) {
                intake.count_duplicate(&message);
            }
            return Ok(());
        }
        if metadata.stream_sequence > intake.core.log.next_sequence() {
            intake.core.skip_in_mirror(metadata.stream_sequence);
        }
        // A mirror keeps each message's original timestamp.
        let wall = std::mem::replace(
            &mut intake.core.time.wall,
            metadata.time.min(i64::MAX as u64),
        );
        let result = intake.accept_transformed(&message, quota, MessageOrigin::Mirror);
        intake.core.time.wall = wall;
        result.map(drop)
    }
}
