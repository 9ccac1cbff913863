//! The entries that readers wait for, because only an index file has them. *Hot path.*
//!
//! A search cannot order a read. It notes here what it lacks, and stops. The files of the log order
//! the reads, and strike out what has come.
//!
//! Invariant: a log in memory wants nothing, as none of its segments is evicted.

use super::Messages;
use super::segment::{Entry, Missing, Segment};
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
    Postings(usize),
}

/// A search has stopped for a part of an index that is on its way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting;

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
    /// Whether the entry of a message is in memory, with all that its removal needs, or there is no
    /// such message. If not, the read is ordered. An entry stays until the log next gives orders,
    /// gets results or frees its cache.
    #[inline]
    pub fn is_indexed(&self, sequence: Sequence) -> bool {
        let index = self.segments.index_of(sequence);
        match index.map(|index| &self.segments[index]) {
            None => true,
            Some(segment) if segment.is_cold() => self.await_cold_entry(segment, sequence).is_ok(),
            Some(segment) => {
                segment.is_evicted() && !segment.contains(sequence) || self.has_entries(segment)
            }
        }
    }

    fn await_cold_entry(&self, segment: &Segment, sequence: Sequence) -> Result<(), Waiting> {
        if !segment.contains(sequence) {
            return Ok(());
        }
        let entry = self.await_entry(segment, sequence)?;
        // A summary has the time of its first message.
        if segment.first_from(0) == Some(sequence)
            && let Some(next) = segment.first_from(sequence + 1)
        {
            self.await_entry(segment, next)?;
        }
        let subject = self.cold.get(entry.subject()).expect("it is cold");
        if subject.last == sequence && subject.count > 1 {
            self.before_last(subject)?;
        }
        segment.note_use();
        Ok(())
    }

    fn await_entry<'a>(&self, segment: &'a Segment, at: Sequence) -> Result<&'a Entry, Waiting> {
        let part = || segment.block_for(at).map_or(Part::Whole, Part::Block);
        segment
            .entry(at)
            .ok_or_else(|| self.await_part(segment, part()))
    }

    pub(super) fn await_postings(&self, segment: &Segment, Missing(block): Missing) -> Waiting {
        self.await_part(segment, block.map_or(Part::Whole, Part::Postings))
    }

    fn await_part(&self, segment: &Segment, part: Part) -> Waiting {
        self.wanted.add(segment.number(), part);
        self.wanted.awaited.set(Some(segment.number()));
        Waiting
    }

    /// Whether the last search has stopped for an index that is on its way.
    pub fn awaits_index(&self) -> bool {
        self.wanted.awaited.get().is_some_and(|file| {
            let parts = self.wanted.parts.borrow();
            parts
                .range((file, Part::Whole)..)
                .next()
                .is_some_and(|((of, _), _)| *of == file)
        })
    }

    pub(super) fn begin_search(&self) {
        self.wanted.awaited.set(None);
    }

    /// Whether all entries of a segment are in memory. If not, the read is ordered.
    #[inline]
    pub(super) fn has_entries(&self, segment: &Segment) -> bool {
        if segment.is_evicted() {
            _ = self.await_part(segment, Part::Whole);
        } else {
            segment.note_use()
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
