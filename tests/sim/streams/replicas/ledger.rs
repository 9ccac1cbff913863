//! What clients have been told, and what follows from it.
//!
//! The stream `S` has a consumer. The stream `K` is a bucket: its sequences order the writes of a
//! key, so an answer is linearizable if it is no older than what was known when it was asked for.

use super::plan::{Checked, Plan, Rule};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// By stream and sequence, as anybody has seen them.
    values: BTreeMap<(char, u64), String>,
    /// The sequences of `S` whose removal has been asked for, and confirmed.
    pub(super) doomed: BTreeSet<u64>,
    removed: BTreeSet<u64>,
    /// By sequence: the number of the first request after the confirmation of its ack.
    confirmed: BTreeMap<u64, u64>,
    /// Acknowledged while a disk was failing. A removal whose reads fail holds up no ack, and is
    /// lost if its server ends meanwhile.
    pub(super) may_stay: BTreeSet<u64>,
    pub(super) delivered: BTreeSet<u64>,
    /// A `+ACK` was sent for these, so they may leave without a dead letter.
    pub(super) acked: BTreeSet<u64>,
    pub(super) terminated: BTreeSet<u64>,
    /// The traffic of `S` and its consumer, with all repetitions.
    pub(super) publishes: u64,
    pub(super) acks: u64,
    deliveries: u64,
    /// By key: its newest sequence, and the sequence that has followed each one.
    pub(super) newest: [u64; KEYS],
    successors: BTreeMap<(usize, u64), u64>,
}

/// What clients know of `S` at one moment.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) seen: u64,
    /// A client may have deleted so many messages that no client has seen.
    pub(super) doomed_unseen: u64,
    pub(super) deliveries: u64,
    pub(super) acks: u64,
    /// The sequences with a confirmed ack that no removal can have overtaken.
    pub(super) confirmed: BTreeSet<u64>,
}

pub(super) const KEYS: usize = 2;

impl Ledger {
    /// An answer, a delivery or a direct get shows a message.
    pub(super) fn see(&mut self, stream: char, sequence: u64, value: &str) -> Checked {
        let value = value.trim_end();
        let known = self
            .values
            .entry((stream, sequence))
            .or_insert_with(|| value.to_owned());
        Rule::OneHistory.check(known == value, || {
            format!("{stream} has {known:?} and {value:?} at {sequence}")
        })
    }

    pub(super) fn tally(&self) -> Tally {
        let is_unseen = |at: &&u64| !self.values.contains_key(&('S', **at));
        let confirmed = self.confirmed.keys().copied();
        Tally {
            seen: self.values.range(('S', 0)..).count() as u64,
            doomed_unseen: self.doomed.iter().filter(is_unseen).count() as u64,
            deliveries: self.deliveries,
            acks: self.acks,
            confirmed: confirmed.filter(|at| !self.doomed.contains(at)).collect(),
        }
    }

    pub(super) fn last_of_s(&self) -> u64 {
        self.values
            .range(('S', 0)..)
            .next_back()
            .map_or(0, |((_, sequence), _)| *sequence)
    }

    /// A key has this sequence. `floor` was known before the request.
    pub(super) fn read(&mut self, key: usize, floor: u64, sequence: u64) -> Checked {
        self.newest[key] = self.newest[key].max(sequence);
        Rule::Linearizable.check(sequence >= floor, || {
            format!("key {key} is at {sequence} after {floor}")
        })
    }

    /// The same for a consistent get. Later requests must find what it has found.
    pub(super) fn get(&mut self, key: usize, floor: u64, sequence: u64) -> Checked {
        self.newest[key] = self.newest[key].max(sequence);
        Rule::ConsistentReads.check(sequence >= floor, || {
            format!("a direct get has key {key} at {sequence} after {floor}")
        })
    }

