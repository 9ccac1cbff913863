//! Scans a segment for records that remove a state (a named value), and that are no longer tracked
//! in memory (see `states.rs`). These records must be rewritten to a newer file before this file is
//! removed. *Control path.*

use super::rebuilding::Rebuild;
use super::{IndexFiles, IndexOp, Indexer};
use crate::format::file_op::{FileNumber, FileResult};
use crate::format::record::Record;

#[derive(Debug)]
pub(super) struct RemovalScan {
    file: FileNumber,
    reader: Rebuild,
    is_in_flight: bool,
}

impl IndexFiles {
    /// Requests a scan of `file`. The request is ignored if another scan is running, so the caller
    /// must repeat it.
    pub(crate) fn request_removal_scan(&mut self, file: FileNumber) {
        self.removal_scan.get_or_insert_with(|| {
            Box::new(RemovalScan {
                file,
                reader: Rebuild::default(),
                is_in_flight: false,
            })
        });
    }

    pub(crate) fn is_scanning(&self, file: FileNumber) -> bool {
        let scan = self.removal_scan.as_ref();
        scan.is_some_and(|scan| scan.file == file)
    }
}

impl Indexer<'_> {
    pub(super) fn submit_removal_scan(&mut self) {
        let Some(scan) = &mut self.index.removal_scan else {
            return;
        };
        if scan.is_in_flight || self.index.backoff_ticks > 0 {
            return;
        }

        let segment = self
            .messages
            .segments
            .by_file(scan.file)
            .expect("a segment is not removed while it is being scanned");
        scan.is_in_flight = true;
        let op = scan.reader.next_read(segment);
        self.requests
            .add_index_op(scan.file, IndexOp::ScanRemovals, op);
    }

    pub(super) fn finish_removal_scan_read(&mut self, file: FileNumber, result: &FileResult) {
        let scan = self
            .index
            .removal_scan
            .as_mut()
            .expect("a scan exists while its read is in flight");
        scan.is_in_flight = false;
        let Ok(bytes) = result else {
            self.index.backoff_ticks = self.index.backoff_ticks.max(1);
            return;
        };

        let segment = self
            .messages
            .segments
            .by_file(file)
            .expect("a segment is not removed while it is being scanned");
        let reached_end = scan.reader.scan(bytes, segment, |record, _| {
            if let Record::RemoveState { name } = record {
                // Track this removal by name again, so that it can be rewritten.
                self.states.unfold(name, file);
            }
        });
        if reached_end {
            self.states.finish_removal_scan(file);
            self.index.removal_scan = None;
        }
    }
}
