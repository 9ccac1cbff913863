//! How a feed handles deliveries, heartbeats and flow control. A feed copies messages from one
//! origin, the upstream stream of a mirror or source. *Hot path.*
//!
//! Invariant: all three are handled in order. While the stream cannot accept a message, everything
//! else queues behind it, so the origin gets no flow control response and soon stops sending.

use super::feed::{Feed, FeedPhase, Stall};
use super::history::CopyMark;
use super::silence::STORE_RETRY_INTERVAL;
use super::{FlowResponse, Sourcing};
use crate::consumer::{DeliveryMetadata, parse_ack};
use crate::errors::{self, ApiError};
use crate::json::Time;
use crate::stream::admission::{Backlog, MessageOrigin, NotAccepted, PublishOutcome, random_below};
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::{copy_from_origin, header_value};
use crate::stream::intake::Intake;
use crate::stream::scan::LoopBudget;
use crate::stream::{OutboundMessage, Publication, Quota, SliceStatus};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::bytes::write_decimal;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::is_publishable;
use trunkline_log::{CLIENT_SEQUENCE_MAX, Sequence};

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
                DeliveryOutcome::RetryLater(Some(error)) => self.report_error(id, error),
                DeliveryOutcome::RetryLater(None) => {}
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
        let added_bytes = queue.bytes() - bytes_before;
        self.queued_bytes += added_bytes;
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
            let steps = cost::STORE_MESSAGE + message_bytes / cost::COPIED_BYTES_PER_STEP;
            intake.core.log.meter.count(steps);

            let quota = quota.after_growth(log_bytes_before, intake.core.log.bytes());
            let outcome = self.process_delivery(intake, id, &queued.publication(), &quota);
            let reading = self.feed(id).reading();
            if let DeliveryOutcome::RetryLater(error) = outcome {
                reading.queue.push_front(queued);
                if let Some(error) = error {
                    self.report_error(id, error);
                }
                self.backlogged.push_back(id);
                stuck_feeds += 1;
                continue;
            }

            reading.stuck_since = intake.core.time.now;
            stuck_feeds = 0;
            has_progressed = true;
            if reading.queue.is_empty() {
                reading.queue = Backlog::default();
                reading.stuck_since = MonoTime::NEVER;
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

        feed.record_copied(intake.core, position, &metadata);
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

        // This is a heartbeat.
        let header = |name| header_value(message.headers, name);
        let number = |name| str::from_utf8(header(name)?).ok()?.parse::<u64>().ok();
        let feed = self.feed(id);
        let reading = feed.reading();

        // A higher sequence means that deliveries were lost. A lower one means that a durable
        // consumer has rewound. Its origin may then have restarted empty, and the feed must not
        // acknowledge messages that it has not seen.
        if let Some(last_sent) = number("Nats-Last-Consumer")
            && (last_sent > reading.delivered
                || last_sent < reading.delivered && reading.is_durable)
        {
            return DeliveryOutcome::Broken;
        }
        if let Some(sequence) = number("Nats-Last-Stream") {
            feed.mark_scanned(sequence);
        }
        if let Some(request_subject) = header("Nats-Consumer-Stalled") {
            self.handle_stall(stream, id, request_subject);
            return DeliveryOutcome::Done;
        }

        feed.failures = 0;
        feed.silence_count = 0;
        feed.error = None;
        let reading = feed.reading();
        reading.stall = None;
        reading.has_progressed = true;
        if feed.lag < CAUGHT_UP_LAG && !feed.has_caught_up {
            feed.has_caught_up = true;
            self.update_direct_gets(stream);
        }
        DeliveryOutcome::Done
    }

    /// Handles a heartbeat that repeats the flow control request `subject`.
    fn handle_stall(&mut self, stream: &Core, id: FeedId, subject: &[u8]) {
        // A response that is still queued until the log is durable has not been lost.
        let mut queued = self.flow_responses.iter();
        if queued.any(|response| response.message.to == subject) {
            return;
        }

        let now = stream.time.now;
        let stall = &mut self.feed(id).reading().stall;
        stall.take_if(|stall| stall.subject != subject);
        let stall = stall.get_or_insert_with(|| Stall {
            subject: subject.to_vec(),
            since: now,
        });
        if now.since(stall.since) >= STALL_TIMEOUT {
            self.report_error(id, errors::SOURCE_FLOW_CONTROL_STALLED);
        }
        self.respond_to_flow_control(stream, id, subject);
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
        let message = OutboundMessage {
            to: subject.to_vec(),
            headers: format!(
                "NATS/1.0\r\nNats-Last-Consumer: {delivered}\r\nNats-Last-Stream: {position}\r\n\r\n"
            ),
            is_for_origin: true,
            ..OutboundMessage::default()
        };
        let waits_for = stream.log.end();
        self.flow_responses
            .push_back(FlowResponse { waits_for, message });
    }
}

impl Feed {
    /// Advances the feed from `position` to a delivery that it has stored.
    #[inline]
    fn record_copied(
        &mut self,
        stream: &mut Core,
        position: Sequence,
        metadata: &DeliveryMetadata,
    ) {
        // With a filter, a gap between deliveries usually consists of unwanted messages.
        let sequence = metadata.stream_sequence;
        if sequence > position + 1 && !self.is_filtered() {
            // A gap is only a loss if it appeared while the feed was following the origin. After a
            // restart, the only evidence for that is the timestamp of the message after the gap.
            let is_newer = Time::since_epoch(metadata.time) > stream.copying_since();
            let was_following =
                self.has_reached_end || (self.is_mirror || self.is_resumed) && is_newer;
            self.count_skipped(stream, position, sequence - 1, was_following);
        }

        let previous_time = self.last_copied.map_or(0, |mark| mark.time);
        let time = metadata.time.max(previous_time);
        self.last_copied = Some(CopyMark { sequence, time });
        self.position = sequence;
        self.mark_scanned(sequence);
        self.has_reached_end |= metadata.pending == 0;
        self.lag = metadata.pending;

        self.failures = 0;
        self.error = None;
        let reading = self.reading();
        reading.delivered = metadata.consumer_sequence;
        reading.has_progressed = true;
    }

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
        // The feed's transforms apply first, and then the stream's own.
        let original_subject = delivery.subject.as_bytes();
        let transformed = self.transforms.iter().find_map(|transform| {
            let steps = transform.cost(original_subject.len());
            intake.core.log.meter.count(steps);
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
        let write_source = (!self.is_mirror).then_some(write_source_header);
        copy_from_origin(delivery.headers, write_source, header_buffer);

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
        intake.accept_transformed(&message, quota, MessageOrigin::Mirror(metadata.time))?;
        Ok(())
    }
}
