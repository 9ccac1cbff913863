//! What workers have seen of a consumer with order by key, and the promises that it must keep.
//!
//! Deliveries to different clients, or from different leaders, arrive in any order. So their order
//! is that of their consumer sequences, which are durable before a delivery leaves.

use crate::storage::model::consumer::Numbers as Delivery;
use crate::storage::rules::{Checked, Rule};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// `None`: the subject does not match the pattern.
pub(super) type Key = Option<u32>;

#[derive(Debug, Default)]
pub(super) struct History {
    /// 0: none.
    max_deliver: u64,
    /// The messages that an acknowledgement or a delivery has shown, each with its last delivery.
    messages: BTreeMap<u64, Option<Delivery>>,
    /// Those that are not finished, as far as that was checked.
    open: BTreeMap<Key, BTreeSet<u64>>,
    /// By key and consumer sequence, the message of each delivery.
    deliveries: BTreeMap<(Key, u64), u64>,
    consumer_sequences: BTreeSet<u64>,
    /// What clients have asked to remove, of one key or of all.
    removals: Vec<(Option<u32>, Range<u64>)>,
}

impl History {
    pub(super) fn new(max_deliver: u64) -> History {
        History {
            max_deliver,
            ..History::default()
        }
    }

    /// The last message that is known.
    pub(super) fn last(&self) -> u64 {
        self.messages.keys().next_back().copied().unwrap_or(0)
    }

    /// The stream has this message. One that `may_be_replaced` need not be delivered.
    pub(super) fn stored(&mut self, key: Key, sequence: u64, may_be_replaced: bool) -> Checked {
        if self.messages.contains_key(&sequence) {
            return Ok(());
        }
        self.messages.insert(sequence, None);
        if !may_be_replaced {
            self.open.entry(key).or_default().insert(sequence);
        }
        // The publisher may hear of it after a later message was delivered.
        let latest = self
            .deliveries
            .range((key, 0)..=(key, u64::MAX))
            .next_back();
        match latest.map(|((_, at), later)| (*at, *later)) {
            Some((at, later)) if key.is_some() => self.check_finished(key, later, at),
            _ => Ok(()),
        }
    }

    pub(super) fn delivered(
        &mut self,
        key: Key,
        delivery: Delivery,
        may_be_replaced: bool,
    ) -> Checked {
        let sequence = delivery.sequence;
        let at = delivery.consumer_sequence;
        if !self.consumer_sequences.insert(at) {
            return Rule::KeyOrder.broken(format!("{delivery:?} repeats a consumer sequence"));
        }
        let before = self.deliveries.range((key, 0)..(key, at)).next_back();
        let after = self.deliveries.range((key, at)..=(key, u64::MAX)).next();
        if key.is_some()
            && (before.is_some_and(|(_, other)| *other > sequence)
                || after.is_some_and(|(_, other)| *other < sequence))
        {
            let text = format!("{delivery:?} comes between {before:?} and {after:?}");
            return Rule::KeyOrder.broken(text);
        }
        self.deliveries.insert((key, at), sequence);
        let last = self.messages.entry(sequence).or_insert_with(|| {
            if !may_be_replaced {
                self.open.entry(key).or_default().insert(sequence);
            }
            None
        });
        if last.is_none_or(|last| last.consumer_sequence < at) {
            *last = Some(delivery);
        }
        match key {
            Some(_) => self.check_finished(key, sequence, at),
            None => Ok(()),
        }
    }

    /// A worker has sent an ack or a term.
    pub(super) fn finished(&mut self, key: Key, sequence: u64) {
        self.open.entry(key).or_default().remove(&sequence);
    }

    /// A client has asked to remove these messages, of one key or of all.
    pub(super) fn may_remove(&mut self, key: Option<u32>, sequences: Range<u64>) {
        self.removals.push((key, sequences));
    }

    /// A message that cannot be finished after so many deliveries, of any key but `except`.
    pub(super) fn unfinished(&self, deliveries: u64, except: Option<u32>) -> Option<(Key, u64)> {
        let keys = self.open.iter();
        let keys = keys.filter(|(key, _)| except.is_none() || **key != except);
        let mut all = keys.flat_map(|(key, open)| open.iter().map(|sequence| (*key, *sequence)));
        all.find(|(key, sequence)| !self.is_excused(*key, *sequence, deliveries + 1))
    }

    /// The delivery `at` has the message `later`, so all before it of its key must be finished.
    fn check_finished(&mut self, key: Key, later: u64, at: u64) -> Checked {
        let open = self.open.entry(key).or_default();
        let earlier: Vec<u64> = open.range(..later).copied().collect();
        for sequence in earlier {
            if !self.is_excused(key, sequence, at) {
                let last = self.messages[&sequence];
                let rule = last.map_or(Rule::NothingSkipped, |_| Rule::OneInFlight);
                let text = format!("key {key:?}: {later} comes while {sequence} is at {last:?}");
                return rule.broken(text);
            }
            self.finished(key, sequence);
        }
        Ok(())
    }

    /// Whether a message may have been removed, or given up before the delivery `at`. Each delivery
    /// that no worker has seen may have been one of this message.
    fn is_excused(&self, key: Key, sequence: u64, at: u64) -> bool {
        let mut removals = self.removals.iter();
        if removals.any(|(of, range)| (of.is_none() || *of == key) && range.contains(&sequence)) {
            return true;
        }
        let last = self.messages[&sequence].unwrap_or_default();
        let between = last.consumer_sequence + 1..at.max(last.consumer_sequence + 1);
        let unseen = between.filter(|other| !self.consumer_sequences.contains(other));
        self.max_deliver > 0 && last.count + unseen.count() as u64 >= self.max_deliver
    }
}
