//! Writes a log's changes to its open segment in commit batches (group commit). *Hot path.*
//!
//! Changes since the last *commit batch* are buffered at the end of the open segment. A batch
//! writes all of them and fsyncs the file, as linked operations. At most one fsync is in flight, so
//! batches grow while the disk is busy.
//!
//! A batch ends with a commit record, because a record at its start would need the batch's length
//! in advance. A batch without a valid commit record is ignored, which makes it atomic. The record
//! holds the offset up to which the segment was durable when the batch started.
//!
//! With `durability: written`, a batch is acknowledged as soon as it is in the page cache. Later
//! batches need not wait for its fsync either. They are *unsynced*: each is only written, and the
//! next synced batch covers them.
//!
//! ```text
//!            a              b          c          d
//! ─ durable ─┤ synced batch │ unsynced │ unsynced │ next synced batch │
//! commit record names:      a          a          a                   b
//! ```
//!
//! Only the open segment has a preallocated tail, which is a sixteenth of its length. After 32
//! batches, the tail may grow to half of that length, or to all of it with `written`, up to 1 MiB.
//!
//! Invariants:
//!
//! - Everything before the offset in a commit record was durable when the record was written, so
//!   recovery can distinguish a torn batch from damage.
//! - At most one write is in flight, so a killed process leaves no hole.
//! - A file whose fsync failed is never written again. Data that was not durable moves to a new
//!   file.
//! - An acknowledged batch stays in memory until it, or its copy, is durable.

use super::cache::Cache;
use super::requests::{FileOpQueue, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileError, FileNumber, FileOpKind};
use crate::format::head::{HEAD_BYTES, SegmentHeader};
use crate::format::ranges::Ranges;
use crate::format::record::{Commit, Record};
use crate::messages::Messages;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use bytes::Bytes;
use std::ops::RangeInclusive;

/// Maximum number of sequences that may be acknowledged before their fsync, because after a power
/// cut, the stream skips only a bounded number of sequences to avoid reusing them.
pub const EARLY_BATCH_SEQUENCES_MAX: u64 = 1 << 15;

/// Writes a log's changes in commit batches, and tracks how much is written and durable.
#[derive(Debug, Default)]
pub(crate) struct CommitWriter {
    is_flush_requested: bool,
    /// Whether the owner is in the middle of a change that must go into a single batch.
    is_paused: bool,
    /// Whether batches may be acknowledged once they are in the page cache.
    pub(crate) allows_early_ack: bool,
    /// Whether the last batch may be acknowledged early. `requires_sync` forbids it for the next
    /// one.
    pub(crate) is_batch_acked_early: bool,
    requires_sync: bool,
    /// Whether the last write was acknowledged, so that an unsynced batch may follow it.
    is_write_acked: bool,
    /// Number of changes in the synced batches submitted so far.
    submitted_changes: u64,
    /// Number of changes in the batches of either kind submitted so far.
    batched_changes: u64,
    /// The end offset of the written unsynced batches that no synced batch covers yet.
    unsynced_end: Option<u32>,
    /// Number of durable changes. The next two fields describe the log after them.
    durable: u64,
    durable_next: Sequence,
    durable_last_time: u64,
    early_ack: Option<EarlyAck>,
    /// Number of batches since the log was opened.
    batch_count: u32,
    /// Number of consecutive failed batches.
    failures: u32,
    error: Option<FileError>,
    /// Messages removed since the last batch.
    pub(crate) removed: Ranges,
}

/// The end of a batch that is acknowledged but not durable.
#[derive(Clone, Copy, Debug)]
struct EarlyAck {
    changes: u64,
    next: Sequence,
}

/// Whether a batch ends with an fsync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchKind {
    Synced,
    /// A batch that is written while an earlier batch's fsync is in flight.
    Unsynced,
}

/// A batch in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitBatch {
    pub(crate) file: FileNumber,
    /// The segment was durable up to this offset when the batch started.
    pub(crate) start: u32,
    end: u32,
    pub(crate) changes: u64,
    next: Sequence,
    last_time: u64,
}

