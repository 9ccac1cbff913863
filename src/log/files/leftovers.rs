//! Cleans up data on disk that is not part of the log. *Control path.*
//!
//! - The *tail* of a closed segment: preallocated space, or the records of a failed batch.
//! - A *stray*: a file whose first batch failed, or the copy of an aborted compaction.
//!
//! Failed work is retried until it succeeds.
//!
//! Invariant: the segment that follows a failed batch is kept until that batch's records are
//! durably gone. Only that segment's header tells recovery that the records are invalid.

use super::requests::{FileOpQueue, Purpose};
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::messages::segments::Segments;
use std::collections::BTreeSet;
use std::ops::Range;

#[derive(Debug, Default)]
pub(crate) struct Leftovers {
    tails: BTreeSet<FileNumber>,
    strays: BTreeSet<FileNumber>,
}

/// Maximum number of strays removed per directory fsync.
const STRAYS_PER_SYNC: usize = 64;

impl Leftovers {
    pub(crate) fn add_tail(&mut self, file: FileNumber) {
        self.tails.insert(file);
    }

    pub(super) fn add_stray(&mut self, file: FileNumber) {
        self.strays.insert(file);
    }

    /// Whether `file` still has to be truncated. It must not be replaced or removed until then.
    pub(crate) fn has_tail(&self, file: FileNumber) -> bool {
        self.tails.contains(&file)
    }

    pub(super) fn has_stray_in(&self, files: Range<FileNumber>) -> bool {
        self.strays.range(files).next().is_some()
    }

    pub(super) fn mark_truncated(&mut self, number: FileNumber, segments: &mut Segments) {
        self.tails.remove(&number);
        if let Some(file) = segments.file_mut(number) {
            file.has_leftovers = false;
            file.allocated = file.durable;
        }
    }

    pub(super) fn mark_removed(&mut self, strays: &[FileNumber]) {
        for stray in strays {
            self.strays.remove(stray);
        }
    }

    /// Submits the operations that are due.
    pub(crate) fn submit_cleanup(&mut self, segments: &Segments, requests: &mut FileOpQueue) {
        if !self.tails.is_empty() {
            self.truncate_tail(segments, requests);
        }

        if let Some(first) = self.strays.first().copied()
            && !requests.has_any(|purpose| matches!(purpose, Purpose::RemoveStrays(_)))
        {
            let strays: Vec<_> = self.strays.iter().take(STRAYS_PER_SYNC).copied().collect();
            let ops = strays
                .iter()
                .map(|stray| (*stray, FileOpKind::Remove))
                .chain([(first, FileOpKind::SyncDirectory)])
                .collect();
            requests.add(Purpose::RemoveStrays(strays), ops);
        }
    }

    fn truncate_tail(&mut self, segments: &Segments, requests: &mut FileOpQueue) {
        if requests.has_any(|purpose| matches!(purpose, Purpose::TruncateTail(_))) {
            return;
        }

        while let Some(number) = self.tails.first().copied() {
            let segment = segments.by_file(number);
            let Some(file) = segment.and_then(|segment| segment.file.as_ref()) else {
                // The file's first batch failed, so the file is a stray and needs no truncation.
                self.tails.remove(&number);
                continue;
            };
            if requests.batch().is_some_and(|batch| batch.file == number) {
                return;
            }

            let bytes = file.durable;
            let mut ops = vec![(number, FileOpKind::Truncate { bytes })];
            // No fsync is needed for preallocated space, which is harmless if a crash brings it
            // back.
            if file.has_leftovers {
                ops.push((number, FileOpKind::Sync));
            }
            return requests.add(Purpose::TruncateTail(number), ops);
        }
    }
}
