//! What memory keeps of a closed segment whose entries are on the disk: which sequences have a
//! message, and each subject with its count, its first message and its last one. *Both paths.*
//!
//! A summary never changes. A removal needs the entries, and the next eviction makes a new summary.
//! Sequences are distances from the segment's base.

use super::rows::Rows;
use crate::Sequence;
use crate::messages::subjects::{SubjectId, SubjectState};
use std::ops::Range;

/// A segment that spans more sequences keeps its entries.
pub(super) const SPAN_MAX: u32 = 1 << 21;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    base: Sequence,
    /// From the first message to behind the last one.
    span: Range<u32>,
    pub(super) first_time: u64,
    /// One bit for each distance. Empty if the span has no hole.
    bits: Box<[u64]>,
    pub(crate) subjects: Rows,
}

impl Summary {
    /// `distances` ascend, and there is one at least. `subjects` ascend.
    pub(super) fn new(
        base: Sequence,
        first_time: u64,
        distances: impl Iterator<Item = u32>,
        subjects: &[(SubjectId, SubjectState)],
    ) -> Summary {
        let states = || subjects.iter().map(|(_, state)| state);
        let first = states().map(|state| state.first).min();
        let last = states().map(|state| state.last).max();
        let (first, last) = first.zip(last).expect("a summary has a message");
        assert!(last - base < u64::from(SPAN_MAX), "its bits are few");
        let distance = |sequence: Sequence| u32::try_from(sequence - base).unwrap_or(SPAN_MAX);
        let span = distance(first)..distance(last) + 1;
        let mut bits = Vec::new();
        if states().map(|state| state.count).sum::<u64>() <= last - first {
            bits.resize(span.end.div_ceil(64) as usize, 0);
            distances.for_each(|at| bits[at as usize / 64] |= 1 << (at % 64));
        }
        Summary {
            base,
            span,
            first_time,
            bits: bits.into(),
            subjects: Rows::new(base, subjects),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Summary>() + size_of_val(&*self.bits) + self.subjects.memory()
    }

    pub(super) fn first(&self) -> Sequence {
        self.base + u64::from(self.span.start)
    }

    pub(super) fn contains(&self, distance: u32) -> bool {
        let word = self.bits.get(distance as usize / 64);
        self.span.contains(&distance) && word.is_none_or(|word| word >> (distance % 64) & 1 == 1)
    }

    /// The distances from `from` on that have a message.
    pub(super) fn from(&self, from: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(self.first_from(from), |at| self.first_from(at + 1))
    }

    fn first_from(&self, from: u32) -> Option<u32> {
        let mut at = from.max(self.span.start);
        while at < self.span.end {
            match self
                .bits
                .get(at as usize / 64)
                .map(|word| word >> (at % 64))
            {
                None => return Some(at),
                Some(0) => at = (at + 1).next_multiple_of(64),
                Some(rest) => return Some(at + rest.trailing_zeros()),
            }
        }
        None
    }

    /// How many messages are at or after `from`.
    pub(super) fn count_from(&self, from: u32) -> usize {
        let from = from.clamp(self.span.start, self.span.end);
        match self.bits.get(from as usize / 64..) {
            Some([first, rest @ ..]) => {
                let rest: u32 = rest.iter().map(|word| word.count_ones()).sum();
                ((first >> (from % 64)).count_ones() + rest) as usize
            }
            _ => (self.span.end - from) as usize,
        }
    }

    /// The distances with a message, as runs.
    pub(super) fn runs(&self) -> Vec<Range<u32>> {
        if self.bits.is_empty() {
            return vec![self.span.clone()];
        }
        let mut runs: Vec<Range<u32>> = Vec::new();
        for at in self.from(0) {
            match runs.last_mut().filter(|run| run.end == at) {
                Some(run) => run.end += 1,
                None => runs.push(at..at + 1),
            }
        }
        runs
    }
}
