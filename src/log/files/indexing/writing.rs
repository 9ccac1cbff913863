//! Writes the index files of closed segments. *Control path.*

use super::{Indexer, Indexing};
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::messages::content::Need;
use crate::messages::segment::IndexFile;

/// The entries of fewer messages take hardly more memory than a summary.
const MESSAGES_MIN: usize = 256;

/// The rest after a failure is doubled with each further one, so many times at most.
const REST_DOUBLINGS_MAX: u32 = 8;

impl Indexer<'_> {
    /// One at a time: each takes memory, and a part of a turn.
    pub(super) fn order_write(&mut self) {
        let least = if self.index.is_eager { 1 } else { MESSAGES_MIN };
        while let Some(number) = self.index.unwritten.first().copied()
            && self.index.rests == 0
            && !self.index.is_disk_full
        {
            let index = self.messages.segments.with_file(number);
            let segment = index.map(|index| &mut self.messages.segments[index]);
            let segment = segment.filter(|one| one.alive() >= least && one.index_file.is_none());
            let Some(segment) = segment.filter(|segment| !segment.is_evicted()) else {
                self.index.unwritten.remove(&number);
                continue;
            };
            let end = segment.content.end();
            if segment.file.as_ref().is_some_and(|file| file.durable < end) {
                return;
            }
            self.index.unwritten.remove(&number);
            if let Some((file, bytes)) = segment.write_index() {
                self.messages.meter.count(segment.alive());
                self.index.writing = Some(number);
                let bytes = bytes.into();
                let work = Work::WriteIndex { bytes };
                return self
                    .orders
                    .add_index(number, Indexing::Write(file, end), work);
            }
        }
    }

    pub(super) fn finish_write(
        &mut self,
        number: FileNumber,
        written: IndexFile,
        end: u32,
        result: &FileResult,
    ) {
        self.index.writing = None;
        if result.is_err() {
            self.index.rests = 1 << self.index.failures.min(REST_DOUBLINGS_MAX);
            self.index.failures += 1;
            return self.index.write_later(number);
        }
        self.index.failures = 0;
        let index = self.messages.segments.with_file(number);
        let index = index.expect("a segment stays while its index is written");
        let segment = &mut self.messages.segments[index];
        // A copy may have taken the place of the file meanwhile.
        if segment.alive() == 0 || segment.content.end() != end {
            return;
        }
        segment.index_file = Some(written);
        self.index.cache(segment);
        self.index.recount(segment);
        // Only a checkpoint tells the next start of the file.
        self.checkpoints.last = None;
        if segment.need.get() == Need::Unused {
            self.evict(index);
        }
        self.age_before(number);
    }
}
