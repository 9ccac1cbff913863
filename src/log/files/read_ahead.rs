//! Reads ahead of sequential readers, and evicts what they have passed. *Hot path.*
//!
//! A *replay* is a sequential read of the log. When a replay's cursor is the first to *enter* a
//! chunk, it reports that. The following chunks are then read, so that they arrive while the cursor
//! delivers this one. The preceding chunk now counts as *passed*. Only the last few passed chunks
//! stay cached, unless another reader has used them since. A long replay thus keeps reusing the
//! same memory, and does not displace what others use.
//!
//! Gain: without read-ahead, a replay from disk takes about 20 % longer.
//!
//! Invariants:
//!
//! - Nothing depends on a read-ahead. If it fails or its chunk is evicted, the reader submits its
//!   own read.
//! - A read-ahead uses only free cache space, and pins no chunk.

use super::Files;
use crate::format::file_op::{FileNumber, FilePosition, FileRange};
use crate::messages::Messages;
use crate::messages::content::ReadOrigin;
use crate::messages::index_requests::IndexPart;
use crate::messages::segments::Segments;
use std::cell::RefCell;
use std::collections::VecDeque;

/// Size of one read-ahead. Verifying its checksums takes about 50 µs.
const READ_BYTES: usize = 512 << 10;

/// Read-ahead continues until this many bytes are ready beyond the reader's chunk.
const TARGET_AHEAD_BYTES: usize = READ_BYTES / 2 * 3;

/// Maximum number of chunks and segments examined for one reader.
const STEPS_MAX: usize = 8;

/// One read-ahead may use at most the cache's free space divided by this.
const FREE_SPACE_DIVISOR: usize = 4;

/// Passed bytes that stay cached for readers close behind.
const PASSED_BYTES_MAX: usize = 8 << 20;

/// Maximum number of entered chunks recorded between two calls of [`Files::read_ahead`].
const ENTERED_MAX: usize = 64;

/// The state of a log's sequential reads. Allocated only once a reader appears to be sequential.
#[derive(Debug, Default)]
pub(super) struct SequentialReads {
    in_flight: Vec<InFlightRead>,
    /// The starts of the chunks that cursors have entered since the last read-ahead.
    entered: RefCell<Vec<FilePosition>>,
    /// The passed chunks, oldest first. Some may already be evicted.
    passed: VecDeque<FileRange>,
    passed_bytes: usize,
}

#[derive(Debug)]
struct InFlightRead {
    start: FilePosition,
    origin: ReadOrigin,
}

impl SequentialReads {
    pub(super) fn has_reads_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(super) fn record_read(&mut self, start: FilePosition, origin: ReadOrigin) {
        self.in_flight.push(InFlightRead { start, origin });
    }

    /// Records that a reader has caught up with an in-flight read, and is waiting for it.
    pub(super) fn record_awaited(&mut self, start: FilePosition) {
        if let Some(read) = self.in_flight.iter_mut().find(|read| read.start == start) {
            read.origin = ReadOrigin::Sequential;
        }
    }

    /// Records a completed read. Returns `None` if it was not part of a replay.
    pub(super) fn finish_read(&mut self, start: FilePosition) -> Option<ReadOrigin> {
        let index = self.in_flight.iter().position(|read| read.start == start)?;
        Some(self.in_flight.swap_remove(index).origin)
    }

    fn take_excess_passed(&mut self) -> Option<FileRange> {
        if self.passed_bytes <= PASSED_BYTES_MAX {
            return None;
        }
        let oldest = self.passed.pop_front()?;
        self.passed_bytes -= oldest.range.len();
        Some(oldest)
    }
}

impl Files {
    /// Records that a cursor has entered the chunk that starts at `offset`.
    pub(crate) fn record_entered(&self, file: FileNumber, offset: u32) {
        if let Some(sequential_reads) = &self.cache.sequential_reads {
            let mut entered = sequential_reads.entered.borrow_mut();
            if entered.len() < ENTERED_MAX {
                entered.push(FilePosition { file, offset });
            }
        }
    }

    /// Submits the reads that cursors will soon need, and evicts the chunks that they have passed.
    #[inline]
    pub(crate) fn read_ahead(&mut self, messages: &mut Messages) {
        while let Some(sequential_reads) = &mut self.cache.sequential_reads
            && let Some(start) = sequential_reads.entered.get_mut().pop()
        {
            if let Some(index) = messages.segments.index_of_file(start.file) {
                self.evict_passed(&mut messages.segments, index, start.offset);
                self.submit_read_ahead(messages, index, start.offset);
            }
        }
    }

    fn evict_passed(&mut self, segments: &mut Segments, index: usize, start: u32) {
        let segment = &segments[index];
        if let Some(sequential_reads) = &mut self.cache.sequential_reads
            && let Some(range) = segment.content.mark_previous_passed(start)
        {
            let file = segment.number();
            sequential_reads.passed_bytes += range.len();
            sequential_reads.passed.push_back(FileRange { file, range });
        }

        while let Some(sequential_reads) = &mut self.cache.sequential_reads
            && let Some(chunk) = sequential_reads.take_excess_passed()
        {
            self.cache.evict_if_unused(&chunk, segments);
        }
    }

    /// Reads ahead from the chunk at `start` in the segment at `index`. The return value only
    /// serves for early exit with `?`.
    fn submit_read_ahead(
        &mut self,
        messages: &Messages,
        mut index: usize,
        start: u32,
    ) -> Option<()> {
        let mut position = messages.segments[index].content.end_of_chunk(start)?;
        let mut bytes_ahead = 0;
        for _ in 0..STEPS_MAX {
            let segment = messages.segments.get(index)?;
            let bytes_max = self.cache.read_ahead_budget / FREE_SPACE_DIVISOR;
            if bytes_ahead >= TARGET_AHEAD_BYTES || bytes_max < READ_BYTES {
                break;
            }
            if segment.is_evicted() {
                let number = segment.number();
                messages.index_requests.add(number, IndexPart::Whole);
                break;
            }

            let Some(offset) = segment.first_record_from(position) else {
                index += 1;
                position = 0;
                continue;
            };

            // Skip a cached chunk, or read the next one if that stays within the budget.
            position = if let Some(end) = segment.content.end_of_chunk(offset) {
                end
            } else {
                let range = segment.read_range(offset, READ_BYTES);
                if range.len() > bytes_max {
                    break;
                }
                let origin = ReadOrigin::ReadAhead;
                self.reader().submit_read(segment, range, origin)?.end
            };
            bytes_ahead += (position - offset) as usize;
        }
        Some(())
    }
}
