//! Writes the index files of closed segments. *Control path.*

use super::Indexing;
use crate::Log;
use crate::format::file_op::{FileNumber, FileResult, Work};
use crate::messages::content::Need;
use crate::messages::segment::IndexFile;

/// The entries of fewer messages take hardly more memory than a summary.
const MESSAGES_MIN: usize = 256;

/// The rest after a failure is doubled with each further one, so many times at most.
const REST_DOUBLINGS_MAX: u32 = 8;

impl Log {
    /// One at a time: each takes memory, and a part of a turn.
    pub(super) fn order_index_write(&mut self) {
        let files = self.files.as_mut().expect("the log is in files");
        let least = if files.index.is_eager {
            1
        } else {
            MESSAGES_MIN
        };
        while let Some(number) = files.index.unwritten.first().copied()
            && files.index.rests == 0
            && !files.index.is_disk_full
        {
            let index = self.segments.with_file(number);
            let segment = index.map(|index| &mut self.segments[index]);
            let segment = segment.filter(|one| one.alive() >= least && one.index_file.is_none());
            let Some(segment) = segment.filter(|segment| !segment.is_evicted()) else {
                files.index.unwritten.remove(&number);
                continue;
            };
            let end = segment.content.end();
            if segment.file.as_ref().is_some_and(|file| file.durable < end) {
                return;
            }
            files.index.unwritten.remove(&number);
            if let Some((file, bytes)) = segment.write_index() {
                self.meter.count(segment.alive());
                files.index.writing = Some(number);
                let bytes = bytes.into();
                let work = Work::WriteIndex { bytes };
                return files.order_index(number, Indexing::Write(file, end), work);
            }
        }
    }

    pub(super) fn finish_index_write(
        &mut self,
        number: FileNumber,
        written: IndexFile,
        end: u32,
        result: &FileResult,
    ) {
        let files = self.files.as_mut().expect("the log is in files");
        files.index.writing = None;
        if result.is_err() {
            files.index.rests = 1 << files.index.failures.min(REST_DOUBLINGS_MAX);
            files.index.failures += 1;
            return files.index.write_later(number);
        }
        files.index.failures = 0;
        let index = self.segments.with_file(number);
        let index = index.expect("a segment stays while its index is written");
        let segment = &mut self.segments[index];
        // A copy may have taken the place of the file meanwhile.
        if segment.alive() == 0 || segment.content.end() != end {
            return;
        }
        segment.index_file = Some(written);
        files.index.cache(segment);
        files.index.recount(segment);
        // Only a checkpoint tells the next start of the file.
        files.checkpoints.last = None;
        if segment.need.get() == Need::Unused {
            self.evict(index);
        }
        self.age_before(number);
    }
}
