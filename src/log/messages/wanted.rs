//! The entries that readers wait for, because only an index file has them. *Hot path.*
//!
//! A search cannot order a read. It notes here what it lacks, and stops. The files of the log order
//! the reads, and strike out what has come.
//!
//! Invariant: a log in memory wants nothing, as none of its segments is evicted.

use super::Messages;
use super::content::Need;
use super::segment::Segment;
use crate::Sequence;
use crate::format::file_op::FileNumber;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct Wanted {
    /// The parts that are to be read, and whether the read is out.
    parts: RefCell<BTreeMap<(FileNumber, Part), bool>>,
    /// The segment at which the last search has stopped.
    awaited: Cell<Option<FileNumber>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    Whole,
    Block(usize),
}

/// When removals leave so many messages in a segment, the entries of the next one are fetched.
const FETCH_AHEAD_AT: usize = 16_384;

impl Wanted {
    /// Notes that all entries of a segment are needed, or a block.
    pub(crate) fn add(&self, file: FileNumber, part: Part) {
        let mut wanted = self.parts.borrow_mut();
        if !wanted.contains_key(&(file, Part::Whole)) {
            wanted.entry((file, part)).or_insert(false);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.borrow().is_empty()
    }

    pub(crate) fn parts_mut(&mut self) -> &mut BTreeMap<(FileNumber, Part), bool> {
        self.parts.get_mut()
    }
}

impl Messages {
    /// Whether the entry of a message is in memory, or there is no such message. If not, the read
    /// is ordered. An entry stays until the log next gives orders, gets results or frees its cache.
    #[inline]
    pub fn is_indexed(&self, sequence: Sequence) -> bool {
        let index = self.segments.index_of(sequence);
        index
            .map(|index| &self.segments[index])
            .is_none_or(|segment| {
                segment.is_evicted() && !segment.contains(sequence) || self.has_entries(segment)
            })
    }

    /// Whether the last search has stopped for an index that is on its way.
    pub fn awaits_index(&self) -> bool {
        let is_wanted = |file| {
            self.wanted
                .parts
                .borrow()
                .contains_key(&(file, Part::Whole))
        };
        self.wanted.awaited.get().is_some_and(is_wanted)
    }

    pub(super) fn begin_search(&self) {
        self.wanted.awaited.set(None);
    }

    /// Whether all entries of a segment are in memory. If not, the read is ordered.
    #[inline]
    pub(super) fn has_entries(&self, segment: &Segment) -> bool {
        match segment.is_evicted() {
            true => {
                self.wanted.add(segment.number(), Part::Whole);
                self.wanted.awaited.set(Some(segment.number()));
            }
            false => segment.need.set(Need::Used),
        }
        !segment.is_evicted()
    }

    /// So many messages of a segment were removed. Limits, expiry and work queues go on behind it.
    #[inline]
    pub(super) fn fetch_ahead(&self, index: usize, removed: usize) {
        let alive = self.segments[index].alive();
        if (alive..alive + removed).contains(&FETCH_AHEAD_AT)
            && let Some(next) = self.segments.get(index + 1)
            && next.is_evicted()
            && self.leading_index() == Some(index)
        {
            self.wanted.add(next.number(), Part::Whole);
        }
    }
}