/// The minimum preallocation for a growing file is its length divided by this. The new size is
/// rounded up to [`PREALLOC_UNIT`]. No limit accounts for that space, so it is kept small.
const PREALLOC_DIVISOR: u32 = 16;
const PREALLOC_UNIT: u32 = 16 << 10;
/// A batch that preallocates is slow: it bypasses the write-ahead log, and waits for the file
/// system's journal. Once a log has written this many batches, it therefore preallocates enough for
/// the same number of further batches, within limits. If its batches are acknowledged early, it
/// doubles the file instead.
const PREALLOC_BATCHES: u32 = 32;
const PREALLOC_BYTES_MAX: u32 = 1 << 20;

impl CommitBatch {
    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.end - self.start)
    }
}

impl CommitWriter {
    /// The number of durable changes.
    pub(crate) fn durable(&self) -> u64 {
        self.durable
    }

    /// The number of changes that may be acknowledged: the durable ones, plus those of an early
    /// batch.
    #[inline]
    pub(crate) fn acked(&self) -> u64 {
        self.early_ack.map_or(self.durable, |ack| ack.changes)
    }

    pub(crate) fn has_unsynced_acks(&self) -> bool {
        self.early_ack.is_some()
    }

    /// Whether the open segment's file has batches that no fsync covers.
    pub(crate) fn has_unsynced(&self) -> bool {
        self.unsynced_end.is_some()
    }

    pub(crate) fn error(&self) -> Option<FileError> {
        self.error
    }

    pub(crate) fn clear_error(&mut self) {
        self.error = None;
    }

    pub(crate) fn retry(&mut self) {
        self.is_flush_requested |= self.error.take().is_some();
    }

    /// The next sequence, as of the durable changes.
    pub(crate) fn durable_next(&self) -> Sequence {
        self.durable_next
    }

    /// The last message's time, as of the durable changes.
    pub(super) fn durable_last_time(&self) -> u64 {
        self.durable_last_time
    }

    /// Starts from files that contain all sequences before `next`.
    pub(super) fn start_after(&mut self, next: Sequence, last_time: u64) {
        self.durable_next = next;
        self.durable_last_time = last_time;
    }

    /// Handles the result of removing the stream's directory.
    pub(super) fn handle_stream_removed(&mut self, error: Option<FileError>, changes: u64) {
        self.error = error;
        if error.is_none() {
            self.durable = changes;
            self.early_ack = None;
        }
    }

    pub(crate) fn request_flush(&mut self) {
        self.is_flush_requested = true;
    }

