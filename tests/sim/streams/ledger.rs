//! What clients know of the stream: what they have sent, seen and been told. Whatever the server
//! does, it must fit.
//!
//! The ledger knows neither the order in which the server has taken in requests, nor what it has
//! done without telling. So it says of each message whether it *may* be gone, and whether it
//! *must* be.

use super::accounting::{Losses, StreamTally};
use super::consumer::Consumer;
use super::neighbours::Neighbour;
use super::plan::{Plan, Policy, Retention};
use super::rules::{Checked, Rule, broken};
use std::collections::BTreeMap;
use std::ops::Range;
use trunkline::base::clock::Now;

#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) plan: Plan,
    pub(super) now: Now,
    /// Grows with each step of the run.
    pub(super) step: u64,
    pub(super) life: Life,
    /// Messages that consumers have brought to clients.
    pub(super) deliveries: u64,
    pub(super) messages: Vec<Message>,
    /// What clients have seen at each sequence.
    pub(super) seen: BTreeMap<u64, Seen>,
    pub(super) removals: Vec<Removal>,
    /// The place of the last removal, if that stands for a maximum age.
    pub(super) expiry: Option<usize>,
    pub(super) tally: StreamTally,
    pub(super) losses: Losses,
    pub(super) consumers: Vec<Consumer>,
    pub(super) neighbours: Vec<Neighbour>,
    /// Messages that were stored because another one was the last: both sequences.
    pub(super) winners: Vec<(u64, u64)>,
    /// The disk has lost or changed what it had. From now on only contents count.
    pub(super) is_damaged: bool,
}

/// The time from a start of the server to its end.
#[derive(Clone, Copy, Debug)]
pub(super) struct Life {
    pub(super) number: u32,
    pub(super) began: Now,
}

/// A message that a client has published.
#[derive(Clone, Debug)]
pub(super) struct Message {
    pub(super) subject: u32,
    pub(super) headers: String,
    pub(super) payload: Vec<u8>,
    pub(super) has_id: bool,
    /// Earlier messages of the subject go.
    pub(super) is_rollup: bool,
    /// The numbers of all messages of its atomic batch. Empty: it has none.
    pub(super) batch: Range<usize>,
    pub(super) client: usize,
    /// When it was sent for the first time.
    pub(super) step: u64,
    pub(super) sent: Now,
    pub(super) life: u32,
    /// How often it was sent.
    pub(super) attempts: u32,
    pub(super) is_refused: bool,
    /// The life in which it was stored, and its sequence.
    pub(super) stored: Option<(u32, u64)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    /// The number of the message.
    pub(super) message: usize,
    /// The step in which a client has seen it first.
    pub(super) step: u64,
    /// Whether it was acknowledged.
    pub(super) is_acknowledged: bool,
}

/// A request that removes messages.
#[derive(Clone, Debug)]
pub(super) struct Removal {
    /// `None`: of all subjects.
    pub(super) subject: Option<u32>,
    pub(super) what: Removed,
    pub(super) asked: u64,
    /// The step in which it was answered, or lost.
    pub(super) over: Option<u64>,
    pub(super) has_succeeded: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Removed {
    One(u64),
    /// All before this sequence. 0: all.
    Before(u64),
    /// All but the newest ones.
    AllButSome,
}

/// What the server counts beside the content of a message.
const EXTRA_BYTES: usize = 30;

/// All subjects have one digit.
const SUBJECT_BYTES: usize = "s.0".len();

impl Message {
    pub(super) fn subject(&self) -> String {
        format!("s.{}", self.subject)
    }

    /// What the message counts in a file, as nats-server counts it.
    pub(super) fn bytes(&self) -> u64 {
        let headers = match self.headers.len() {
            0 => 0,
            length => length + 4,
        };
        (EXTRA_BYTES + SUBJECT_BYTES + headers + self.payload.len()) as u64
    }
}

impl Ledger {
    pub(super) fn new(plan: Plan) -> Ledger {
        Ledger {
            plan,
            now: Now::ZERO,
            step: 0,
            life: Life {
                number: 0,
                began: Now::ZERO,
            },
            deliveries: 0,
            messages: Vec::new(),
            seen: BTreeMap::new(),
            removals: Vec::new(),
            expiry: None,
            tally: StreamTally::default(),
            losses: Losses::default(),
            consumers: Vec::new(),
            neighbours: Vec::new(),
            winners: Vec::new(),
            is_damaged: false,
        }
    }

