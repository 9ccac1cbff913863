//! Schedules the compression of a compressed stream's closed segments, oldest first. *Control
//! path.*
//!
//! Compression is transparent to all file operations, so the log does not know which files are
//! compressed. After it is opened, the log therefore requests compression once for every segment.
//! It does so again after a segment has been rewritten or overwritten.
//!
//! Enabling compression includes the existing segments, and disabling it decompresses none. An
//! erasure decompresses the whole segment, which is compressed again later.
//!
//! Invariant: only reads may access a file while it is being compressed.

use super::compaction::Compactor;
use super::requests::{FileOpQueue, Purpose};
use crate::format::file_op::{FileNumber, FileOpKind};
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;

#[derive(Debug, Default)]
pub(crate) struct Compressor {
    pub(super) is_enabled: bool,
    /// The segments before this file number are already compressed.
    next: FileNumber,
}

impl Compressor {
    /// Requeues a file that was written to, and so is no longer compressed.
    pub(super) fn requeue(&mut self, file: FileNumber) {
        self.next = self.next.min(file);
    }

    /// The next closed segment with messages that has not been compressed.
    pub(super) fn next_due<'a>(&self, segments: &'a Segments) -> Option<&'a Segment> {
        let start_index = segments.partition_point(|segment| segment.number() < self.next);
        let mut closed = segments.range(start_index.min(segments.len() - 1)..segments.len() - 1);
        closed.find(|segment| segment.alive() > 0)
    }

    pub(crate) fn start(
        &mut self,
        file: FileNumber,
        compactor: &mut Compactor,
        requests: &mut FileOpQueue,
    ) {
        compactor.compressing = Some(file);
        self.next = FileNumber(file.0 + 1);
        requests.add(Purpose::Compress(file), vec![(file, FileOpKind::Compress)]);
    }

    pub(crate) fn finish(&mut self, file: FileNumber, has_failed: bool, compactor: &mut Compactor) {
        compactor.compressing = None;
        if has_failed {
            self.requeue(file);
            compactor.back_off();
        }
    }
}
