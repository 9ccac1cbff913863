//! Dead letters: when a message reaches `max_deliver` or is terminated, a copy of it is forwarded
//! to another stream. *Off the hot path.*
//!
//! Invariants
//! - Such a message stays pending until a stream has acknowledged its dead letter. The log
//!   therefore needs no record of dead letters: after a crash, the message reaches its limit or is
//!   terminated again.
//! - The message is no longer delivered to clients, and a `+TERM` is confirmed only once its dead
//!   letter is stored.
//! - A dead letter that is sent twice has the same ID, so the target stream deduplicates it.

mod queue;

pub use queue::LetterFailure;
pub(super) use queue::{Cause, DeadLetters};

use super::config::dead_letter_subject;
use super::pending::{Wait, nanos};
use super::progress::Worker;
use super::{Action, Consumer, Event, Output, Rest, push_output};
use crate::consumer::progress::Ending;
use queue::HOLD;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Lookup, Sequence, Stored};
use trunkline_protocols::events::rfc3339;
use trunkline_protocols::protocol::headers;

/// A message to publish on the dead-letter subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub sequence: Sequence,
    pub to: Box<[u8]>,
    /// Filled in by the consumer's stream.
    pub reply: String,
    pub headers: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Consumer {
    /// Returns why dead letters are not being stored, if they are failing.
    pub fn dead_letter_failure(&self) -> Option<&LetterFailure> {
        self.dead_letters.as_ref()?.refusal()
    }

    /// Whether any dead letter is not stored yet.
    pub fn has_dead_letters(&self) -> bool {
        let letters = self.dead_letters.as_ref();
        letters.is_some_and(|letters| !letters.is_empty())
    }

    /// Whether a message is waiting for its dead letter to be stored.
    #[inline]
    pub(super) fn is_dead(&self, sequence: Sequence) -> bool {
        let letters = self.dead_letters.as_ref();
        letters.is_some_and(|letters| letters.cause_of(sequence).is_some())
    }

    /// Turns a pending message into a dead letter, or renews its redelivery delay if it already is
    /// one. Returns `false` if the consumer has no dead-letter subject, or the message is not
    /// pending.
    pub(super) fn make_dead_letter(
        &mut self,
        sequence: Sequence,
        cause: Cause,
        now: Now,
        outputs: &mut Vec<Output>,
    ) -> bool {
        let has_letters = dead_letter_subject(&self.config).is_some() || self.is_dead(sequence);
        let Some(entry) = self
            .progress
            .pending()
            .get(sequence)
            .filter(|_| has_letters)
        else {
            return false;
        };
        let is_overdue = self.is_dead(sequence)
            && matches!(entry.wait, Wait::Until(until) if until <= nanos(now));
        let letters = self.dead_letters.get_or_insert_default();
        let hold = if is_overdue {
            letters.renewed_hold()
        } else {
            HOLD
        };
        let is_given_up = matches!(cause, Cause::MaxDeliver);
        if letters.add(sequence, cause) && is_given_up {
            let deliveries = entry.deliveries.into();
            let event = Event::MaxDeliveries {
                sequence,
                deliveries,
            };
            push_output(outputs, Action::Event(event));
        }
        self.progress.delay(sequence, now.after(hold), now);
        true
    }

    /// Sends the dead letters that are due, until the current slice (bounded unit of work) ends.
    #[cold]
    pub(super) fn send_dead_letters(
        &mut self,
        now: Now,
        log: &mut Log,
        outputs: &mut Vec<Output>,
    ) -> Rest {
        let Some(mut letters) = self.dead_letters.take() else {
            return Rest::Idle;
        };
        letters.requeue_overdue(now);
        let slice = log.slice();
        let mut rest = Rest::Idle;
        while let Some(sequence) = letters.next_unsent() {
            if log.meter.has_reached(slice) {
                rest = Rest::More;
                break;
            }
            log.meter.count(price::STORED);
            match self.dead_letter(sequence, &letters, log) {
                Err(reading) => {
                    rest = reading;
                    break;
                }
                Ok(Some(letter)) => {
                    let bytes = letter.headers.len() + letter.payload.len();
                    log.meter.count(bytes / price::COPIED);
                    letters.note_sent(bytes, now);
                    push_output(outputs, Action::DeadLetter(Box::new(letter)));
                }
                // No dead letter is needed any more, so the message is terminated or given up in
                // the usual way.
                Ok(None) => match letters.drop_next() {
                    Some(Cause::Terminated(_, reply)) => {
                        self.settle_dead_letter(sequence, Ending::Terminated, &reply, now, outputs)
                    }
                    Some(Cause::MaxDeliver) => {
                        self.give_up_without_dead_letter(sequence, now);
                    }
                    None => {}
                },
            }
        }
        self.dead_letters = Some(letters).filter(|letters| !letters.is_empty());
        rest
    }

    /// Handles a response that says the target stream was too busy for a dead letter.
    pub fn defer_dead_letter(&mut self, sequence: Sequence, now: Now) {
        if let Some(letters) = &mut self.dead_letters {
            letters.defer(sequence, now);
        }
    }

    /// Handles the target stream's response to a dead letter. `refusal` is the reason if it was
    /// rejected.
    pub fn dead_letter_answered(
        &mut self,
        sequence: Sequence,
        refusal: Option<String>,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let Some(letters) = &mut self.dead_letters else {
            return;
        };
        if let Some(reason) = refusal {
            return letters.note_refusal(reason);
        }
        match letters.note_stored(sequence) {
            Some(Cause::Terminated(_, reply)) => {
                self.settle_dead_letter(sequence, Ending::Terminated, &reply, now, outputs)
            }
            Some(Cause::MaxDeliver) => {
                self.settle_dead_letter(sequence, Ending::GivenUp, b"", now, outputs)
            }
            None => {}
        }
    }

    /// Settles a dead-lettered message, and confirms the ack that terminated it.
    fn settle_dead_letter(
        &mut self,
        sequence: Sequence,
        ending: Ending,
        reply: &[u8],
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        let settled = self.progress.settle(sequence, ending, Worker::IsDone, now);
        if settled.is_some() {
            self.release(sequence, sequence, outputs);
        }
        self.progress.confirm_when_durable(reply, now);
    }

    /// Builds the dead letter for a message. Returns `None` if the message is settled or removed,
    /// or if dead letters were disabled. Returns `Err` while the message is being read from disk.
    fn dead_letter(
        &self,
        sequence: Sequence,
        letters: &DeadLetters,
        log: &mut Log,
    ) -> Result<Option<DeadLetter>, Rest> {
        let known = (
            letters.cause_of(sequence),
            self.progress.pending().get(sequence),
            dead_letter_subject(&self.config),
        );
        let (Some(cause), Some(entry), Some(to)) = known else {
            return Ok(None);
        };
        match log.get(sequence) {
            Lookup::Ready(message) => Ok(Some(DeadLetter {
                sequence,
                to: to.as_bytes().into(),
                reply: String::new(),
                headers: self.letter_headers(&message, sequence, entry.deliveries, cause),
                payload: message.payload().to_vec(),
            })),
            Lookup::Reading => Err(Rest::Reading),
            Lookup::Gone | Lookup::Damaged => Ok(None),
        }
    }

    fn letter_headers(
        &self,
        message: &Stored<'_>,
        sequence: Sequence,
        deliveries: u32,
        cause: &Cause,
    ) -> Vec<u8> {
        let stream = &self.stream;
        let consumer = &self.name;
        let id = format!("{stream}.{consumer}.{sequence}.{}", message.time);
        let (reason, detail) = match cause {
            Cause::MaxDeliver => ("max_deliver", &[][..]),
            Cause::Terminated(reason, _) => ("terminated", &reason[..]),
        };
        let mut block = b"NATS/1.0\r\n".to_vec();
        let mut add = |prefix: &str, name: &[u8], value: &[u8]| {
            block.extend([prefix.as_bytes(), name, b": ", value, b"\r\n"].concat());
        };
        add("", b"Nats-Msg-Id", id.as_bytes());
        for (name, value) in [
            ("Stream", stream.as_bytes()),
            ("Consumer", consumer.as_bytes()),
            ("Subject", message.subject),
            ("Sequence", sequence.to_string().as_bytes()),
            (
                "Time",
                rfc3339(Duration::from_nanos(message.time)).as_bytes(),
            ),
            ("Deliveries", deliveries.to_string().as_bytes()),
            ("Reason", reason.as_bytes()),
            ("Detail", detail),
        ] {
            if !value.is_empty() {
                add("Nats-Dead-Letter-", name.as_bytes(), value);
            }
        }
        // Rename `Nats-` headers, so that the target stream does not obey directives meant for this
        // one.
        for (name, value) in headers::iter(message.headers()) {
            let is_order = name
                .get(..5)
                .is_some_and(|start| start.eq_ignore_ascii_case(b"Nats-"));
            add(if is_order { "Original-" } else { "" }, name, value);
        }
        block.extend(b"\r\n");
        block
    }
}
