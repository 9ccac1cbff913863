//! Brings the index of some subjects into the processor's cache before they are used. *Hot path.*
//!
//! From a key of a large bucket to its value there are five places in memory, and each names the
//! next one. A single search waits for each of them. Here a group of keys takes each step in a
//! short loop, so the processor waits for all of them at once.
//!
//! Gain: `kv-get --window 64` takes 13 % more processor time without it.
//!
//! Invariant: no result of a search depends on it, and it orders no read of a file.

use super::Messages;
use super::segment::{Entry, Segment};
use crate::Sequence;
use std::hint::black_box;
use trunkline_base::budget::price;

/// The index of fewer subjects stays in the processor's cache.
const SUBJECTS_MIN: usize = 1024;

const CACHE_LINE_BYTES: usize = 64;

/// The processor itself fetches the further lines of a record that is copied.
const RECORD_LINES_MAX: usize = 6;

impl Messages {
    /// A prefetch takes so many subjects at most.
    pub const PREFETCH_GROUP: usize = 16;

    /// Prepares to read the last message of each of these subjects.
    pub fn prefetch_lasts<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        let Some(group) = self.group_of(names) else {
            return;
        };
        let states = (self.subjects.prefetch(group)).map(|id| self.subjects.state(id));
        let entries = states.map(|state| self.entry_in_memory(state?.last));
        let records = entries.map(|found| {
            let (segment, entry) = found.filter(|(_, entry)| !entry.is_lost())?;
            segment.content.get(entry.offset, entry.record_bytes())
        });
        for record in records.into_iter().flatten() {
            let lines = record.iter().step_by(CACHE_LINE_BYTES);
            let lines = lines.take(RECORD_LINES_MAX).chain(record.last());
            black_box(lines.fold(0, |all, byte| all | byte));
        }
    }

    /// Prepares to add a message to each of these subjects, and to remove its first one.
    pub fn prefetch_firsts<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        let Some(group) = self.group_of(names) else {
            return;
        };
        let states = (self.subjects.prefetch(group)).map(|id| self.subjects.state(id));
        for state in states.into_iter().flatten() {
            black_box(self.entry_in_memory(state.first).is_some());
        }
    }

    /// The first names, filled up with empty ones. `None` if a prefetch would gain nothing.
    fn group_of<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Option<[&'a [u8]; Messages::PREFETCH_GROUP]> {
        if self.subjects.len() < SUBJECTS_MIN {
            return None;
        }
        let mut group = [&b""[..]; Messages::PREFETCH_GROUP];
        let mut count = 0;
        for (place, name) in group.iter_mut().zip(names) {
            *place = name;
            count += 1;
        }
        self.meter.count(count * price::NODE);
        (count > 2).then_some(group)
    }

    #[inline]
    fn entry_in_memory(&self, sequence: Sequence) -> Option<(&Segment, &Entry)> {
        let segment = &self.segments[self.segments.index_of(sequence)?];
        Some((segment, segment.entry(sequence)?))
    }
}
