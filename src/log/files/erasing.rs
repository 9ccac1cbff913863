//! Overwrites the bytes of messages that clients have deleted, and the holes (damaged byte ranges)
//! that a replica repairs with patches. *Control path.*
//!
//! An empty record replaces the message, so the surrounding records stay valid.
//!
//! Invariants:
//!
//! - The removal is durable first. So if a crash tears the overwriting record, the message is not
//!   reported as lost.
//! - No record of the last batch is overwritten, because a damaged last batch looks torn and
//!   recovery would truncate it. If no other batch follows, an empty one is written.
//! - The removal's batch records the pending erasure, and no checkpoint covers that batch until the
//!   erasure is done. The next start thus completes any erasure that a crash interrupted.

use super::holes::{Patch, ShortSegment};
use super::requests::{FileOpQueue, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileNumber, FileOpKind, FilePosition, FileRange};
use crate::format::ranges::Ranges;
use crate::format::record::{self, Salt};
use crate::messages::segment::OffsetMap;
use crate::messages::segments::Segments;
use std::ops::{Range, RangeInclusive};
use trunkline_base::cold::SortCold;

/// The pending overwrites.
#[derive(Debug, Default)]
pub(crate) struct Eraser {
    pending: Vec<Erasure>,
    /// The sequences to erase that no commit batch has recorded yet.
    unrecorded: Ranges,
    /// Where the last durable commit batch starts.
    last_batch: FilePosition,
}

/// A byte range to overwrite: a removed message's record, or part of a hole.
#[derive(Clone, Debug)]
pub(crate) struct Erasure {
    pub(crate) file: FileNumber,
    range: Range<u32>,
    /// The number of changes that must be durable first.
    required_changes: u64,
    /// The bytes to write, for a repair.
    patch: Option<Box<Patch>>,
}

impl Erasure {
    fn from_patch(file: FileNumber, patch: Patch, required_changes: u64) -> Erasure {
        Erasure {
            file,
            range: patch.range(),
            required_changes,
            patch: Some(Box::new(patch)),
        }
    }

    fn is_before(&self, position: FilePosition) -> bool {
        (self.file, self.range.start) < (position.file, position.offset)
    }

    /// The write that performs the erasure in a segment with this `salt`.
    fn to_write(&self, salt: Salt) -> FileOpKind {
        let offset = self.range.start;
        let bytes = match &self.patch {
            None => record::erased(self.range.len(), salt, offset),
            Some(patch) => {
                let mut bytes = patch.records.clone();
                record::seal_all(&mut bytes, salt, offset);
                bytes.extend_from_slice(&patch.trailer);
                bytes
            }
        };
        let chunks = vec![bytes.into()];
        FileOpKind::Write { offset, chunks }
    }
}

impl Eraser {
    /// Schedules a message to be overwritten once `required_changes` changes are durable.
    pub(crate) fn add(&mut self, sequence: Sequence, location: FileRange, required_changes: u64) {
        self.unrecorded.add(sequence, sequence);
        self.add_recorded(location, required_changes);
    }

    /// Schedules an erasure that is already recorded in the files.
    pub(crate) fn add_recorded(&mut self, location: FileRange, required_changes: u64) {
        self.pending.push(Erasure {
            file: location.file,
            range: location.range,
            required_changes,
            patch: None,
        });
    }

    /// Schedules a patch to be written once `required_changes` changes are durable.
    pub(crate) fn add_patch(&mut self, file: FileNumber, patch: Patch, required_changes: u64) {
        self.pending
            .push(Erasure::from_patch(file, patch, required_changes));
    }

    /// Extends each of `segments` to its former length by writing its last byte. This counts as a
    /// patch.
    pub(crate) fn pad_segments(&self, segments: &[ShortSegment], requests: &mut FileOpQueue) {
        for segment in segments {
            let offset = segment.length - 1;
            // Not zero, because opening a log removes a file that holds only zeros.
            let padding = vec![u8::MAX];
            let chunks = vec![padding.clone().into()];
            let mut ops = Vec::new();
            if segment.is_missing {
                ops.push((segment.file, FileOpKind::Create));
            }
            ops.push((segment.file, FileOpKind::Write { offset, chunks }));
            ops.push((segment.file, FileOpKind::Sync));
            ops.push((segment.file, FileOpKind::SyncDirectory));

            let patch = Patch {
                offset,
                records: Vec::new(),
                trailer: padding,
            };
            let erasure = Erasure::from_patch(segment.file, patch, 0);
            requests.add(Purpose::Erase(vec![erasure]), ops);
        }
    }

