//! A map from some of a stream's messages to a time. *Hot path.*

use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::Sequence;

/// Indexes messages both by sequence and by time, in nanoseconds since the epoch.
#[derive(Debug, Default)]
pub(super) struct Timetable {
    by_sequence: BTreeMap<Sequence, u64>,
    by_time: BTreeSet<Occurrence>,
}

/// A message's timer. Timers fire in this type's order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::stream) struct Occurrence {
    pub(super) time: u64,
    pub(super) sequence: Sequence,
}

/// The total memory that one message uses in the two trees, whose nodes are about half full.
const MESSAGE_BYTES: usize = 64;

impl Timetable {
    /// Sets or replaces a message's time.
    pub(super) fn set(&mut self, sequence: Sequence, time: u64) {
        self.remove(sequence);
        self.by_sequence.insert(sequence, time);
        self.by_time.insert(Occurrence { time, sequence });
    }

    #[inline]
    pub(super) fn remove(&mut self, sequence: Sequence) {
        if !self.by_sequence.is_empty()
            && let Some(time) = self.by_sequence.remove(&sequence)
        {
            self.by_time.remove(&Occurrence { time, sequence });
        }
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.by_sequence.len() * MESSAGE_BYTES
    }

    pub(super) fn contains(&self, sequence: Sequence) -> bool {
        self.by_sequence.contains_key(&sequence)
    }

    /// Iterates over the messages in `first..=last`, in ascending order.
    pub(super) fn between(
        &self,
        first: Sequence,
        last: Sequence,
    ) -> impl Iterator<Item = Sequence> {
        self.by_sequence
            .range(first..=last)
            .map(|(sequence, _)| *sequence)
    }

    /// Iterates over the messages from `first` on with their times, in ascending order.
    pub(super) fn iter_from(&self, first: Sequence) -> impl Iterator<Item = (Sequence, u64)> {
        let times = self.by_sequence.range(first..);
        times.map(|(sequence, time)| (*sequence, *time))
    }

    /// Returns the earliest time.
    pub(super) fn next_time(&self) -> Option<u64> {
        self.by_time.first().map(|first| first.time)
    }

    /// Returns the earliest time and its message, if that time has been reached.
    pub(super) fn due(&self, now: u64) -> Option<Occurrence> {
        self.by_time
            .first()
            .copied()
            .filter(|first| first.time <= now)
    }

    pub(super) fn check_invariants(&self) {
        let Timetable {
            by_sequence,
            by_time,
        } = self;
        assert_eq!(by_sequence.len(), by_time.len());
        for occurrence in by_time {
            assert_eq!(
                by_sequence.get(&occurrence.sequence),
                Some(&occurrence.time)
            );
        }
    }
}
