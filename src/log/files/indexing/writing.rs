//! Writes the index files of closed segments. *Control path.*

use super::{IndexOp, Indexer, Pinned};
use crate::format::file_op::{FileNumber, FileOpKind, FileResult};
use crate::messages::content::Usage;
use crate::messages::index_requests::IndexPart;
use crate::messages::segment::{BLOCK_ENTRIES, IndexFile, Segment};

/// Minimum number of messages for an index file. With fewer, the in-memory entries take little more
/// memory than the summary that would replace them.
const MESSAGES_MIN: usize = 256;

/// Maximum number of times that the backoff doubles on consecutive failures.
const BACKOFF_DOUBLINGS_MAX: u32 = 8;

impl Indexer<'_> {
    /// Submits the next index write. Only one runs at a time, since each takes memory and CPU time
    /// on the shard.
    pub(super) fn submit_index_write(&mut self) {
        let min_messages = if self.index.is_eager { 1 } else { MESSAGES_MIN };
        while let Some(number) = self.index.unwritten.first().copied()
            && self.index.backoff_ticks == 0
            && !self.index.is_disk_full
        {
            let index = self
                .messages
                .segments
                .index_of_file(number)
                .filter(|index| {
                    let segment = &self.messages.segments[*index];
                    segment.alive() >= min_messages
                        && segment.index_file.is_none()
                        && !segment.is_evicted()
                });
            let Some(index) = index else {
                self.index.unwritten.remove(&number);
                continue;
            };

            // A checkpoint lists the cold subjects first, so no segment may become cold while a
            // checkpoint is being written.
            let segment = &self.messages.segments[index];
            if segment.durable() < segment.content.end() || self.checkpoints.is_pending() {
                return;
            }

            self.index.unwritten.remove(&number);
            if segment.can_have_index() {
                self.make_cold_if_due(index);
                return self.write_index(index);
            }
        }
    }

    fn make_cold_if_due(&mut self, index: usize) {
        // Check with the log's subject count first. It is an upper bound, and avoids listing the
        // segment's subjects.
        let segment = &self.messages.segments[index];
        if !segment.is_cold() && self.should_be_cold(segment, self.messages.subjects.len()) {
            let subjects = segment.subjects();
            if self.should_be_cold(segment, subjects.len()) {
                self.messages.make_cold(index, &subjects);
            }
        }
    }

    fn write_index(&mut self, index: usize) {
        let segment = &self.messages.segments[index];
        let is_eager = self.index.is_eager;
        let block_entries = if is_eager { 3 } else { BLOCK_ENTRIES };
        let (index_file, bytes) = segment.write_index(&self.messages.cold, block_entries);
        self.messages.meter.count(segment.alive());

        let number = segment.number();
        let end = segment.content.end();
        let op = FileOpKind::WriteIndex {
            bytes: bytes.into(),
        };
        self.index.writing = Some(number);
        self.requests
            .add_index_op(number, IndexOp::Write { index_file, end }, op);
    }

    /// Whether a segment with `rows` subjects should be cold, that is, keep no per-subject rows in
    /// memory.
    fn should_be_cold(&self, segment: &Segment, rows: usize) -> bool {
        if matches!(self.index.pinned, Pinned::Changed | Pinned::All) {
            return false;
        }
        if self.index.is_often_cold {
            // For tests: two in three segments.
            return !segment.number().0.is_multiple_of(3);
        }
        self.index.pinned == Pinned::OldestOfSubjects || self.messages.has_too_many_rows(rows)
    }

    /// Converts the next segment that should be cold but still has its rows. It may have been
    /// indexed when the log had few messages or other limits, or by an earlier release.
    pub(super) fn convert_next_to_cold(&mut self) {
        let index = self.messages.segments.iter().position(|segment| {
            let rows = segment.rows();
            segment.index_file.is_some()
                && rows.is_some_and(|rows| self.should_be_cold(segment, rows.len()))
        });
        let Some(index) = index else {
            self.index.may_need_cold_conversion = false;
            return;
        };

        let segment = &mut self.messages.segments[index];
        let number = segment.number();
        if segment.is_evicted() {
            return self.messages.index_requests.add(number, IndexPart::Whole);
        }

        // The segment becomes cold when its index file is written again.
        segment.index_file = None;
        self.index.queue_write(number);
        self.index.update_totals(segment);
    }

    pub(super) fn finish_write(
        &mut self,
        number: FileNumber,
        index_file: IndexFile,
        end: u32,
        result: &FileResult,
    ) {
        self.index.writing = None;
        if result.is_err() {
            self.index.backoff_ticks = 1 << self.index.failures.min(BACKOFF_DOUBLINGS_MAX);
            self.index.failures += 1;
            return self.index.queue_write(number);
        }
        self.index.failures = 0;
        self.index.may_need_cold_conversion = true;

        let index = self
            .messages
            .segments
            .index_of_file(number)
            .expect("a segment stays while its index is written");
        let segment = &mut self.messages.segments[index];
        // Compaction may have replaced the file in the meantime.
        if segment.alive() == 0 || segment.content.end() != end {
            return;
        }

        segment.index_file = Some(index_file);
        self.index.cache(segment);
        self.index.update_totals(segment);

        // The next start learns of the index file only from a checkpoint, so the next stop must
        // write a new one.
        self.checkpoints.last = None;

        if segment.usage.get() == Usage::Unused {
            self.evict(index);
        }
        self.age_before(number);
    }
}
