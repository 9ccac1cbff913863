//! How changes of a log come into its files. *Hot path.*
//!
//! What happens to a log since the last *commit batch* is in memory, at the end of the open
//! segment. A batch writes all of it and syncs the file, as linked orders. One batch is in flight
//! at most, so batches grow while a flush takes its time.
//!
//! A batch ends with a commit record. A record at its beginning would need
//! the batch's length before it is known. With the record at the end, a batch without a valid
//! one is not there: batches are whole or absent, and what is in one batch is atomic.
//!
//! Invariants
//! - A batch begins when the one before is durable. So a commit record proves that everything
//!   before its batch was durable, and a recovery can tell a torn batch from damage.
//! - A file that has failed is not written again. What was not durable goes to a new file.
//! - A batch that is answered before its flush counts as answered only. The files treat it as any
//!   other one in flight, and keep its bytes until it or its copy is durable.

use super::cache::Cache;
use super::orders::{Orders, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileError, FileNumber, Work};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::ranges::Ranges;
use crate::format::record::{Commit, Record};
use crate::messages::Messages;
use crate::messages::segments::Segments;
use bytes::Bytes;
use std::ops::RangeInclusive;

/// A batch with more sequences waits for its flush, because a loss skips only so many.
pub const EARLY_BATCH_SEQUENCES_MAX: u64 = 1 << 15;

/// Writes the changes of a log in commit batches, and knows how far the files have come.
#[derive(Debug, Default)]
pub(crate) struct CommitWriter {
    is_flush_wanted: bool,
    /// The owner is in the middle of a change that must be in one batch.
    is_held_back: bool,
    /// Batches may count as durable when the kernel has them.
    pub(crate) is_early: bool,
    /// That holds for the last batch, and does not for the next one.
    pub(crate) is_batch_early: bool,
    needs_flush: bool,
    /// The changes that batches have taken.
    submitted: u64,
    /// The changes that are durable, and what the log was like after them.
    durable: u64,
    durable_next: Sequence,
    durable_last_time: u64,
    /// The changes and the next sequence of a batch that is answered and not durable.
    answered: Option<(u64, Sequence)>,
    /// Batches since the log was opened.
    batches: u32,
    /// Batches that failed, one after the other.
    failures: u32,
    fault: Option<FileError>,
    /// Messages that were removed since the last batch.
    pub(crate) removed: Ranges,
}

/// The changes that one write and one sync make durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitBatch {
    pub(crate) file: FileNumber,
    pub(crate) start: u32,
    end: u32,
    pub(crate) changes: u64,
    next: Sequence,
    last_time: u64,
}

/// A file that grows reserves this part of its length in addition, and ends at a multiple of
/// [`ALLOCATED_UNIT`]. No limit counts that space, so it is little.
const ALLOCATED_PART: u32 = 16;
const ALLOCATED_UNIT: u32 = 16 << 10;
/// A batch that reserves space passes the WAL by, and waits for the journal of the file system. So
/// a log that has had so many batches reserves enough for as many again, within limits. If the
/// others wait for no flush, it doubles its file.
const ALLOCATED_BATCHES: u32 = 32;
const ALLOCATED_AHEAD_MAX: u32 = 1 << 20;

impl CommitBatch {
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.end - self.start)
    }
}

impl CommitWriter {
    /// The changes that are durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// The changes that may be answered: the durable ones, or those of a batch that is early.
    #[inline]
    pub(crate) fn answered(&self) -> u64 {
        self.answered.map_or(self.durable, |(changes, _)| changes)
    }

    pub(crate) fn has_unflushed_answers(&self) -> bool {
        self.answered.is_some()
    }

    pub(crate) fn fault(&self) -> Option<FileError> {
        self.fault
    }

    pub(crate) fn forget_fault(&mut self) {
        self.fault = None;
    }

    pub(crate) fn retry(&mut self) {
        self.is_flush_wanted |= self.fault.take().is_some();
    }

    /// The next sequence and the time of the last message, as far as they are durable.
    pub(crate) fn durable_end(&self) -> (Sequence, u64) {
        (self.durable_next, self.durable_last_time)
    }

    /// The files have all sequences before `next`.
    pub(super) fn begin_after(&mut self, next: Sequence, last_time: u64) {
        (self.durable_next, self.durable_last_time) = (next, last_time);
    }

    /// The stream's directory is gone, or could not be removed.
    pub(super) fn stream_is_removed(&mut self, error: Option<FileError>, changes: u64) {
        self.fault = error;
        if error.is_none() {
            self.durable = changes;
            self.answered = None;
        }
    }

    pub(crate) fn flush(&mut self) {
        self.is_flush_wanted = true;
    }

    /// Lets the next batch wait for its flush. Returns whether one is needed without any change.
    pub(crate) fn require_flush(&mut self, changes: u64) -> bool {
        self.needs_flush = true;
        self.is_batch_early && self.submitted == changes
    }

    pub(crate) fn hold_back(&mut self, is_held_back: bool) {
        self.is_held_back = is_held_back;
    }

    /// Whether all `changes` so far are durable, or in the batch in flight.
    pub(crate) fn has_all(&self, changes: u64) -> bool {
        self.submitted == changes && !self.is_held_back
    }

    /// The changes that make a message durable. `None` if no batch has taken the message.
    pub(crate) fn changes_for(&self, sequence: Sequence, orders: &Orders) -> Option<u64> {
        match (self.answered, orders.batch()) {
            _ if sequence < self.durable_next => Some(self.durable),
            (Some((changes, next)), _) if sequence < next => Some(changes),
            (_, Some(batch)) if sequence < batch.next => Some(batch.changes),
            _ => None,
        }
    }

