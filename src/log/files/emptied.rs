//! Removes files without live messages once nothing depends on them. A file is still needed if it
//! records the removal of a message in an older file, or holds a state (a named value). *Control
//! path.*
//!
//! An open segment of more than 256 KiB that has no messages is removed after about 2 s.

use super::Files;
use super::requests::{FileOpQueue, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::messages::Messages;
use crate::messages::segments::Segments;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The files without live messages.
#[derive(Debug, Default)]
pub(crate) struct EmptyFiles {
    /// The files awaiting removal, each with the number of changes that must be durable first. That
    /// number is `None` until the removal is scheduled.
    pending: BTreeMap<FileNumber, Option<u64>>,
    /// Files whose removal failed. They may be gone, yet reappear after a crash, so their removal
    /// is retried before any other.
    failed: Vec<FileNumber>,
    /// The next sequence at the last `Log::retry` that found the open segment large and empty.
    drained_at: Option<Sequence>,
    /// Number of times that a segment has lost its last message.
    pub(crate) emptied_count: u64,
    /// Files that the log had dropped, but that reappeared in its directory. They are quarantined
    /// instead of deleted.
    pub(crate) unexpected: BTreeSet<FileNumber>,
}

/// A closed file without live messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemovalCandidate {
    pub(crate) number: FileNumber,
    /// The number of changes that must be durable first, once the removal is scheduled.
    pub(crate) required_changes: Option<u64>,
}

/// Size at which an open segment without messages is replaced by a new file.
const DRAINED_SEGMENT_BYTES: u32 = 256 << 10;

impl EmptyFiles {
    pub(super) fn record_failed_removal(&mut self, files: Vec<FileNumber>) {
        self.failed = files;
    }

    /// Records that a segment has lost its last message.
    pub(crate) fn add(&mut self, file: FileNumber) {
        self.pending.entry(file).or_default();
        self.emptied_count += 1;
    }

    pub(crate) fn files_in(&self, files: Range<FileNumber>) -> impl Iterator<Item = FileNumber> {
        self.pending.range(files).map(|(file, _)| *file)
    }

    /// The newest empty file before `file`.
    pub(super) fn newest_before(&self, file: FileNumber) -> Option<FileNumber> {
        let (newest, _) = self.pending.range(..file).next_back()?;
        Some(*newest)
    }

    /// Whether the open segment is drained (large, but without live messages), and already was at
    /// the previous call, with no message appended since. Without this delay, a work queue that
    /// keeps up would constantly get new files.
    pub(crate) fn poll_drained(&mut self, messages: &Messages) -> bool {
        let drained_at = messages.segments.is_drained().then_some(messages.next);
        let previous = std::mem::replace(&mut self.drained_at, drained_at);
        drained_at.is_some() && previous == drained_at
    }

    /// Returns the closed files that may be removed next. Returns `None` if there are none, or
    /// another removal is in flight. Resubmits a failed removal.
    pub(crate) fn poll_closed(
        &mut self,
        segments: &Segments,
        requests: &mut FileOpQueue,
    ) -> Option<Vec<RemovalCandidate>> {
        if !self.failed.is_empty() {
            let failed = std::mem::take(&mut self.failed);
            self.remove(failed, requests);
            return None;
        }
        if self.pending.is_empty()
            || requests.has_any(|purpose| matches!(purpose, Purpose::Remove(_)))
        {
            return None;
        }

        let closed = self.pending.range(..segments.open().number());
        let candidates = closed.map(|(&number, &required_changes)| RemovalCandidate {
            number,
            required_changes,
        });
        Some(candidates.collect())
    }

    /// Allows `file` to be removed once `changes` changes are durable.
    pub(crate) fn schedule(&mut self, file: FileNumber, changes: u64) {
        self.pending.insert(file, Some(changes));
    }

    pub(crate) fn cancel(&mut self, file: FileNumber) {
        self.pending.remove(&file);
    }

    pub(crate) fn remove(&mut self, numbers: Vec<FileNumber>, requests: &mut FileOpQueue) {
        let Some(first) = numbers.first().copied() else {
            return;
        };

        let mut ops = Vec::with_capacity(numbers.len() + 1);
        for number in &numbers {
            self.pending.remove(number);
            if self.unexpected.contains(number) {
                ops.push((*number, FileOpKind::Quarantine));
            } else {
                ops.push((*number, FileOpKind::Remove));
            }
        }
        ops.push((first, FileOpKind::SyncDirectory));
        requests.add(Purpose::Remove(numbers), ops);
    }
}

impl Segments {
    /// Whether the open segment is large but has no live messages.
    pub(crate) fn is_drained(&self) -> bool {
        let open = self.back();
        open.is_some_and(|open| open.alive() == 0 && open.removed_bytes() > DRAINED_SEGMENT_BYTES)
    }
}

impl Files {
    /// Whether the file of the segment at `index` must stay until the leftovers of a failed batch
    /// are cleaned up. Only its header records where the previous segment ends, and that no file
    /// lies in between.
    pub(crate) fn has_leftovers_at(&self, segments: &Segments, index: usize) -> bool {
        let number = segments[index].number();
        let previous = index
            .checked_sub(1)
            .and_then(|previous| segments[previous].file.as_ref());
        let gap = previous.map_or(FileNumber(0), |file| file.number)..number;
        previous.is_some_and(|file| file.has_leftovers)
            || self.leftovers.has_stray_in(gap)
            || self.leftovers.has_tail(number)
    }

    /// Whether a batch, erasure, view or compaction is using `file`.
    pub(crate) fn is_in_use(&self, file: FileNumber) -> bool {
        self.requests
            .batch()
            .is_some_and(|batch| batch.file == file)
            || self.eraser.has_any_in(file, &self.requests)
            || self.files_in_views.contains(file)
            || self.compactor.is_working_on(file)
    }
}
