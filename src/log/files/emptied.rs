//! Removes files without live messages once nothing depends on them. A file is still needed if it
//! records the removal of a message in an older file, or holds a state (a named value). *Control
//! path.*

use super::Files;
use super::orders::{FileOpQueue, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileNumber, Work};
use crate::messages::Messages;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The files without live messages.
#[derive(Debug, Default)]
pub(crate) struct Emptied {
    /// The files awaiting removal, each with the number of changes that must be durable first. That
    /// number is `None` until the removal is scheduled.
    due: BTreeMap<FileNumber, Option<u64>>,
    /// Files whose removal failed. They may be gone, yet reappear after a crash, so their removal
    /// is retried before any other.
    failed: Vec<FileNumber>,
    /// The next sequence at the last `Log::retry` that found the open segment large and empty.
    spent_at: Option<Sequence>,
    /// Number of times that a segment has lost its last message.
    pub(crate) count: u64,
    /// Files that the log had dropped, but that reappeared in its directory. They are quarantined
    /// instead of deleted.
    pub(crate) unexpected: BTreeSet<FileNumber>,
}

/// Size at which an open segment without messages is replaced by a new file.
const SPENT_BYTES: u32 = 256 << 10;

impl Emptied {
    pub(super) fn removal_has_failed(&mut self, files: Vec<FileNumber>) {
        self.failed = files;
    }

    /// Records that a segment has lost its last message.
    pub(crate) fn add(&mut self, file: FileNumber) {
        self.due.entry(file).or_default();
        self.count += 1;
    }

    pub(crate) fn among(&self, files: Range<FileNumber>) -> impl Iterator<Item = FileNumber> {
        self.due.range(files).map(|(file, _)| *file)
    }

    /// The newest empty file before `file`.
    pub(super) fn newest_before(&self, file: FileNumber) -> Option<FileNumber> {
        self.due.range(..file).next_back().map(|(file, _)| *file)
    }

    /// Whether the open segment is drained (large, but without live messages), and already was at
    /// the previous call, with no message appended since. Without this delay, a work queue that
    /// keeps up would constantly get new files.
    pub(crate) fn stays_spent(&mut self, messages: &Messages) -> bool {
        let spent_at = messages.segments.is_spent().then_some(messages.next);
        let before = std::mem::replace(&mut self.spent_at, spent_at);
        spent_at.is_some() && before == spent_at
    }

    /// Returns the closed files that may be removed next, each with the changes that must be
    /// durable first. Returns `None` if there are none, or another removal is in flight. Resubmits
    /// a failed removal.
    pub(crate) fn candidates(
        &mut self,
        segments: &Segments,
        orders: &mut FileOpQueue,
    ) -> Option<Vec<(FileNumber, Option<u64>)>> {
        if !self.failed.is_empty() {
            let again = std::mem::take(&mut self.failed);
            self.remove(again, orders);
            return None;
        }
        let is_removal = |purpose: &Purpose| matches!(purpose, Purpose::Remove(_));
        if self.due.is_empty() || orders.purposes().any(is_removal) {
            return None;
        }
        let last = segments.back().map_or(FileNumber(0), Segment::number);
        Some(
            self.due
                .range(..last)
                .map(|(number, due)| (*number, *due))
                .collect(),
        )
    }

    /// Allows `file` to be removed once `changes` changes are durable.
    pub(crate) fn schedule(&mut self, file: FileNumber, changes: u64) {
        self.due.insert(file, Some(changes));
    }

    pub(crate) fn forget(&mut self, file: FileNumber) {
        self.due.remove(&file);
    }

    pub(crate) fn remove(&mut self, numbers: Vec<FileNumber>, orders: &mut FileOpQueue) {
        let Some(any) = numbers.first().copied() else {
            return;
        };
        for number in &numbers {
            self.due.remove(number);
        }
        let unexpected = &self.unexpected;
        let works = numbers.iter().map(|number| {
            if unexpected.contains(number) {
                (*number, Work::Quarantine)
            } else {
                (*number, Work::Remove)
            }
        });
        let works = works.chain([(any, Work::SyncDirectory)]).collect();
        orders.add(Purpose::Remove(numbers), works);
    }
}

impl Segments {
    /// Whether the open segment is large but has no live messages.
    pub(crate) fn is_spent(&self) -> bool {
        let open = self.back();
        open.is_some_and(|open| open.alive() == 0 && open.removed_bytes() > SPENT_BYTES)
    }
}

impl Files {
    /// Whether the file of the segment at `index` must stay until the leftovers of a failed batch
    /// are cleaned up. Only its header records where the previous segment ends, and that no file
    /// lies in between.
    pub(crate) fn has_leftovers_at(&self, segments: &Segments, index: usize) -> bool {
        let number = segments[index].number();
        let before = index.checked_sub(1).and_then(|before| segments.get(before));
        let before = before.and_then(|segment| segment.file.as_ref());
        let between = before.map_or(FileNumber(0), |file| file.number)..number;
        before.is_some_and(|file| file.has_leftovers)
            || self.leftovers.has_stray_among(between)
            || self.leftovers.has_tail(number)
    }

    /// Whether a batch, erasure, view or compaction is using `file`.
    pub(crate) fn is_in_use(&self, file: FileNumber) -> bool {
        self.orders.batch().is_some_and(|batch| batch.file == file)
            || self.eraser.has_any_in(file, &self.orders)
            || self.viewed.has(file)
            || self.compactor.has(file)
    }
}
