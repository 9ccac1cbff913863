//! What stays in memory for a closed segment whose entries are on disk: the set of sequences that
//! have a message and, unless the segment is cold, each subject's count, first message and last
//! message. *Both paths.*
//!
//! The per-subject rows are immutable. A removal therefore reloads all entries, and the next
//! eviction builds a new summary. In a cold segment, which has no rows, a removal needs only its
//! own entry. Sequences are stored as distances from the segment's base.

use super::rows::Rows;
use crate::Sequence;
use crate::messages::subjects::{SubjectId, SubjectState};
use std::ops::Range;

/// A segment that spans more sequences than this is never evicted.
pub(super) const SPAN_MAX: u32 = 1 << 21;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    base: Sequence,
    /// The distances from the first message up to at least one past the last.
    span: Range<u32>,
    pub(super) first_time: u64,
    /// One bit per distance, set if that message exists. Empty if the span has no gaps.
    bits: Box<[u64]>,
    pub(crate) subjects: Rows,
}

impl Summary {
    /// Creates a summary. `runs` are the ranges of distances that have messages. They must be
    /// sorted, and there must be at least one. `subjects` must be sorted by id.
    pub(super) fn new(
        base: Sequence,
        first_time: u64,
        runs: &[Range<u32>],
        subjects: &[(SubjectId, SubjectState)],
    ) -> Summary {
        let span = runs[0].start..runs[runs.len() - 1].end;
        assert!(span.end <= SPAN_MAX, "its bits are few");
        Summary {
            base,
            span,
            first_time,
            bits: if runs.len() > 1 {
                bitmap_from_runs(runs)
            } else {
                Box::default()
            },
            subjects: Rows::new(base, subjects),
        }
    }

    /// Removes a message from a cold segment's summary. It must not be the segment's only message.
    pub(super) fn remove(&mut self, distance: u32) {
        if distance == self.span.start {
            self.span.start = self.first_from(distance + 1).expect("a message is left");
            return;
        }

        if self.bits.is_empty() {
            self.bits = bitmap_from_runs(std::slice::from_ref(&self.span));
        }
        self.bits[distance as usize / 64] &= !(1 << (distance % 64));
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Summary>() + size_of_val(&*self.bits) + self.subjects.memory_bytes()
    }

    pub(super) fn first(&self) -> Sequence {
        self.base + u64::from(self.span.start)
    }

    pub(super) fn contains(&self, distance: u32) -> bool {
        let word = self.bits.get(distance as usize / 64);
        self.span.contains(&distance) && word.is_none_or(|word| word >> (distance % 64) & 1 == 1)
    }

    /// The distances from `from` on that have a message.
    pub(super) fn iter_from(&self, from: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(self.first_from(from), |distance| {
            self.first_from(distance + 1)
        })
    }

    fn first_from(&self, from: u32) -> Option<u32> {
        let mut distance = from.max(self.span.start);
        while distance < self.span.end {
            let word = self.bits.get(distance as usize / 64);
            match word.map(|word| word >> (distance % 64)) {
                None => return Some(distance),
                Some(0) => distance = (distance + 1).next_multiple_of(64),
                Some(rest) => return Some(distance + rest.trailing_zeros()),
            }
        }
        None
    }

    /// The number of messages at or after `from`.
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
        runs_from_distances(self.iter_from(0))
    }
}

/// Merges ascending distances into runs.
pub(super) fn runs_from_distances(distances: impl Iterator<Item = u32>) -> Vec<Range<u32>> {
    let mut runs: Vec<Range<u32>> = Vec::new();
    for distance in distances {
        match runs.last_mut().filter(|run| run.end == distance) {
            Some(run) => run.end += 1,
            None => runs.push(distance..distance + 1),
        }
    }
    runs
}

fn bitmap_from_runs(runs: &[Range<u32>]) -> Box<[u64]> {
    let mut bits = vec![0; runs[runs.len() - 1].end.div_ceil(64) as usize];
    for distance in runs.iter().cloned().flatten() {
        bits[distance as usize / 64] |= 1 << (distance % 64);
    }
    bits.into()
}
