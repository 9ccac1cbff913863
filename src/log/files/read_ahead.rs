//! Reads ahead of sequential readers, and evicts what they have passed. *Hot path.*
//!
//! A *replay* is a sequential read of the log. When a replay's cursor is the first to *enter* a
//! chunk, it reports that. The following chunks are then read, so that they arrive while the cursor
//! delivers this one. The preceding chunk now counts as *passed*. Only the last few passed chunks
//! stay cached, unless another reader has used them since. A long replay thus keeps reusing the
//! same memory, and does not displace what others use.
//!
//! Gain: a replay from disk takes about 20 % longer without read-ahead.
//!
//! Invariants:
//!
//! - Nothing depends on a read-ahead. If it fails or its chunk is evicted, the reader submits its
//!   own read.
//! - A read-ahead uses only free cache space, and pins no chunk.

use super::Files;
use crate::format::file_op::FileNumber;
use crate::messages::Messages;
use crate::messages::content::ReadOrigin;
use crate::messages::index_requests::IndexPart;
use crate::messages::segments::Segments;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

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
    /// The reads in flight, by file and offset.
    in_flight: Vec<(FileNumber, u32, ReadOrigin)>,
    /// The chunks that cursors have entered since the last read-ahead, by file and offset.
    entered: RefCell<Vec<(FileNumber, u32)>>,
    /// The passed chunks, oldest first. Some may already be evicted.
    passed: VecDeque<(FileNumber, Range<u32>)>,
    passed_bytes: usize,
}

impl SequentialReads {
    pub(super) fn has_reads_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub(super) fn record_read(&mut self, file: FileNumber, start: u32, origin: ReadOrigin) {
        self.in_flight.push((file, start, origin));
    }

    /// Records that a reader has caught up with an in-flight read, and is waiting for it.
    pub(super) fn record_awaited(&mut self, file: FileNumber, start: u32) {
        if let Some(position) = self.position_of(file, start) {
            self.in_flight[position].2 = ReadOrigin::Sequential;
        }
    }

    /// Records a completed read. Returns `None` if it was not part of a replay.
    pub(super) fn finish_read(&mut self, file: FileNumber, start: u32) -> Option<ReadOrigin> {
        let position = self.position_of(file, start)?;
        Some(self.in_flight.swap_remove(position).2)
    }

    fn position_of(&self, file: FileNumber, start: u32) -> Option<usize> {
        self.in_flight
            .iter()
            .position(|read| (read.0, read.1) == (file, start))
    }

    fn take_excess_passed(&mut self) -> Option<(FileNumber, Range<u32>)> {
        if self.passed_bytes <= PASSED_BYTES_MAX {
            return None;
        }
        let oldest = self.passed.pop_front()?;
        self.passed_bytes -= oldest.1.len();
        Some(oldest)
    }
}

impl Files {
    /// Records that a cursor has entered the chunk that starts at `start`.
    pub(crate) fn record_entered(&self, file: FileNumber, start: u32) {
        if let Some(sequential_reads) = &self.cache.sequential_reads {
            let mut entered = sequential_reads.entered.borrow_mut();
            if entered.len() < ENTERED_MAX {
                entered.push((file, start));
            }
        }
    }

    /// Submits the reads that cursors will soon need, and evicts the chunks that they have passed.
    #[inline]
    pub(crate) fn read_ahead(&mut self, messages: &mut Messages) {
        while let Some(sequential_reads) = &mut self.cache.sequential_reads
            && let Some((file, start)) = sequential_reads.entered.get_mut().pop()
        {
            if let Some(index) = messages.segments.index_of_file(file) {
                self.evict_passed(&mut messages.segments, index, start);
                self.submit_read_ahead(messages, index, start);
            }
        }
    }

    fn evict_passed(&mut self, segments: &mut Segments, index: usize, start: u32) {
        let segment = &segments[index];
        if let Some(sequential_reads) = &mut self.cache.sequential_reads
            && let Some(passed) = segment.content.mark_previous_passed(start)
        {
            sequential_reads.passed_bytes += passed.len();
            sequential_reads
                .passed
                .push_back((segment.number(), passed));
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
                messages
                    .index_requests
                    .add(segment.number(), IndexPart::Whole);
                break;
            }
            let Some(offset) = segment.first_record_from(position) else {
                index += 1;
                position = 0;
                continue;
            };
            position = match segment.content.end_of_chunk(offset) {
                Some(end) => end,
                None => {
                    let range = segment.read_range(offset, READ_BYTES);
                    // Stop if the read would exceed the budget.
                    (range.len() <= bytes_max).then_some(())?;
                    self.reader()
                        .submit_read(segment, range, ReadOrigin::ReadAhead)?
                        .end
                }
            };
            bytes_ahead += (position - offset) as usize;
        }
        Some(())
    }
}
