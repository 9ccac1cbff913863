//! Reloads the entries (per-message index records) of evicted segments, from the index file or else
//! from the segment itself. *Control path.*

use super::{IndexOp, Indexer};
use crate::format::file_op::{FileNumber, FileOpKind, FileResult};
use crate::messages::content::Usage;
use crate::messages::index_requests::IndexPart;

/// Maximum number of in-flight reads of whole indexes.
const WHOLE_READS_MAX: usize = 4;

impl Indexer<'_> {
    /// Submits reads for the requested entries.
    pub(super) fn submit_index_reads(&mut self) {
        let requested = self.messages.index_requests.parts_mut();
        let whole_in_flight = requested
            .iter()
            .filter(|((_, part), is_in_flight)| *part == IndexPart::Whole && **is_in_flight);
        let mut whole_reads = whole_in_flight.count();

        // A request is kept while it is in flight or waiting, and dropped if it is obsolete.
        requested.retain(|(number, part), is_in_flight| {
            if *is_in_flight {
                return true;
            }
            let segment = self.messages.segments.by_file(*number);
            let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
                self.index.rebuilds.remove(number);
                return false;
            };
            let is_whole = *part == IndexPart::Whole;
            if is_whole && (whole_reads >= WHOLE_READS_MAX || self.index.is_unreadable(*number)) {
                return true;
            }

            let (purpose, op) = match (&segment.index_file, *part) {
                (Some(file), _) => {
                    let range = match *part {
                        IndexPart::Whole => file.range_of_entries(file.all_blocks()),
                        IndexPart::Block(block) => file.range_of_entries(block..block + 1),
                        IndexPart::Postings(block) => file.range_of_postings(block..block + 1),
                    };
                    let offset = range.start;
                    let bytes = range.end - range.start;
                    let purpose = IndexOp::Read {
                        part: *part,
                        stamp: file.stamp,
                    };
                    (purpose, FileOpKind::ReadIndex { offset, bytes })
                }
                (None, IndexPart::Whole) => {
                    let rebuild = self.index.rebuilds.entry(*number).or_default();
                    (IndexOp::Rebuild, rebuild.next_read(segment))
                }
                // The whole segment is already being loaded.
                (None, IndexPart::Block(_) | IndexPart::Postings(_)) => return false,
            };

            self.requests.add_index_op(*number, purpose, op);
            whole_reads += usize::from(is_whole);
            *is_in_flight = true;
            true
        });
    }

    /// Handles a completed read of an index file. `stamp` identifies the version of the file that
    /// was read.
    pub(super) fn finish_read(
        &mut self,
        file: FileNumber,
        part: IndexPart,
        stamp: u32,
        result: &FileResult,
    ) {
        let messages = &mut *self.messages;
        messages.index_requests.parts_mut().remove(&(file, part));
        let segment = messages.segments.by_file_mut(file);
        let Some(segment) = segment.filter(|segment| segment.is_evicted()) else {
            return;
        };
        let current_stamp = segment.index_file.as_ref().map(|file| file.stamp);
        if current_stamp != Some(stamp) {
            return messages.index_requests.add(file, IndexPart::Whole);
        }

        let loaded = result.as_ref().ok().and_then(|bytes| match part {
            IndexPart::Whole => segment.load(bytes, &messages.cold),
            IndexPart::Block(block) => segment.load_block(block, bytes, &messages.cold),
            IndexPart::Postings(block) => segment.load_postings(block, bytes),
        });
        if loaded.is_none() {
            // The index file is unreadable. Forget it, so that the next request rebuilds the
            // entries from the segment.
            segment.index_file = None;
            return messages.index_requests.add(file, IndexPart::Whole);
        }

        segment.usage.set(Usage::Awaited);
        self.index.cache(segment);
        self.index.update_totals(segment);
        if part == IndexPart::Whole {
            self.age_before(file);
        }
    }

    /// Handles one read of a segment whose entries are being rebuilt, and requests the next.
    pub(super) fn finish_rebuild_read(&mut self, file: FileNumber, result: &FileResult) {
        let messages = &mut *self.messages;
        let request = (file, IndexPart::Whole);
        messages.index_requests.parts_mut().remove(&request);
        let mut rebuild = self
            .index
            .rebuilds
            .remove(&file)
            .expect("a rebuild exists while its read is in flight");
        let position = messages.segments.index_of_file(file);
        let Some(position) = position.filter(|index| messages.segments[*index].is_evicted()) else {
            return;
        };

        let segment = &mut messages.segments[position];
        let is_complete = result
            .as_ref()
            .is_ok_and(|bytes| rebuild.collect_entries(bytes, segment, &messages.subjects));
        if !is_complete {
            match result {
                Ok(_) => rebuild.failures = 0,
                Err(_) => rebuild.failures += 1,
            }
            self.index.rebuilds.insert(file, rebuild);
            return messages.index_requests.add(file, IndexPart::Whole);
        }

        segment.retain_live(&mut rebuild.entries);
        if segment.is_cold() {
            messages.load_collected_cold(position, rebuild.entries);
        } else {
            segment.load_collected(rebuild.entries);
        }

        let segment = &mut messages.segments[position];
        segment.usage.set(Usage::Awaited);
        self.index.queue_write(file);
        self.index.update_totals(segment);
    }
}
