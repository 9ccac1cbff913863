//! Dead letters: when a message reaches `max_deliver` or is terminated, a copy of it is forwarded
//! to another stream. *Off the hot path.*
//!
//! The target stream deduplicates a resent dead letter only within its `duplicate_window`.
//!
//! Enabling dead letters does not affect messages that the consumer has already given up on. If
//! they are disabled, messages whose dead letters are still pending are treated as on any other
//! consumer: the terminated ones are complete, and leave their work queue.
//!
//! The added headers can make a dead letter exceed `max_payload`, and a leaf node link may then
//! reject it until the limit is raised on both ends, or the original is deleted. One with more than
//! 64 KiB of headers stays pending until the original is deleted, which also breaks loops between
//! consumers.
//!
//! Invariants
//! - Such a message stays pending until a stream has acknowledged its dead letter. The log
//!   therefore needs no record of dead letters: after a crash, the message reaches its limit or is
//!   terminated again.
//! - The message is no longer delivered to clients, and a `+TERM` is confirmed only once its dead
//!   letter is stored.
//! - A dead letter that is sent twice has the same ID, so the target stream deduplicates it.

mod queue;

pub use queue::DeadLetterFailure;
pub(super) use queue::{Cause, DeadLetters};

use super::config::dead_letter_subject;
use super::pending::{Timer, nanos};
use super::progress::{Disposition, WorkerState};
use super::{Action, Consumer, Event, Output, RunState, push_output};
use queue::REDELIVERY_DELAY;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Lookup, Sequence, Stored};
use trunkline_protocols::events::rfc3339;
use trunkline_protocols::protocol::headers;

