//! Tracks the index entries that readers are waiting for, because those entries are only in an
//! index file. *Hot path.*
//!
//! A search cannot submit a read. It records here which part of the index it needs, and stops. The
//! log's `Files` submit the reads, and remove each request when it completes.
//!
//! Invariant: a memory log never requests anything, since its segments are never evicted.

use super::Messages;
use super::segment::{Entry, MissingBlock, Segment};
use crate::Sequence;
use crate::format::file_op::FileNumber;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct IndexRequests {
    /// The parts to read, each with whether its read is in flight.
    parts: RefCell<BTreeMap<(FileNumber, IndexPart), bool>>,
    /// The segment at which the last search stopped.
    awaited: Cell<Option<FileNumber>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexPart {
    Whole,
    Block(usize),
    Postings(usize),
}

/// A search stopped to wait for part of an index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexPending;

/// When removals leave this many messages in a segment, the next segment's entries are prefetched.
const PREFETCH_THRESHOLD: usize = 16_384;

impl IndexRequests {
    /// Requests a part of a segment's index.
    pub(crate) fn add(&self, file: FileNumber, part: IndexPart) {
        let mut parts = self.parts.borrow_mut();
        if !parts.contains_key(&(file, IndexPart::Whole)) {
            parts.entry((file, part)).or_insert(false);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.borrow().is_empty()
    }

    pub(crate) fn parts_mut(&mut self) -> &mut BTreeMap<(FileNumber, IndexPart), bool> {
        self.parts.get_mut()
    }
}

impl Messages {
    /// Returns `true` if a message's entry is in memory together with everything else that its
    /// removal needs. Also returns `true` if there is no such message. Otherwise requests the read.
    /// An entry stays loaded until the log next emits file operations, receives results or evicts
    /// from its cache.
    #[inline]
    pub fn is_indexed(&self, sequence: Sequence) -> bool {
        match self.segments.by_sequence(sequence) {
            None => true,
            Some(segment) if segment.is_cold() => {
                self.require_cold_entry(segment, sequence).is_ok()
            }
            Some(segment) => {
                segment.is_evicted() && !segment.contains(sequence) || self.ensure_entries(segment)
            }
        }
    }

    /// Whether a message was stored at `time`. `Some(true)` also if there is no such message, and
    /// `None` if its entry must be read first, which this call requests.
    #[inline]
    pub fn may_have_time(&self, sequence: Sequence, time: u64) -> Option<bool> {
        let Some(segment) = self.segments.by_sequence(sequence) else {
            return Some(true);
        };
        if let Some(entry) = segment.entry(sequence) {
            return Some(entry.time == time);
        }
        if !segment.contains(sequence) {
            return Some(true);
        }

        let entry = self.require_entry(segment, sequence).ok()?;
        Some(entry.time == time)
    }

    /// Requests the index blocks that removing `sequence` from a cold segment needs. A cold segment
    /// has no per-subject data in memory.
    fn require_cold_entry(
        &self,
        segment: &Segment,
        sequence: Sequence,
    ) -> Result<(), IndexPending> {
        if !segment.contains(sequence) {
            return Ok(());
        }

        let entry = self.require_entry(segment, sequence)?;

        // The segment's summary holds its first message's time, so removing that message needs the
        // next entry too.
        if segment.first_from(0) == Some(sequence)
            && let Some(next) = segment.first_from(sequence + 1)
        {
            self.require_entry(segment, next)?;
        }

        // Removing a subject's last cold message needs the one before it.
        let subject = self
            .cold
            .get(entry.subject())
            .expect("every subject of a cold segment is tracked as cold");
        if subject.last == sequence && subject.count > 1 {
            self.before_last(subject)?;
        }

        segment.mark_used();
        Ok(())
    }

    fn require_entry<'a>(
        &self,
        segment: &'a Segment,
        sequence: Sequence,
    ) -> Result<&'a Entry, IndexPending> {
        segment
            .entry(sequence)
            .ok_or_else(|| self.request_part(segment, segment.index_part_for(sequence)))
    }

    pub(super) fn request_postings(
        &self,
        segment: &Segment,
        missing: MissingBlock,
    ) -> IndexPending {
        let part = missing.0.map_or(IndexPart::Whole, IndexPart::Postings);
        self.request_part(segment, part)
    }

    fn request_part(&self, segment: &Segment, part: IndexPart) -> IndexPending {
        self.index_requests.add(segment.number(), part);
        self.index_requests.awaited.set(Some(segment.number()));
        IndexPending
    }

    /// Whether the last search stopped for an index that is still being loaded.
    pub fn awaits_index(&self) -> bool {
        self.index_requests.awaited.get().is_some_and(|file| {
            let parts = self.index_requests.parts.borrow();
            let next = parts.range((file, IndexPart::Whole)..).next();
            next.is_some_and(|((number, _), _)| *number == file)
        })
    }

    pub(super) fn reset_awaited(&self) {
        self.index_requests.awaited.set(None);
    }

    /// Returns whether all of a segment's entries are in memory. If not, requests the read.
    #[inline]
    pub(super) fn ensure_entries(&self, segment: &Segment) -> bool {
        if segment.is_evicted() {
            _ = self.request_part(segment, IndexPart::Whole);
            return false;
        }
        segment.mark_used();
        true
    }

    /// Prefetches the next segment's entries if the removal of `removed` messages has just taken
    /// this segment to `PREFETCH_THRESHOLD` or below. Limits, expiry and work queues will continue
    /// there.
    #[inline]
    pub(super) fn prefetch_next_segment(&self, index: usize, removed: usize) {
        let alive = self.segments[index].alive();
        if (alive..alive + removed).contains(&PREFETCH_THRESHOLD)
            && let Some(next) = self.segments.get(index + 1)
            && next.is_evicted()
            && self.leading_index() == Some(index)
        {
            self.index_requests.add(next.number(), IndexPart::Whole);
        }
    }
}