    /// A consistent get has not found a message of `S` that was known before.
    pub(super) fn miss(&self, plan: &Plan, sequence: u64) -> Checked {
        Rule::ConsistentReads.check(
            plan.is_work_queue || self.doomed.contains(&sequence),
            || format!("a direct get does not find {sequence}"),
        )
    }

    /// A compare-and-set has succeeded.
    pub(super) fn swap(
        &mut self,
        key: usize,
        (floor, expected): (u64, u64),
        sequence: u64,
    ) -> Checked {
        self.read(key, floor, expected)?;
        self.newest[key] = self.newest[key].max(sequence);
        let first = *self.successors.entry((key, expected)).or_insert(sequence);
        Rule::Linearizable.check(first == sequence, || {
            format!("{first} and {sequence} follow {expected}")
        })
    }

    /// The pull with this number has got a message.
    pub(super) fn deliver(&mut self, request: u64, sequence: u64, value: &str) -> Checked {
        self.delivered.insert(sequence);
        self.deliveries += 1;
        let is_open = self
            .confirmed
            .get(&sequence)
            .is_none_or(|next| request < *next);
        Rule::NothingComesBack
            .check(is_open, || format!("{sequence} is delivered after its ack"))?;
        self.see('S', sequence, value)
    }

    pub(super) fn confirm_ack(&mut self, sequence: u64, next_request: u64) {
        self.confirmed.entry(sequence).or_insert(next_request);
    }

    pub(super) fn confirm_removal(&mut self, sequence: u64) {
        self.removed.insert(sequence);
    }

    /// Compares all messages of `S` with what is known.
    pub(super) fn judge(&mut self, plan: &Plan, messages: &BTreeMap<u64, String>) -> Checked {
        let mut sequences = BTreeMap::new();
        for (sequence, value) in messages {
            self.see('S', *sequence, value)?;
            let is_gone = self.removed.contains(sequence)
                || plan.is_work_queue
                    && self.confirmed.contains_key(sequence)
                    && !self.may_stay.contains(sequence);
            Rule::NothingComesBack.check(!is_gone, || format!("{sequence} is there again"))?;
            let before = sequences.insert(value, sequence);
            Rule::OneHistory.check(before.is_none(), || {
                format!("{value:?} is at {before:?} and {sequence}")
            })?;
        }
        for ((_, sequence), value) in self.values.range(('S', 0)..) {
            let may_go = self.doomed.contains(sequence)
                || plan.is_work_queue && self.delivered.contains(sequence);
            Rule::NothingLost.check(may_go || messages.contains_key(sequence), || {
                format!("{value:?} at {sequence}")
            })?;
        }
        Ok(())
    }

    /// Compares the dead letters with what is known. `is_open` tells the messages that the consumer
    /// may not have settled before the letters were read.
    pub(super) fn judge_letters(
        &mut self,
        letters: &[(u64, String)],
        is_open: impl Fn(u64) -> bool,
    ) -> Checked {
        let mut dead = BTreeSet::new();
        for (sequence, value) in letters {
            self.see('S', *sequence, value)?;
            self.delivered.insert(*sequence);
            Rule::DeadLetters.check(dead.insert(*sequence), || {
                format!("{sequence} has two letters")
            })?;
        }
        for ((_, at), _) in self.values.range(('S', 0)..) {
            let is_due = !is_open(*at) || self.confirmed.contains_key(at);
            let is_excused = self.acked.contains(at) || self.doomed.contains(at);
            Rule::DeadLetters.check(!is_due || is_excused || dead.contains(at), || {
                format!("{at} has no letter")
            })?;
        }
        Ok(())
    }

    /// The consumer says that it has nothing left.
    pub(super) fn judge_consumer(&self) -> Checked {
        let mut all = self
            .values
            .range(('S', 0)..)
            .map(|((_, sequence), _)| sequence);
        let missed = all.find(|at| !self.delivered.contains(at) && !self.doomed.contains(at));
        Rule::NothingLost.check(missed.is_none(), || {
            format!("the consumer has skipped {missed:?}")
        })
    }
}