/// A message to publish on the dead-letter subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub sequence: Sequence,
    pub subject: Box<[u8]>,
    /// Filled in by the consumer's stream.
    pub reply: String,
    pub headers: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Consumer {
    /// Returns why dead letters are not being stored, if they are failing.
    pub fn dead_letter_failure(&self) -> Option<&DeadLetterFailure> {
        self.dead_letters.as_ref()?.failure()
    }

    /// Whether any dead letter is not stored yet.
    pub fn has_dead_letters(&self) -> bool {
        let queue = self.dead_letters.as_ref();
        queue.is_some_and(|queue| !queue.is_empty())
    }

    /// Whether a message is waiting for its dead letter to be stored.
    #[inline]
    pub(super) fn is_dead_letter(&self, sequence: Sequence) -> bool {
        let queue = self.dead_letters.as_ref();
        queue.is_some_and(|queue| queue.cause_of(sequence).is_some())
    }

    /// Turns a pending message into a dead letter, or renews its redelivery delay if it already is
    /// one. Returns `false` if the consumer has no dead-letter subject, or the message is not
    /// pending.
    pub(super) fn make_dead_letter(
        &mut self,
        sequence: Sequence,
        cause: Cause,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let was_dead_letter = self.is_dead_letter(sequence);
        if !was_dead_letter && dead_letter_subject(&self.config).is_none() {
            return false;
        }
        let Some(entry) = self.progress.pending().get(sequence) else {
            return false;
        };

        let is_overdue =
            was_dead_letter && matches!(entry.timer, Timer::Until(until) if until <= nanos(now));
        let queue = self.dead_letters.get_or_insert_default();
        let delay = if is_overdue {
            queue.renewed_delay()
        } else {
            REDELIVERY_DELAY
        };

        let reached_max_deliver = matches!(cause, Cause::MaxDeliver);
        if queue.add(sequence, cause) && reached_max_deliver {
            let deliveries = entry.deliveries.into();
            let event = Event::MaxDeliveries {
                sequence,
                deliveries,
            };
            push_output(outputs, Action::Event(event));
        }

        // The message stays pending, and the delay keeps it from being redelivered.
        self.progress.delay(sequence, now.after(delay), now);
        true
    }

    /// Sends the dead letters that are due, until the current slice (bounded unit of work) ends.
    #[cold]
    pub(super) fn send_dead_letters(
        &mut self,
        now: MonoTime,
        log: &mut Log,
        outputs: &mut Vec<Output>,
    ) -> RunState {
        let Some(mut queue) = self.dead_letters.take() else {
            return RunState::Idle;
        };
        queue.requeue_overdue(now);

        let slice_end = log.slice_end();
        let mut state = RunState::Idle;
        while let Some(sequence) = queue.next_unsent() {
            if log.meter.has_reached(slice_end) {
                state = RunState::MoreWork;
                break;
            }
            log.meter.count(cost::STORE_MESSAGE);

            match self.build_dead_letter(sequence, &queue, log) {
                Err(reading) => {
                    state = reading;
                    break;
                }
                Ok(Some(letter)) => {
                    let bytes = letter.headers.len() + letter.payload.len();
                    log.meter.count(bytes / cost::COPIED_BYTES_PER_STEP);
                    queue.record_sent(bytes, now);
                    push_output(outputs, Action::DeadLetter(Box::new(letter)));
                }
                // No dead letter is needed any more, so the message is terminated or given up in
                // the usual way.
                Ok(None) => match queue.drop_next() {
                    Some(Cause::Terminated { reply, .. }) => {
                        let disposition = Disposition::Terminated;
                        self.settle_dead_letter(sequence, disposition, &reply, now, outputs);
                    }
                    Some(Cause::MaxDeliver) => {
                        self.give_up_without_dead_letter(sequence, now);
                    }
                    None => {}
                },
            }
        }

        if !queue.is_empty() {
            self.dead_letters = Some(queue);
        }
        state
    }

    /// Handles a response that says the target stream was too busy for a dead letter.
    pub fn defer_dead_letter(&mut self, sequence: Sequence, now: MonoTime) {
        if let Some(queue) = &mut self.dead_letters {
            queue.defer(sequence, now);
        }
    }

    /// Handles the target stream's response to a dead letter. `rejection` is the reason if it was
    /// rejected.
    pub fn handle_dead_letter_response(
        &mut self,
        sequence: Sequence,
        rejection: Option<String>,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        let Some(queue) = &mut self.dead_letters else {
            return;
        };
        if let Some(reason) = rejection {
            return queue.record_rejection(reason);
        }

        match queue.record_stored(sequence) {
            Some(Cause::Terminated { reply, .. }) => {
                self.settle_dead_letter(sequence, Disposition::Terminated, &reply, now, outputs)
            }
            Some(Cause::MaxDeliver) => {
                self.settle_dead_letter(sequence, Disposition::GivenUp, b"", now, outputs)
            }
            None => {}
        }
    }

    /// Settles a dead-lettered message, and confirms the ack that terminated it.
    fn settle_dead_letter(
        &mut self,
        sequence: Sequence,
        disposition: Disposition,
        reply: &[u8],
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        let settled = self
            .progress
            .settle(sequence, disposition, WorkerState::Done, now);
        if settled.is_some() {
            self.release(sequence, sequence, outputs);
        }
        self.progress.confirm_when_durable(reply, now);
    }

    /// Builds the dead letter for a message. Returns `None` if the message is settled or removed,
    /// or if dead letters were disabled. Returns `Err` while the message is being read from disk.
    fn build_dead_letter(
        &self,
        sequence: Sequence,
        queue: &DeadLetters,
        log: &mut Log,
    ) -> Result<Option<DeadLetter>, RunState> {
        let Some(cause) = queue.cause_of(sequence) else {
            return Ok(None);
        };
        let Some(entry) = self.progress.pending().get(sequence) else {
            return Ok(None);
        };
        let Some(subject) = dead_letter_subject(&self.config) else {
            return Ok(None);
        };

        match log.get(sequence) {
            Lookup::Ready(message) => Ok(Some(DeadLetter {
                sequence,
                subject: subject.as_bytes().into(),
                reply: String::new(),
                headers: self.dead_letter_headers(&message, sequence, entry.deliveries, cause),
                payload: message.payload().to_vec(),
            })),
            Lookup::Reading => Err(RunState::Reading),
            Lookup::NotFound | Lookup::Damaged => Ok(None),
        }
    }

    fn dead_letter_headers(
        &self,
        message: &Stored<'_>,
        sequence: Sequence,
        deliveries: u32,
        cause: &Cause,
    ) -> Vec<u8> {
        let stream = &self.stream;
        let consumer = &self.name;
        let id = format!("{stream}.{consumer}.{sequence}.{}", message.time);
        let time = rfc3339(Duration::from_nanos(message.time));
        let (reason, detail) = match cause {
            Cause::MaxDeliver => ("max_deliver", &[][..]),
            Cause::Terminated { reason, .. } => ("terminated", &reason[..]),
        };

        let mut block = b"NATS/1.0\r\n".to_vec();
        let mut add_header = |prefix: &str, name: &[u8], value: &[u8]| {
            block.extend([prefix.as_bytes(), name, b": ", value, b"\r\n"].concat());
        };
        add_header("", b"Nats-Msg-Id", id.as_bytes());
        for (name, value) in [
            ("Stream", stream.as_bytes()),
            ("Consumer", consumer.as_bytes()),
            ("Subject", message.subject),
            ("Sequence", sequence.to_string().as_bytes()),
            ("Time", time.as_bytes()),
            ("Deliveries", deliveries.to_string().as_bytes()),
            ("Reason", reason.as_bytes()),
            ("Detail", detail),
        ] {
            if !value.is_empty() {
                add_header("Nats-Dead-Letter-", name.as_bytes(), value);
            }
        }

        // Rename `Nats-` headers, so that the target stream does not obey directives meant for this
        // one.
        for (name, value) in headers::iter(message.headers()) {
            let is_directive = name
                .get(..5)
                .is_some_and(|start| start.eq_ignore_ascii_case(b"Nats-"));
            add_header(if is_directive { "Original-" } else { "" }, name, value);
        }

        block.extend(b"\r\n");
        block
    }
}