    /// Takes the wish for a flush, if a batch can begin now. Returns whether the log's `changes`
    /// need one. While `is_cutting`, a checkpoint cuts the open segment to its length.
    pub(crate) fn take_flush(&mut self, changes: u64, is_cutting: bool, orders: &Orders) -> bool {
        let can_begin = !self.is_held_back && self.fault.is_none() && !is_cutting;
        if !self.is_flush_wanted || !can_begin || orders.batch().is_some() {
            return false;
        }
        self.is_flush_wanted = false;
        assert!(self.submitted <= changes, "positions ascend");
        self.submitted < changes
    }

    /// Begins a batch with so many changes. Returns the removals from `first` on that it must
    /// record.
    pub(crate) fn begin(&mut self, changes: u64, first: Sequence) -> Vec<RangeInclusive<Sequence>> {
        self.submitted = changes;
        self.is_batch_early = !std::mem::take(&mut self.needs_flush) && self.is_early;
        self.removed.take(first)
    }

    /// Ends the batch with its commit record, and orders its write. `first` is the first message.
    pub(crate) fn submit(
        &mut self,
        messages: &mut Messages,
        first: Sequence,
        cache: &mut Cache,
        orders: &mut Orders,
    ) {
        let (next, last_time) = (messages.next, messages.last_time);
        self.is_batch_early &= next - self.durable_next <= EARLY_BATCH_SEQUENCES_MAX;
        let previous = messages.segments.previous_of(messages.segments.len() - 1);
        let segment = messages.segments.back_mut().expect("one segment is open");
        let file = segment.file.as_ref().expect("a segment of a log in files");
        let start = file.submitted;
        assert_eq!(
            start,
            file.durable.max(HEAD_BYTES),
            "the batch before is durable"
        );
        let closed = segment.append_record(&Record::Commit(Commit {
            start,
            first,
            next,
            last_time,
        }));
        let end = segment.content.end();
        segment.content.seal();
        let mut pieces = segment.content.from(start);
        let base = segment.base;
        let file = segment.file.as_mut().expect("a segment of a log in files");
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        assert_eq!(bytes, (end - start) as usize, "a batch is whole in memory");
        let number = file.number;
        if let Some(closed) = closed {
            cache.add(number, closed);
        }
        file.submitted = end;
        let mut works = Vec::new();
        let mut offset = start;
        if file.durable == 0 {
            let head = Head {
                stream: orders.directory.number,
                number,
                salt: file.salt,
                base,
                last_time: self.durable_last_time,
                previous,
                is_copy: false,
            };
            pieces.insert(0, Bytes::from(head.to_bytes()));
            offset = 0;
            works.extend([(number, Work::Make), (number, Work::SyncDirectory)]);
        }
        if end > file.allocated {
            let wanted = match self.is_early {
                _ if self.batches < ALLOCATED_BATCHES => 0,
                true => end,
                false => (end / 2).min((end - start).saturating_mul(ALLOCATED_BATCHES)),
            };
            let ahead = wanted.min(ALLOCATED_AHEAD_MAX).max(end / ALLOCATED_PART);
            file.allocated = (end + ahead).next_multiple_of(ALLOCATED_UNIT);
            let bytes = file.allocated;
            works.push((number, Work::Allocate { bytes }));
        }
        works.push((number, Work::Write { offset, pieces }));
        works.push((number, Work::Sync));
        let batch = CommitBatch {
            file: number,
            start,
            end,
            changes: self.submitted,
            next,
            last_time,
        };
        orders.add(Purpose::CommitBatch(batch), works);
    }

    /// The kernel has the batch in flight, and its flush is still to come.
    pub(super) fn mark_written_early(&mut self, batch: &CommitBatch) {
        assert!(self.is_batch_early, "the batch need not wait for its flush");
        self.answered = Some((batch.changes, batch.next));
    }

    pub(super) fn mark_durable(&mut self, batch: CommitBatch, segments: &mut Segments) {
        assert!(self.durable <= batch.changes, "positions ascend");
        assert!(self.durable_next <= batch.next, "sequences ascend");
        assert!(
            self.answered() <= batch.changes,
            "it has all that is answered"
        );
        self.durable = batch.changes;
        self.answered = None;
        self.durable_next = batch.next;
        self.durable_last_time = batch.last_time;
        (self.failures, self.batches) = (0, self.batches.saturating_add(1));
        let file = segments.file_mut(batch.file);
        let file = file.expect("a segment stays while its batch is in flight");
        assert_eq!(
            file.durable.max(HEAD_BYTES),
            batch.start,
            "batches leave no gap"
        );
        file.durable = batch.end;
    }

    /// The batch in flight has failed. The next one takes its changes again.
    pub(super) fn mark_failed(&mut self, error: FileError) {
        self.failures += 1;
        // The first failure may be that of one file.
        self.fault = (self.failures > 1).then_some(error);
        (self.is_flush_wanted, self.needs_flush) = (true, true);
        self.submitted = self.durable;
    }

    pub(crate) fn check_invariants(&self, changes: u64, next: Sequence) {
        let Self {
            submitted,
            durable,
            durable_next,
            answered,
            // These have no rule here.
            is_flush_wanted: _,
            is_held_back: _,
            is_early: _,
            is_batch_early: _,
            needs_flush: _,
            durable_last_time: _,
            batches: _,
            failures: _,
            fault: _,
            removed: _,
        } = self;
        assert!(
            *durable.max(submitted) <= changes,
            "no later change counts as written"
        );
        assert!(
            *durable_next <= next,
            "no durable sequence is given out again"
        );
        assert!(
            answered.is_none_or(|it| it.0 <= changes && it.1 <= next),
            "no answered change is taken back"
        );
    }
}