    /// Whether any patch is pending or in flight.
    pub(crate) fn has_patches(&self, requests: &FileOpQueue) -> bool {
        let mut erasures = self.pending.iter().chain(requests.erasures());
        erasures.any(|erasure| erasure.patch.is_some())
    }

    /// Takes the pending erasures that the next batch must record.
    pub(super) fn take_unrecorded(&mut self) -> Vec<RangeInclusive<Sequence>> {
        self.unrecorded.take(0)
    }

    /// Whether a message removed by the first `changes` changes still has to be overwritten.
    pub(super) fn has_any_up_to(&self, changes: u64, requests: &FileOpQueue) -> bool {
        let mut erasures = self.pending.iter().chain(requests.erasures());
        erasures.any(|erasure| erasure.required_changes <= changes)
    }

    /// Whether an overwrite in `file` is pending or in flight.
    pub(super) fn has_any_in(&self, file: FileNumber, requests: &FileOpQueue) -> bool {
        let mut erasures = self.pending.iter().chain(requests.erasures());
        erasures.any(|erasure| erasure.file == file)
    }

    /// Whether a further batch must be written, because a due erasure lies in the last batch and no
    /// batch is in flight.
    #[inline]
    pub(crate) fn needs_batch(&self, durable_changes: u64, requests: &FileOpQueue) -> bool {
        self.pending.iter().any(|erasure| {
            erasure.required_changes <= durable_changes && !erasure.is_before(self.last_batch)
        }) && requests.batch().is_none()
    }

    pub(crate) fn handle_batch_durable(&mut self, file: FileNumber, offset: u32) {
        self.last_batch = FilePosition { file, offset };
    }

    pub(super) fn retry_later(&mut self, erasures: Vec<Erasure>) {
        // Keep the order, so that a patch precedes a later erasure of its message.
        self.pending.splice(..0, erasures);
    }

    /// Updates the offsets after `file` was compacted.
    pub(super) fn handle_file_replaced(&mut self, file: FileNumber, copied: &OffsetMap) {
        self.pending.retain_mut(|erasure| {
            if erasure.file != file {
                return true;
            }
            let Some(new_offset) = copied.new_offset(erasure.range.start) else {
                // The copy does not have the record.
                return false;
            };
            erasure.range = new_offset..new_offset + (erasure.range.end - erasure.range.start);
            true
        });
    }

    /// Submits the erasures that are due once `durable_changes` changes are durable, except those
    /// in busy files.
    pub(crate) fn submit_due(
        &mut self,
        segments: &Segments,
        durable_changes: u64,
        is_busy: impl Fn(FileNumber) -> bool,
        requests: &mut FileOpQueue,
    ) {
        if self.pending.is_empty() || requests.erasures().next().is_some() {
            return;
        }

        let due = self.pending.extract_if(.., |erasure| {
            erasure.required_changes <= durable_changes
                && erasure.is_before(self.last_batch)
                && !is_busy(erasure.file)
        });
        let mut due: Vec<Erasure> = due.collect();
        let file_of = |erasure: &Erasure| segments.by_file(erasure.file)?.file.as_ref();
        // The data of a failed batch is already gone.
        due.retain(|erasure| {
            file_of(erasure).is_some_and(|file| erasure.range.end <= file.durable)
        });
        due.sort_cold_by_key(|erasure| erasure.file);

        let mut ops = Vec::new();
        for erasures in due.chunk_by(|left, right| left.file == right.file) {
            let Some(file) = file_of(&erasures[0]) else {
                continue;
            };

            // Before a patch, a void checkpoint was written, which forces the next start to read
            // all segments. Sync the directory, so that this checkpoint survives any crash that the
            // patch survives.
            if erasures.iter().any(|erasure| erasure.patch.is_some()) {
                ops.push((file.number, FileOpKind::SyncDirectory));
            }
            for erasure in erasures {
                ops.push((file.number, erasure.to_write(file.salt)));
            }
            ops.push((file.number, FileOpKind::Sync));
        }
        if !ops.is_empty() {
            requests.add(Purpose::Erase(due), ops);
        }
    }
}
