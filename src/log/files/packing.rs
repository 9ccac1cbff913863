//! Schedules the compression of a compressed stream's closed segments, oldest first. *Control
//! path.*
//!
//! Compression is transparent to all file operations, so the log does not know which files are
//! compressed. After it is opened, the log therefore requests compression once for every segment.
//! It does so again after a segment has been rewritten or overwritten.
//!
//! Invariant: only reads may access a file while it is being compressed.

use super::compaction::Compactor;
use super::orders::{FileOpQueue, Purpose};
use crate::format::file_op::{FileNumber, Work};
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;

#[derive(Debug, Default)]
pub(crate) struct Packer {
    pub(super) is_on: bool,
    /// The segments before this file number are already compressed.
    next: FileNumber,
}

impl Packer {
    /// Requeues a file that was written to, and so is no longer compressed.
    pub(super) fn requeue(&mut self, file: FileNumber) {
        self.next = self.next.min(file);
    }

    /// The next closed segment with messages that has not been compressed.
    pub(super) fn next_due<'a>(&self, segments: &'a Segments) -> Option<&'a Segment> {
        let from = segments.partition_point(|segment| segment.number() < self.next);
        let mut closed = segments.range(from.min(segments.len() - 1)..segments.len() - 1);
        closed.find(|segment| segment.alive() > 0)
    }

    pub(crate) fn begin(
        &mut self,
        file: FileNumber,
        compactor: &mut Compactor,
        orders: &mut FileOpQueue,
    ) {
        compactor.packed = Some(file);
        self.next = FileNumber(file.0 + 1);
        orders.add(Purpose::Pack(file), vec![(file, Work::Pack)]);
    }

    pub(crate) fn finish(&mut self, file: FileNumber, has_failed: bool, compactor: &mut Compactor) {
        compactor.packed = None;
        if has_failed {
            self.requeue(file);
            compactor.rest();
        }
    }
}