    /// A payload that no other message has. It begins with the message's number.
    pub(super) fn payload(number: usize, length: usize) -> Vec<u8> {
        let start = format!("{number}:").into_bytes();
        let letters = b"abcdefghijklmnopqrstuvwxyz".repeat(length / 26 + 2);
        let rest = length.saturating_sub(start.len());
        [&start, &letters[number % 26..][..rest]].concat()
    }

    /// The highest sequence that a client has seen. 0: none.
    pub(super) fn last_seen(&self) -> u64 {
        self.seen.keys().next_back().copied().unwrap_or(0)
    }

    /// A client has read a message. Returns its number.
    pub(super) fn read(&mut self, sequence: u64, subject: &str, payload: &[u8]) -> Checked<usize> {
        let digits = payload.split(|byte| *byte == b':').next();
        let number = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let number = number.filter(|number: &usize| {
            let message = self.messages.get(*number);
            message.is_some_and(|sent| sent.payload == payload && sent.subject() == subject)
        });
        match number {
            Some(number) => self.see(sequence, number, false).map(|()| number),
            None => {
                let payload = String::from_utf8_lossy(payload);
                let text = format!("no client has sent {payload:?} to {subject}, at {sequence}");
                broken(Rule::Integrity, text)
            }
        }
    }

    /// A client has learned that a message has this sequence. The others of its batch stand beside
    /// it then.
    pub(super) fn see(&mut self, sequence: u64, number: usize, is_answer: bool) -> Checked {
        self.see_one(sequence, number, is_answer)?;
        let batch = self.messages[number].batch.clone();
        for other in batch.filter(|_| !self.is_damaged).collect::<Vec<_>>() {
            let place = (sequence + other as u64).saturating_sub(number as u64);
            self.see_one(place, other, false)?;
        }
        Ok(())
    }

    fn see_one(&mut self, sequence: u64, number: usize, is_answer: bool) -> Checked {
        let step = self.step;
        let seen = self.seen.entry(sequence).or_insert(Seen {
            message: number,
            step,
            is_acknowledged: is_answer,
        });
        if seen.message != number && !self.is_damaged {
            let text = format!(
                "sequence {sequence} has the messages {} and {number}",
                seen.message
            );
            let is_single = |number: usize| self.messages[number].batch.is_empty();
            let rule = match is_single(seen.message) && is_single(number) {
                true => Rule::Order,
                false => Rule::Atomic,
            };
            return broken(rule, text);
        }
        seen.is_acknowledged |= is_answer;
        let message = &self.messages[number];
        if message.is_refused && message.attempts == 1 {
            let text = format!("message {number} was refused, and is there at {sequence}");
            return broken(Rule::Answers, text);
        }
        Ok(())
    }

    /// A client was told that its message is stored, now or earlier.
    pub(super) fn acknowledged(&mut self, number: usize, sequence: u64, is_new: bool) -> Checked {
        let life = self.life.number;
        if let Some((stored_in, stored)) = self.messages[number].stored
            && stored != sequence
            && stored_in == life
            && !self.is_damaged
        {
            let text = format!("message {number} is stored at {stored} and at {sequence}");
            return broken(Rule::Once, text);
        }
        if is_new {
            self.messages[number].stored = Some((life, sequence));
            self.tally.accepted += self.messages[number].batch.len().max(1) as u64;
        } else {
            self.tally.duplicates += 1;
        }
        self.see(sequence, number, true)
    }

    /// The server has ended, and the next one has begun.
    pub(super) fn restarted(&mut self) {
        self.life = Life {
            number: self.life.number + 1,
            began: self.now,
        };
        self.tally = StreamTally::default();
        for removal in &mut self.removals {
            removal.over.get_or_insert(self.step);
        }
        for consumer in &mut self.consumers {
            consumer.restarted();
        }
    }

    /// Whether a message may be missing, if this is the last sequence of the stream.
    pub(super) fn may_be_gone(&self, sequence: u64, last: u64) -> bool {
        let message = &self.messages[self.seen[&sequence].message];
        let mut removals = self.removals.iter();
        removals.any(|removal| removal.may_hit(sequence, message))
            || self.may_be_rolled_up(sequence, message)
            || self.is_beyond_limits(sequence, message, last)
            || self.may_be_released(sequence, message)
    }

