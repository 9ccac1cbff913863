//! Prefetches the index of some subjects into the CPU cache. *Hot path.*
//!
//! Getting from a key to its value in a large bucket takes five dependent loads, and a single
//! lookup stalls on each. Here, a group of keys performs each step in a tight loop, so that the
//! cache misses overlap.
//!
//! Gain: without this, `kv-get --window 64` uses 13 % more CPU time.
//!
//! Invariant: no search result depends on a prefetch, and a prefetch never reads a file.

use super::Messages;
use super::segment::{Entry, Segment};
use crate::Sequence;
use std::hint::black_box;
use trunkline_base::budget::cost;

/// Minimum number of subjects for prefetching. With fewer, the index stays in the CPU cache anyway.
const SUBJECTS_MIN: usize = 1024;

const CACHE_LINE_BYTES: usize = 64;

/// Maximum cache lines touched per record. The hardware prefetcher fetches the rest during the
/// copy.
const RECORD_LINES_MAX: usize = 6;

impl Messages {
    /// Maximum number of subjects per prefetch.
    pub const PREFETCH_GROUP: usize = 16;

    /// Prefetches for reading the last message of each subject.
    pub fn prefetch_last_messages<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        let Some(group) = self.collect_group(names) else {
            return;
        };

        // Each `map` of an array finishes its step for the whole group.
        let ids = self.subjects.prefetch(group);
        let states = ids.map(|id| self.subjects.state(id));
        let entries = states.map(|state| self.entry_in_memory(state?.last));
        let records = entries.map(|found| {
            let (segment, entry) = found.filter(|(_, entry)| !entry.is_lost())?;
            segment.content.get(entry.offset, entry.record_bytes())
        });

        for record in records.into_iter().flatten() {
            let lines = record
                .iter()
                .step_by(CACHE_LINE_BYTES)
                .take(RECORD_LINES_MAX)
                .chain(record.last());
            black_box(lines.fold(0, |acc, byte| acc | byte));
        }
    }

    /// Prefetches for appending a message to each subject and removing its first one.
    pub fn prefetch_first_messages<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        let Some(group) = self.collect_group(names) else {
            return;
        };

        let ids = self.subjects.prefetch(group);
        let states = ids.map(|id| self.subjects.state(id));
        for state in states.into_iter().flatten() {
            black_box(self.entry_in_memory(state.first).is_some());
        }
    }

    /// Collects up to one group of names, padded with empty names. `None` if a prefetch would gain
    /// nothing.
    fn collect_group<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Option<[&'a [u8]; Messages::PREFETCH_GROUP]> {
        if self.subjects.len() < SUBJECTS_MIN {
            return None;
        }

        let mut group = [&b""[..]; Messages::PREFETCH_GROUP];
        let mut count = 0;
        for (slot, name) in group.iter_mut().zip(names) {
            *slot = name;
            count += 1;
        }
        self.meter.count(count * cost::NODE);

        // With one or two keys, there are too few cache misses to overlap.
        (count > 2).then_some(group)
    }

    #[inline]
    fn entry_in_memory(&self, sequence: Sequence) -> Option<(&Segment, &Entry)> {
        let segment = self.segments.by_sequence(sequence)?;
        Some((segment, segment.entry(sequence)?))
    }
}
