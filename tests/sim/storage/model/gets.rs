//! Requests for single messages. They find their way through the index, which may be on a disk that
//! is slow or fails. An answer may be an error, but it never passes over a message that is there.

use super::stream::Record;
use crate::chance::pick;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline::base::rng::Rng;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Get {
    At(u64),
    LastOf(String),
    NextOf { subject: String, from: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Got {
    Message(u64),
    Nothing,
    Error,
}

impl Get {
    /// One for a sequence or a subject that the stream may have.
    pub(in crate::storage) fn any(record: &Record, rng: &mut Rng) -> Get {
        let sequences: Vec<u64> = record.seen.keys().copied().chain([0]).collect();
        let from = *pick(rng, &sequences) + 1;
        if record.messages.is_empty() {
            return Get::At(from);
        }
        let subject = pick(rng, &record.messages).subject.clone();
        match rng.below(3) {
            0 => Get::At(from),
            1 => Get::LastOf(subject),
            _ => Get::NextOf { subject, from },
        }
    }

    pub(in crate::storage) fn body(&self) -> Value {
        match self {
            Get::At(sequence) => json!({"seq": sequence}),
            Get::LastOf(subject) => json!({"last_by_subj": subject}),
            Get::NextOf { subject, from } => json!({"seq": from, "next_by_subj": subject}),
        }
    }

    fn matches(&self, sequence: u64, record: &Record) -> bool {
        let there = &record.message_at(sequence).subject;
        match self {
            Get::At(at) => sequence == *at,
            Get::LastOf(subject) => subject == there,
            Get::NextOf { subject, from } => subject == there && sequence >= *from,
        }
    }

    /// The answer of a stream that has these messages.
    pub(super) fn among(&self, messages: &BTreeMap<u64, usize>, record: &Record) -> Got {
        let mut matching = messages.keys().filter(|it| self.matches(**it, record));
        let found = match self {
            Get::LastOf(_) => matching.next_back(),
            _ => matching.next(),
        };
        found.map_or(Got::Nothing, |sequence| Got::Message(*sequence))
    }
}

impl Record {
    /// What is wrong with the answer to a request of the tick `asked`, while other clients go on.
    pub(in crate::storage) fn fault_of(&self, get: &Get, asked: u64, got: Got) -> Option<String> {
        let passed_over = match (got, get) {
            (Got::Error, _) if self.context.disks_fail || !self.context.is_single => return None,
            (Got::Error, _) => return Some(format!("{get:?} fails on a sound disk")),
            (Got::Message(found), _) if !get.matches(found, self) => {
                return Some(format!("{get:?} finds {found}"));
            }
            (Got::Message(found), Get::LastOf(_)) => found + 1..u64::MAX,
            (Got::Message(found), _) => 0..found,
            (Got::Nothing, _) => 0..u64::MAX,
        };
        // Each message that no client has seen may be stored by now. But no limit of a subject
        // takes its last message and leaves an earlier one.
        let unseen = match (got, get) {
            (Got::Message(_), Get::LastOf(_)) => 0,
            _ => self.messages.len() as u64,
        };
        let mut all = self.seen.range(passed_over);
        let (missed, _) = all.find(|(sequence, seen)| {
            seen.tick < asked
                && get.matches(**sequence, self)
                && !self.may_be_gone(**sequence, (self.last_seen() + unseen) * unseen.min(1))
        })?;
        Some(format!(
            "{get:?} of {} gets {got:?}, not {missed}",
            self.name
        ))
    }
}