    pub(super) fn may_be_rolled_up(&self, sequence: u64, message: &Message) -> bool {
        self.messages.iter().any(|later| {
            let stored = later.stored.map_or(u64::MAX, |(_, stored)| stored);
            later.is_rollup && later.subject == message.subject && stored > sequence
        })
    }

    pub(super) fn is_beyond_limits(&self, sequence: u64, message: &Message, last: u64) -> bool {
        let plan = &self.plan;
        if (plan.max_messages, plan.max_bytes, plan.max_per_subject) == (None, None, None) {
            return false;
        }
        let (mut known, mut same, mut bytes) = (0, 0, message.bytes());
        for seen in self.seen.range(sequence + 1..).map(|(_, seen)| seen) {
            let later = &self.messages[seen.message];
            known += 1;
            same += u64::from(later.subject == message.subject);
            bytes += later.bytes();
        }
        // No client has seen the others.
        let unknown = last.saturating_sub(sequence).saturating_sub(known);
        if unknown > 0 && plan.max_bytes.is_some() {
            let largest = self.messages.iter().map(Message::bytes).max();
            bytes += unknown * largest.unwrap_or(0);
        }
        let is_reached = |limit: Option<u64>, count| limit.is_some_and(|limit| count >= limit);
        is_reached(self.plan.max_per_subject, same + unknown)
            || (!self.plan.discards_new
                && (is_reached(self.plan.max_messages, known + unknown)
                    || is_reached(self.plan.max_bytes, bytes - 1)))
    }

    /// Whether the consumers may have no further use for a message.
    fn may_be_released(&self, sequence: u64, message: &Message) -> bool {
        let mut consumers = self.consumers.iter();
        match self.plan.retention {
            Retention::Limits => false,
            Retention::WorkQueue => consumers.any(|consumer| consumer.has_acked(sequence)),
            Retention::Interest => !consumers.any(|consumer| {
                consumer.plan.policy != Policy::None
                    && consumer.has_existed(message.step)
                    && consumer.wants(message)
                    && !consumer.has_acked(sequence)
            }),
        }
    }

    /// Why a message must be gone, if it must. All has come to rest.
    pub(super) fn must_be_gone(&self, sequence: u64) -> Option<String> {
        let seen = self.seen.get(&sequence)?;
        let message = &self.messages[seen.message];
        let mut removals = self.removals.iter();
        if let Some(removal) = removals.find(|removal| removal.must_hit(sequence, seen, message)) {
            return Some(format!("{removal:?}"));
        }
        let later = self.seen.range(sequence + 1..);
        let mut later = later.filter(|(_, seen)| seen.is_acknowledged);
        let is_rolled_up = later.any(|(_, seen)| {
            let later = &self.messages[seen.message];
            later.is_rollup && later.subject == message.subject
        });
        if is_rolled_up && self.plan.retention != Retention::Interest {
            return Some("a later message has replaced it".to_owned());
        }
        let mut consumers = self.consumers.iter();
        match self.plan.retention {
            Retention::Limits => None,
            Retention::WorkQueue => consumers
                .find(|consumer| consumer.has_settled(sequence))
                .map(|consumer| format!("{} has acknowledged it", consumer.name)),
            Retention::Interest => {
                let is_needed = consumers.any(|consumer| {
                    consumer.may_exist()
                        && consumer.wants(message)
                        && !consumer.has_settled(sequence)
                });
                (!is_needed).then(|| "no consumer needs it".to_owned())
            }
        }
    }
}

impl Removal {
    fn hits(&self, sequence: u64, message: &Message) -> bool {
        let is_in_range = match self.what {
            Removed::One(one) => one == sequence,
            Removed::Before(end) => end == 0 || sequence < end,
            Removed::AllButSome => true,
        };
        is_in_range
            && self
                .subject
                .is_none_or(|subject| subject == message.subject)
    }

    pub(super) fn may_hit(&self, sequence: u64, message: &Message) -> bool {
        let is_later = self.over.is_some_and(|over| message.step > over);
        self.hits(sequence, message) && !is_later
    }

    fn must_hit(&self, sequence: u64, seen: &Seen, message: &Message) -> bool {
        let is_exact = !matches!(self.what, Removed::AllButSome);
        let is_earlier = seen.step < self.asked;
        self.has_succeeded && is_exact && is_earlier && self.hits(sequence, message)
    }
}
