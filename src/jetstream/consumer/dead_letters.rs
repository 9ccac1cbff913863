//! Dead letters: messages that were delivered too often or were terminated, on their way to
//! another stream. *Off the hot path.*
//!
//! Invariants
//! - Such a message stays pending until a stream has acknowledged its letter. So the log needs no
//!   record of letters: after a crash, the message reaches its limit or is terminated again.
//! - It is not delivered to a client any more, and a `+TERM` is answered only after its letter.
//! - A letter that is sent twice has the same id, so its stream stores it once.

use super::config::dead_letter_subject;
use super::pending::{Wait, nanos};
use super::{Action, Consumer, Event, Output, Rest, say};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Lookup, Sequence, Stored};
use trunkline_protocols::events::rfc3339;
use trunkline_protocols::protocol::headers;

/// A letter without an acknowledgement is sent again after this time.
const AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Large letters may still be on a narrow link, and their repetitions would fill it. So the time
/// doubles with each silence, up to what the letters on their way take at this speed.
const SLOW_BYTES_A_SECOND: usize = 16 << 10;
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(64);
/// The wait of a letter's pending message, which matters only after a crash or a change of the
/// leader. It is renewed until the letter is stored.
const HOLD: Duration = Duration::from_secs(5);
const HOLD_MAX: Duration = Duration::from_secs(60);
/// Letters on their way at a time, and their bytes.
const OUT_MAX: usize = 256;
const OUT_BYTES_MAX: usize = 4 << 20;
/// Bytes of a client's reason that a letter has.
const REASON_BYTES_MAX: usize = 1024;
/// About the memory of a letter that waits, with its reason.
const LETTER_BYTES: usize = 256;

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

/// The letters of a consumer that are not stored yet.
#[derive(Debug, Default)]
pub(super) struct DeadLetters {
    waiting: BTreeMap<Sequence, Cause>,
    unsent: VecDeque<Sequence>,
    /// Those on their way, in the order of their times: when to send each again, and its bytes.
    out: VecDeque<(Now, Sequence, usize)>,
    /// Those of them that their stream was too busy for. One leaves again for each letter that is
    /// stored, so that they come as fast as that stream takes them.
    deferred: BTreeSet<Sequence>,
    /// The stored letters for which none has left again.
    credit: usize,
    /// Why the last letter was not stored.
    refusal: Option<LetterFailure>,
    /// How often letters had to be sent again, and when the last of these rounds ends.
    silences: u32,
    round_ends_at: Now,
}

/// Why a message is dead.
#[derive(Debug)]
pub(super) enum Cause {
    MaxDeliver,
    /// With the client's reason, and the subject for the answer to its ack.
    Terminated(Box<[u8]>, Box<[u8]>),
}

/// Why the dead letters of a consumer are not stored.
#[derive(Debug, PartialEq, Eq)]
pub enum LetterFailure {
    Unanswered,
    Refused(String),
}

impl LetterFailure {
    pub fn text(&self) -> &str {
        match self {
            LetterFailure::Unanswered => "no stream has acknowledged them",
            LetterFailure::Refused(why) => why,
        }
    }
}

impl Cause {
    pub(super) fn terminated(reason: &[u8], reply: &[u8]) -> Cause {
        let text = String::from_utf8_lossy(&reason[..reason.len().min(REASON_BYTES_MAX)]);
        // A line end would begin another header.
        let text = text.replace(char::is_control, " ");
        Cause::Terminated(text.into_bytes().into(), reply.into())
    }
}

impl DeadLetters {
    pub(super) fn bytes(&self) -> usize {
        self.waiting.len() * LETTER_BYTES
    }

    pub(super) fn next_time(&self) -> Now {
        self.out
            .front()
            .map_or(Now::NEVER, |(again_at, ..)| *again_at)
    }

    fn out_bytes(&self) -> usize {
        self.out.iter().map(|(.., bytes)| bytes).sum()
    }

    fn has_room(&self) -> bool {
        self.out.len() < OUT_MAX && self.out_bytes() < OUT_BYTES_MAX
    }

    /// The next wait of a message whose letter is overdue. The stall that delays a letter often
    /// costs the lead too, and the next leader sits the wait out. So it grows only with the number
    /// of letters, which keeps their renewals cheaper than their repetitions.
    fn renewed_hold(&self) -> Duration {
        let rounds = u32::try_from(self.waiting.len().div_ceil(OUT_MAX)).unwrap_or(u32::MAX);
        HOLD.saturating_mul(rounds).min(HOLD_MAX)
    }

    fn doubled_wait(&self) -> Duration {
        (AGAIN_AFTER * (1 << self.silences.min(8))).min(AGAIN_AFTER_MAX)
    }

    /// Notes that a letter is overdue. Letters that left one after another are overdue one after
    /// another, which is one silence: the wait doubles again only after it has passed.
    fn note_silence(&mut self, now: Now) {
        if self.round_ends_at <= now {
            self.silences = self.silences.saturating_add(1);
            self.round_ends_at = now.after(self.doubled_wait());
        }
    }

    /// Notes that a letter is on its way.
    fn note_sent(&mut self, sequence: Sequence, bytes: usize, now: Now) {
        let on_slow_link = (self.out_bytes() + bytes) / SLOW_BYTES_A_SECOND;
        let wait = Duration::from_secs(on_slow_link as u64).clamp(AGAIN_AFTER, self.doubled_wait());
        self.send_again_at(now.after(wait), sequence, bytes);
    }

