//! Dead letters: messages that were delivered too often or were terminated, on their way to
//! another stream. *Off the hot path.*
//!
//! Invariants
//! - Such a message stays pending until a stream has acknowledged its letter. So the log needs no
//!   record of letters: after a crash, the message reaches its limit or is terminated again.
//! - It is not delivered to a client any more, and a `+TERM` is answered only after its letter.
//! - A letter that is sent twice has the same id, so its stream stores it once.

mod queue;

pub use queue::LetterFailure;
pub(super) use queue::{Cause, DeadLetters};

use super::config::dead_letter_subject;
use super::pending::{Wait, nanos};
use super::progress::Worker;
use super::{Action, Consumer, Event, Output, Rest, say};
use crate::consumer::progress::Ending;
use queue::HOLD;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Lookup, Sequence, Stored};
use trunkline_protocols::events::rfc3339;
use trunkline_protocols::protocol::headers;

/// A message for the subject of dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetter {
    pub sequence: Sequence,
    pub to: Box<[u8]>,
    /// Its stream fills it in.
    pub reply: String,
    pub headers: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Consumer {
    /// Why its dead letters are not stored, if so.
    pub fn dead_letter_refusal(&self) -> Option<&LetterFailure> {
        self.dead_letters.as_ref()?.refusal()
    }

    /// Whether any of its letters is not stored yet.
    pub fn has_dead_letters(&self) -> bool {
        let letters = self.dead_letters.as_ref();
        letters.is_some_and(|letters| !letters.is_empty())
    }

    /// Whether a message waits for its letter to be stored.
    #[inline]
    pub(super) fn is_dead(&self, sequence: Sequence) -> bool {
        let letters = self.dead_letters.as_ref();
        letters.is_some_and(|letters| letters.cause_of(sequence).is_some())
    }

    /// Makes a pending message a dead letter, or keeps it one. Returns `false` if the consumer has
    /// no subject for them, or the message is not pending.
    pub(super) fn make_dead(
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
            say(outputs, Action::Event(event));
        }
        self.progress.delay(sequence, now.after(hold), now);
        true
    }

    /// Sends the letters that are due, for one slice.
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
        letters.take_back_overdue(now);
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
                    say(outputs, Action::DeadLetter(Box::new(letter)));
                }
                // Without a letter, the message has its usual end.
                Ok(None) => match letters.drop_next() {
                    Some(Cause::Terminated(_, reply)) => {
                        self.let_go(sequence, Ending::Terminated, &reply, now, outputs)
                    }
                    Some(Cause::MaxDeliver) => {
                        self.give_up_without_letter(sequence, now);
                    }
                    None => {}
                },
            }
        }
        self.dead_letters = Some(letters).filter(|letters| !letters.is_empty());
        rest
    }

    /// A stream was too busy for a letter.
    pub fn defer_dead_letter(&mut self, sequence: Sequence, now: Now) {
        if let Some(letters) = &mut self.dead_letters {
            letters.defer(sequence, now);
        }
    }

    /// A stream has stored a letter, or has refused it for a reason.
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
                self.let_go(sequence, Ending::Terminated, &reply, now, outputs)
            }
            Some(Cause::MaxDeliver) => self.let_go(sequence, Ending::GivenUp, b"", now, outputs),
            None => {}
        }
    }

    /// Settles a dead message, and answers the ack that has terminated it.
    fn let_go(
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
        self.progress.answer_when_durable(reply, now);
    }

    /// The letter of a message. `None` if it is settled or gone, or letters were switched off.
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
        // The stream of the letters must not follow the orders that were meant for this one.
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
