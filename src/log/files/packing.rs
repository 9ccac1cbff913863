//! Has the closed segments of a compressed stream packed, the oldest first. *Control path.*
//!
//! A packed file has the same content for all work, so the log does not know which ones are packed.
//! It asks for each segment once after it is opened, and again when the segment was written.
//!
//! Invariant: nothing but reads works on a file while it is packed.

use super::compaction::Compactor;
use super::orders::{Orders, Purpose};
use crate::format::file_op::{FileNumber, Work};
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;

#[derive(Debug, Default)]
pub(crate) struct Packer {
    pub(super) is_on: bool,
    /// The segments before this one are done.
    next: FileNumber,
}

impl Packer {
    /// The file was written, and so is plain.
    pub(super) fn look_again(&mut self, file: FileNumber) {
        self.next = self.next.min(file);
    }

    /// The next closed segment with messages that was not packed.
    pub(super) fn next_due<'a>(&self, segments: &'a Segments) -> Option<&'a Segment> {
        let from = segments.partition_point(|segment| segment.number() < self.next);
        let mut closed = segments.range(from.min(segments.len() - 1)..segments.len() - 1);
        closed.find(|segment| segment.alive() > 0)
    }

    pub(crate) fn begin(
        &mut self,
        file: FileNumber,
        compactor: &mut Compactor,
        orders: &mut Orders,
    ) {
        compactor.packed = Some(file);
        self.next = FileNumber(file.0 + 1);
        orders.add(Purpose::Pack(file), vec![(file, Work::Pack)]);
    }

    pub(crate) fn finish(&mut self, file: FileNumber, has_failed: bool, compactor: &mut Compactor) {
        compactor.packed = None;
        if has_failed {
            self.look_again(file);
            compactor.rest();
        }
    }
}