    fn send_again_at(&mut self, again_at: Now, sequence: Sequence, bytes: usize) {
        let place = self.out.partition_point(|(other, ..)| *other <= again_at);
        self.out.insert(place, (again_at, sequence, bytes));
    }

    fn spend_credit(&mut self) {
        if self.credit > 0
            && let Some(sequence) = self.deferred.pop_first()
        {
            self.credit -= 1;
            self.out.retain(|(_, other, _)| *other != sequence);
            self.unsent.push_front(sequence);
        }
    }
}

impl Consumer {
    /// Why its dead letters are not stored, if so.
    pub fn dead_letter_refusal(&self) -> Option<&LetterFailure> {
        self.dead_letters.as_ref()?.refusal.as_ref()
    }

    /// Whether any of its letters is not stored yet.
    pub fn has_dead_letters(&self) -> bool {
        let letters = self.dead_letters.as_ref();
        letters.is_some_and(|letters| !letters.waiting.is_empty())
    }

    /// Whether a message waits for its letter to be stored.
    #[inline]
    pub(super) fn is_dead(&self, sequence: Sequence) -> bool {
        let letters = self.dead_letters.as_ref();
        letters.is_some_and(|letters| letters.waiting.contains_key(&sequence))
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
        let Some(entry) = self.pending.get(sequence).filter(|_| has_letters) else {
            return false;
        };
        let is_overdue = self.is_dead(sequence)
            && matches!(entry.wait, Wait::Until(until) if until <= nanos(now));
        let letters = self.dead_letters.get_or_insert_default();
        let hold = match is_overdue {
            true => letters.renewed_hold(),
            false => HOLD,
        };
        match (letters.waiting.get_mut(&sequence), cause) {
            (Some(_), Cause::MaxDeliver) => {}
            // Its client has lost patience, and asks again.
            (Some(known), cause) => *known = cause,
            (None, cause) => {
                if matches!(cause, Cause::MaxDeliver) {
                    let deliveries = entry.deliveries.into();
                    say(
                        outputs,
                        Action::Event(Event::MaxDeliveries {
                            sequence,
                            deliveries,
                        }),
                    );
                }
                letters.waiting.insert(sequence, cause);
                letters.unsent.push_back(sequence);
            }
        }
        self.pending.delay(sequence, now.after(hold));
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
        if letters.next_time() <= now {
            letters.note_silence(now);
        }
        while letters.next_time() <= now
            && let Some((_, sequence, _)) = letters.out.pop_front()
        {
            letters.refusal.get_or_insert(LetterFailure::Unanswered);
            letters.deferred.remove(&sequence);
            letters.unsent.push_back(sequence);
        }
        let (slice, mut rest) = (log.slice(), Rest::Idle);
        while letters.has_room()
            && let Some(&sequence) = letters.unsent.front()
        {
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
                    letters.note_sent(sequence, bytes, now);
                    say(outputs, Action::DeadLetter(Box::new(letter)));
                }
                // Without a letter, the message has its usual end.
                Ok(None) => match letters.waiting.remove(&sequence) {
                    Some(Cause::Terminated(_, reply)) => {
                        self.let_go(sequence, &reply, now, outputs)
                    }
                    Some(Cause::MaxDeliver) => {
                        self.keep_given_up(sequence, now);
                    }
                    None => {}
                },
            }
            letters.unsent.pop_front();
        }
        self.dead_letters = Some(letters).filter(|letters| !letters.waiting.is_empty());
        rest
    }

    /// A stream was too busy for a letter. That is on no link any more, so it need not wait long.
    pub fn defer_dead_letter(&mut self, sequence: Sequence, now: Now) {
        if let Some(letters) = &mut self.dead_letters
            && let Some(place) = letters.out.iter().position(|it| it.1 == sequence)
            && let Some((again_at, _, bytes)) = letters.out.remove(place)
        {
            letters.send_again_at(again_at.min(now.after(AGAIN_AFTER)), sequence, bytes);
            letters.deferred.insert(sequence);
            letters.spend_credit();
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
        if refusal.is_some() {
            letters.refusal = refusal.map(LetterFailure::Refused);
            return;
        }
        letters.refusal = None;
        letters.out.retain(|(_, other, _)| *other != sequence);
        letters.deferred.remove(&sequence);
        letters.credit = (letters.credit + 1).min(OUT_MAX);
        letters.spend_credit();
        match letters.waiting.remove(&sequence) {
            Some(Cause::Terminated(_, reply)) => self.let_go(sequence, &reply, now, outputs),
            Some(Cause::MaxDeliver) => self.let_go(sequence, b"", now, outputs),
            None => {}
        }
    }

    /// Settles a dead message, and answers the ack that has terminated it.
    fn let_go(&mut self, sequence: Sequence, reply: &[u8], now: Now, outputs: &mut Vec<Output>) {
        if let Some(entry) = self.pending.remove(sequence) {
            self.removed_from_pending(&entry, now);
            self.release(sequence, sequence, outputs);
        }
        self.progress_log.answer(reply, now);
    }

    /// The letter of a message. `None` if it is settled or gone, or letters were switched off.
    fn dead_letter(
        &self,
        sequence: Sequence,
        letters: &DeadLetters,
        log: &mut Log,
    ) -> Result<Option<DeadLetter>, Rest> {
        let known = (
            letters.waiting.get(&sequence),
            self.pending.get(sequence),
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
        let (stream, consumer) = (&self.stream, &self.name);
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