    /// Makes the next batch wait for its fsync. Returns whether a batch is needed even without new
    /// changes.
    pub(crate) fn require_sync(&mut self, changes: u64) -> bool {
        self.requires_sync = true;
        self.is_batch_acked_early && self.batched_changes == changes
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Whether all `changes` so far are durable or in the in-flight batch.
    pub(crate) fn has_submitted_all(&self, changes: u64) -> bool {
        self.submitted_changes == changes && !self.is_paused
    }

    /// The change count at which a message is durable. `None` if it is not in any batch yet.
    pub(crate) fn changes_for(&self, sequence: Sequence, requests: &FileOpQueue) -> Option<u64> {
        if sequence < self.durable_next {
            return Some(self.durable);
        }
        if let Some(ack) = self.early_ack
            && sequence < ack.next
        {
            return Some(ack.changes);
        }
        let batch = requests.batch()?;
        (sequence < batch.next).then_some(batch.changes)
    }

    /// Returns the kind of batch to start now, if any. `is_truncating` means that a checkpoint is
    /// truncating the open segment.
    pub(crate) fn next_batch(
        &mut self,
        changes: u64,
        is_truncating: bool,
        messages: &Messages,
        requests: &FileOpQueue,
    ) -> Option<BatchKind> {
        if !self.is_flush_requested || self.is_paused || self.error.is_some() || is_truncating {
            return None;
        }

        assert!(self.batched_changes <= changes, "positions ascend");
        let Some(in_flight) = requests.batch() else {
            self.is_flush_requested = false;
            return (self.submitted_changes < changes).then_some(BatchKind::Synced);
        };

        // Leave the flush requested, so that a synced batch follows as soon as possible.
        let can_ack_early = self.is_write_acked
            && self.allows_early_ack
            && !self.requires_sync
            && messages.next - self.durable_next <= EARLY_BATCH_SEQUENCES_MAX
            && messages.segments.back().map(Segment::number) == Some(in_flight.file);
        (can_ack_early && self.batched_changes < changes).then_some(BatchKind::Unsynced)
    }

    /// Starts a batch with all changes up to `changes`. Returns the removals, from `first_seq` on,
    /// that it must record.
    pub(crate) fn start_batch(
        &mut self,
        kind: BatchKind,
        changes: u64,
        first_seq: Sequence,
    ) -> Vec<RangeInclusive<Sequence>> {
        if kind == BatchKind::Synced {
            self.submitted_changes = changes;
        }
        self.batched_changes = changes;
        self.is_write_acked = false;
        self.is_batch_acked_early =
            !std::mem::take(&mut self.requires_sync) && self.allows_early_ack;
        self.removed.take(first_seq)
    }

    /// Appends the batch's commit record, and submits its write. `first_seq` is the log's first
    /// sequence.
    pub(crate) fn submit(
        &mut self,
        kind: BatchKind,
        messages: &mut Messages,
        first_seq: Sequence,
        cache: &mut Cache,
        requests: &mut FileOpQueue,
    ) {
        let next = messages.next;
        let last_time = messages.last_time;
        self.is_batch_acked_early &= next - self.durable_next <= EARLY_BATCH_SEQUENCES_MAX;

        let previous = messages.segments.previous_of(messages.segments.len() - 1);
        let segment = messages.segments.open_mut();
        let file = segment.file.as_ref().expect("the log uses file storage");
        let number = file.number;
        let start = file.durable.max(HEAD_BYTES);
        assert!(
            kind == BatchKind::Unsynced || start == file.submitted,
            "the synced batch before is durable"
        );
        let mut offset = self.unsynced_end.unwrap_or(file.submitted);

        // End the batch, and collect everything that is not written yet.
        let commit = Commit {
            start,
            first: first_seq,
            next,
            last_time,
        };
        if let Some(closed_chunk) = segment.append_record(&Record::Commit(commit)) {
            cache.add_written(number, closed_chunk);
        }
        let end = segment.content.end();
        segment.content.seal();
        let mut chunks = segment.content.bytes_from(offset);
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        assert_eq!(bytes, (end - offset) as usize, "a batch is whole in memory");

        // A segment's first batch also creates the file, and writes its header.
        let file = segment.file.as_mut().expect("the log uses file storage");
        let mut ops = Vec::with_capacity(2);
        if file.durable == 0 {
            let header = SegmentHeader {
                stream: requests.directory.number,
                number,
                salt: file.salt,
                base: segment.base,
                last_time: self.durable_last_time,
                previous,
                is_compacted: false,
            };
            chunks.insert(0, Bytes::from(header.to_bytes()));
            offset = 0;
            ops.push((number, FileOpKind::Create));
            ops.push((number, FileOpKind::SyncDirectory));
        }

        if end > file.allocated {
            file.allocated = self.preallocated_length(start, end);
            let bytes = file.allocated;
            ops.push((number, FileOpKind::Allocate { bytes }));
        }
        ops.push((number, FileOpKind::Write { offset, chunks }));

        let batch = CommitBatch {
            file: number,
            start,
            end,
            changes: self.batched_changes,
            next,
            last_time,
        };
        let purpose = match kind {
            BatchKind::Synced => {
                file.submitted = end;
                self.unsynced_end = None;
                ops.push((number, FileOpKind::Sync));
                Purpose::CommitBatch(batch)
            }
            BatchKind::Unsynced => Purpose::UnsyncedBatch(batch),
        };
        requests.add(purpose, ops);
    }

    /// The length to allocate for a file that the batch at `start..end` has outgrown.
    fn preallocated_length(&self, start: u32, end: u32) -> u32 {
        let target_bytes = if self.batch_count < PREALLOC_BATCHES {
            0
        } else if self.allows_early_ack {
            end
        } else {
            (end / 2).min((end - start).saturating_mul(PREALLOC_BATCHES))
        };
        let tail_bytes = target_bytes
            .min(PREALLOC_BYTES_MAX)
            .max(end / PREALLOC_DIVISOR);
        (end + tail_bytes).next_multiple_of(PREALLOC_UNIT)
    }

    /// Records that a batch is in the page cache, and may be acknowledged before its fsync.
    pub(super) fn mark_written_early(&mut self, batch: &CommitBatch) {
        // An unsynced batch can complete after the preceding fsync has failed.
        if self.failures > 0 {
            return;
        }
        assert!(
            self.is_batch_acked_early,
            "the batch need not wait for its flush"
        );

        let CommitBatch { changes, next, .. } = *batch;
        self.early_ack = Some(EarlyAck { changes, next });
        self.is_write_acked = true;
    }

    /// Handles a completed unsynced write. After a failure, the next synced batch writes its data
    /// again.
    pub(super) fn finish_unsynced(&mut self, batch: &CommitBatch, is_written: bool) {
        if is_written && self.failures == 0 {
            self.unsynced_end = Some(batch.end);
        }
    }

    pub(super) fn mark_durable(&mut self, batch: CommitBatch, segments: &mut Segments) {
        assert!(self.durable <= batch.changes, "positions ascend");
        assert!(self.durable_next <= batch.next, "sequences ascend");
        self.durable = batch.changes;
        self.durable_next = batch.next;
        self.durable_last_time = batch.last_time;
        self.failures = 0;
        self.batch_count = self.batch_count.saturating_add(1);

        self.early_ack.take_if(|ack| ack.changes <= batch.changes);
        assert!(
            self.early_ack.is_none() || self.unsynced_end.is_some(),
            "only unsynced batches are answered beyond it"
        );

        let file = segments
            .file_mut(batch.file)
            .expect("a segment stays while its batch is in flight");
        assert_eq!(
            file.durable.max(HEAD_BYTES),
            batch.start,
            "batches leave no gap"
        );
        file.durable = batch.end;
    }

    /// Records that the in-flight batch failed. The next batch includes its changes again.
    pub(super) fn mark_failed(&mut self, error: FileError) {
        self.failures += 1;
        // A first failure may be specific to one file, so it is not reported yet.
        self.error = (self.failures > 1).then_some(error);

        self.is_flush_requested = true;
        self.requires_sync = true;
        self.submitted_changes = self.durable;
        self.batched_changes = self.durable;
        self.is_write_acked = false;
        self.unsynced_end = None;
    }

    pub(crate) fn check_invariants(&self, changes: u64, next: Sequence) {
        let Self {
            submitted_changes,
            batched_changes,
            durable,
            durable_next,
            early_ack,
            // No invariants are checked for these.
            is_flush_requested: _,
            is_paused: _,
            allows_early_ack: _,
            is_batch_acked_early: _,
            requires_sync: _,
            is_write_acked: _,
            unsynced_end: _,
            durable_last_time: _,
            batch_count: _,
            failures: _,
            error: _,
            removed: _,
        } = self;

        assert!(
            submitted_changes <= batched_changes && *durable.max(batched_changes) <= changes,
            "no later change counts as written"
        );
        assert!(
            *durable_next <= next,
            "no durable sequence is given out again"
        );
        assert!(
            early_ack.is_none_or(|ack| ack.changes <= changes && ack.next <= next),
            "no answered change is taken back"
        );
    }
}
