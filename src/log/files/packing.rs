//! Has the closed segments of a compressed stream packed, the oldest first. *Control path.*
//!
//! A packed file has the same content for all work, so the log does not know which ones are packed.
//! It asks for each segment once after it is opened, and again when the segment was written.
//!
//! Invariant: nothing but reads works on a file while it is packed.

use crate::Log;
use crate::files::{Files, Purpose};
use crate::format::file_op::{FileNumber, Work};
use crate::messages::segments::Segments;

#[derive(Debug, Default)]
pub(crate) struct Packer {
    is_on: bool,
    /// The segments before this one are done.
    next: FileNumber,
}

impl Packer {
    /// The file was written, and so is plain.
    pub(crate) fn look_again(&mut self, file: FileNumber) {
        self.next = self.next.min(file);
    }
}

impl Log {
    /// Says whether closed segments are compressed. Those that are stay so.
    pub fn set_packing(&mut self, is_on: bool) {
        if let Some(files) = &mut self.files {
            files.packer.is_on = is_on;
        }
    }
}

impl Files {
    /// Orders what is due.
    #[inline]
    pub(crate) fn pack(&mut self, segments: &Segments) {
        if !self.packer.is_on || self.end_mark.is_wanted || self.checkpoints.is_pending() {
            return;
        }
        let from = segments.partition_point(|segment| segment.number() < self.packer.next);
        let mut closed = segments.range(from.min(segments.len() - 1)..segments.len() - 1);
        let Some(segment) = closed.find(|segment| segment.alive() > 0) else {
            return;
        };
        if self.is_settled(segment) && self.compactor.can_pack(segment.content.end()) {
            let number = segment.number();
            (self.compactor.packed, self.packer.next) = (Some(number), FileNumber(number.0 + 1));
            self.orders
                .add(Purpose::Pack(number), vec![(number, Work::Pack)]);
        }
    }

    pub(crate) fn finish_packing(&mut self, file: FileNumber, has_failed: bool) {
        self.compactor.packed = None;
        if has_failed {
            self.packer.look_again(file);
            self.compactor.rest();
        }
    }
}
