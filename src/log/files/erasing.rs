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
use super::orders::{FileOpQueue, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileNumber, Work};
use crate::format::ranges::Ranges;
use crate::format::record;
use crate::messages::segment::Copied;
use crate::messages::segments::Segments;
use std::ops::{Range, RangeInclusive};
use trunkline_base::cold::SortCold;

/// The pending overwrites.
#[derive(Debug, Default)]
pub(crate) struct Eraser {
    waiting: Vec<Erasure>,
    /// The sequences to erase that no commit batch has recorded yet.
    unrecorded: Ranges,
    /// The file and offset at which the last durable commit batch starts.
    last_batch: (FileNumber, u32),
}

/// A byte range to overwrite: a removed message's record, or part of a hole.
#[derive(Clone, Debug)]
pub(crate) struct Erasure {
    pub(crate) file: FileNumber,
    range: Range<u32>,
    /// The number of changes that must be durable first.
    due: u64,
    /// The bytes to write, for a repair.
    patch: Option<Box<Patch>>,
}

impl Eraser {
    /// Schedules a message to be overwritten once `due` changes are durable.
    pub(crate) fn add(&mut self, sequence: Sequence, place: (FileNumber, Range<u32>), due: u64) {
        self.unrecorded.add(sequence, sequence);
        self.add_recorded(place, due);
    }

    /// Schedules an erasure that is already recorded in the files.
    pub(crate) fn add_recorded(&mut self, (file, range): (FileNumber, Range<u32>), due: u64) {
        self.waiting.push(Erasure {
            file,
            range,
            due,
            patch: None,
        });
    }

    /// Schedules a patch to be written once `due` changes are durable.
    pub(crate) fn add_patch(&mut self, file: FileNumber, patch: Patch, due: u64) {
        let range = patch.place();
        let patch = Some(Box::new(patch));
        self.waiting.push(Erasure {
            file,
            range,
            due,
            patch,
        });
    }

    /// Extends each of `segments` to its former length by writing its last byte. This counts as a
    /// patch.
    pub(crate) fn pad(&self, segments: &[ShortSegment], orders: &mut FileOpQueue) {
        for segment in segments {
            let offset = segment.length - 1;
            // Not zero, because opening a log removes a file that holds only zeros.
            let rest = vec![u8::MAX];
            let pieces = vec![rest.clone().into()];
            let make = segment.is_missing.then_some(Work::Make);
            let write = [
                Work::Write { offset, pieces },
                Work::Sync,
                Work::SyncDirectory,
            ];
            let works = make
                .into_iter()
                .chain(write)
                .map(|work| (segment.file, work));
            let patch = Patch {
                offset,
                records: Vec::new(),
                rest,
            };
            let erasure = Erasure {
                file: segment.file,
                range: patch.place(),
                due: 0,
                patch: Some(Box::new(patch)),
            };
            orders.add(Purpose::Erase(vec![erasure]), works.collect());
        }
    }

    /// Whether any patch is pending or in flight.
    pub(crate) fn has_patches(&self, orders: &FileOpQueue) -> bool {
        let mut all = self.waiting.iter().chain(orders.erasures());
        all.any(|erasure| erasure.patch.is_some())
    }

    /// Takes the pending erasures that the next batch must record.
    pub(super) fn take_unrecorded(&mut self) -> Vec<RangeInclusive<Sequence>> {
        self.unrecorded.take(0)
    }

    /// Whether a message removed by the first `changes` changes still has to be overwritten.
    pub(super) fn has_any_up_to(&self, changes: u64, orders: &FileOpQueue) -> bool {
        let mut all = self.waiting.iter().chain(orders.erasures());
        all.any(|erasure| erasure.due <= changes)
    }

    /// Whether an overwrite in `file` is pending or in flight.
    pub(super) fn has_any_in(&self, file: FileNumber, orders: &FileOpQueue) -> bool {
        let mut all = self.waiting.iter().chain(orders.erasures());
        all.any(|erasure| erasure.file == file)
    }

    /// Whether a further batch must be written, because a due erasure lies in the last batch and no
    /// batch is in flight.
    #[inline]
    pub(crate) fn needs_batch(&self, durable: u64, orders: &FileOpQueue) -> bool {
        let is_in_last = |erasure: &Erasure| {
            erasure.due <= durable && (erasure.file, erasure.range.start) >= self.last_batch
        };
        self.waiting.iter().any(is_in_last) && orders.batch().is_none()
    }

    pub(crate) fn batch_is_durable(&mut self, file: FileNumber, start: u32) {
        self.last_batch = (file, start);
    }

    pub(super) fn retry_later(&mut self, erasures: Vec<Erasure>) {
        // Keep the order, so that a patch precedes a later erasure of its message.
        self.waiting.splice(..0, erasures);
    }

    /// Updates the offsets after `file` was compacted.
    pub(super) fn file_is_replaced(&mut self, file: FileNumber, copied: &Copied) {
        self.waiting.retain_mut(|erasure| {
            if erasure.file != file {
                return true;
            }
            let place = copied.place_of(erasure.range.start);
            if let Some(place) = place {
                erasure.range = place..place + (erasure.range.end - erasure.range.start);
            }
            place.is_some()
        });
    }

    /// Takes the erasures that are due, except those in busy files.
    fn take_due(&mut self, durable: u64, is_busy: impl Fn(FileNumber) -> bool) -> Vec<Erasure> {
        let last_batch = self.last_batch;
        let is_due = |erasure: &mut Erasure| {
            erasure.due <= durable
                && (erasure.file, erasure.range.start) < last_batch
                && !is_busy(erasure.file)
        };
        self.waiting.extract_if(.., is_due).collect()
    }

    /// Submits the erasures that are due once `durable_changes` changes are durable, except those
    /// in busy files.
    pub(crate) fn order(
        &mut self,
        segments: &Segments,
        durable: u64,
        is_busy: impl Fn(FileNumber) -> bool,
        orders: &mut FileOpQueue,
    ) {
        if self.waiting.is_empty() || orders.erasures().next().is_some() {
            return;
        }
        let mut due = self.take_due(durable, is_busy);
        let file_of = |erasure: &Erasure| {
            let segment = &segments[segments.with_file(erasure.file)?];
            segment.file.as_ref()
        };
        // The data of a failed batch is already gone.
        due.retain(|erasure| {
            file_of(erasure).is_some_and(|file| erasure.range.end <= file.durable)
        });
        due.sort_cold_by_key(|erasure| erasure.file);
        let mut works = Vec::new();
        for of_file in due.chunk_by(|one, next| one.file == next.file) {
            let number = of_file[0].file;
            let Some(salt) = file_of(&of_file[0]).map(|file| file.salt) else {
                continue;
            };
            // Before a patch, a void checkpoint was written, which forces the next start to read
            // all segments. Sync the directory, so that this checkpoint survives any crash that the
            // patch survives.
            if of_file.iter().any(|erasure| erasure.patch.is_some()) {
                works.push((number, Work::SyncDirectory));
            }
            for Erasure { range, patch, .. } in of_file {
                let offset = range.start;
                let bytes = match patch {
                    None => record::erased((range.end - offset) as usize, salt, offset),
                    Some(patch) => {
                        let mut bytes = patch.records.clone();
                        record::seal_all(&mut bytes, salt, offset);
                        [bytes, patch.rest.clone()].concat()
                    }
                };
                let pieces = vec![bytes.into()];
                works.push((number, Work::Write { offset, pieces }));
            }
            works.push((number, Work::Sync));
        }
        if !works.is_empty() {
            orders.add(Purpose::Erase(due), works);
        }
    }
}
