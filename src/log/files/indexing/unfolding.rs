//! Scans a segment for records that remove a state (a named value), and that are no longer tracked
//! in memory (see `states.rs`). These records must be rewritten to a newer file before this file is
//! removed. *Control path.*

use super::rebuilding::Rebuild;
use super::{IndexFiles, Indexer, Indexing};
use crate::format::file_op::{FileNumber, FileResult};
use crate::format::record::Record;

#[derive(Debug)]
pub(super) struct Unfolding {
    file: FileNumber,
    reading: Rebuild,
    is_out: bool,
}

impl IndexFiles {
    /// Requests a scan of `file`. The request is ignored if another scan is running, so the caller
    /// must repeat it.
    pub(crate) fn unfold_later(&mut self, file: FileNumber) {
        self.unfolding.get_or_insert_with(|| {
            Box::new(Unfolding {
                file,
                reading: Rebuild::default(),
                is_out: false,
            })
        });
    }

    pub(crate) fn is_unfolding(&self, file: FileNumber) -> bool {
        self.unfolding.as_ref().is_some_and(|it| it.file == file)
    }
}

impl Indexer<'_> {
    pub(super) fn order_unfolding(&mut self) {
        let is_resting = self.index.rests > 0;
        let Some(own) = self
            .index
            .unfolding
            .as_mut()
            .filter(|it| !it.is_out && !is_resting)
        else {
            return;
        };
        let index = self.messages.segments.with_file(own.file);
        let segment = &self.messages.segments[index.expect("a segment is not removed while it is being scanned")];
        own.is_out = true;
        let work = own.reading.next_read(segment);
        self.orders.add_index(own.file, Indexing::Unfold, work);
    }

    pub(super) fn finish_unfolding_read(&mut self, file: FileNumber, read: &FileResult) {
        let own = self.index.unfolding.as_mut().expect("a scan exists while its read is in flight");
        own.is_out = false;
        let Ok(bytes) = read else {
            self.index.rests = self.index.rests.max(1);
            return;
        };
        let index = self.messages.segments.with_file(file);
        let segment = &self.messages.segments[index.expect("a segment is not removed while it is being scanned")];
        let has_ended = own.reading.scan(bytes, segment, |record, _| {
            if let Record::RemoveState { name } = record {
                // Track this removal by name again, so that it can be rewritten.
                self.states.unfold(name, file);
            }
        });
        if has_ended {
            self.states.end_unfolding(file);
            self.index.unfolding = None;
        }
    }
}
