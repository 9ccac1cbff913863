//! Closes a log's open segment, and notifies the file components when a segment changes. *Hot
//! path.*
//!
//! In a memory log, a closed segment without messages is dropped.

use super::Log;
use crate::format::file_op::FileNumber;
use crate::messages::segment::{self, Segment};
use std::ops::Range;

/// Size at which a memory log replaces an open segment that has no messages.
const EMPTY_BYTES_KEPT: u32 = 4096;

/// Disk space is freed in whole segments, so segments must be small relative to the log. A
/// segment's size is the smaller of the log's current size divided by `SIZE_DIVISOR`, and its limit
/// divided by `LIMIT_DIVISOR`. A new file costs several fsyncs, so each of the two has a minimum.
const HELD_PART: u64 = 8;
const HELD_SEGMENT_BYTES_MIN: u64 = 8 << 20;
const LIMIT_PART: u64 = 16;
const LIMIT_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Segment size on a full disk. The records of acks and removals then consume the disk's reserve,
/// so their space must be freed soon.
const FULL_DISK_SEGMENT_BYTES: u64 = 64 << 10;

/// How far a segment may grow beyond its usual size during a burst. Publishers are paused when this
/// much is not durable, so a longer burst waits for the disk anyway.
const BURST_BYTES: usize = 16 << 20;

impl Log {
    /// Closes segments at `bytes`, if that is below the usual size. For a stream with small limits,
    /// this frees space sooner.
    pub fn set_segment_bytes_max(&mut self, bytes: usize) {
        self.segment_bytes_max = bytes.min(segment::BYTES_MAX);
    }

    /// Chooses the segment size for a log that can grow to `bytes_max`.
    pub fn fit_segments(&mut self, bytes_max: u64, is_disk_full: bool) {
        let by_held = (self.bytes() / HELD_PART).max(HELD_SEGMENT_BYTES_MIN);
        let by_limit = if is_disk_full {
            FULL_DISK_SEGMENT_BYTES
        } else {
            (bytes_max / LIMIT_PART).max(LIMIT_SEGMENT_BYTES_MIN)
        };
        self.segment_bytes_fitting = usize::try_from(by_held.min(by_limit)).unwrap_or(usize::MAX);
        if let Some(files) = &mut self.files {
            files.index.is_disk_full = is_disk_full;
        }
    }

    /// The length at which the open segment is closed.
    pub(super) fn closing_bytes(&self) -> usize {
        self.segment_bytes_max.min(self.segment_bytes_fitting)
    }

    /// The closing size during a burst. A new segment's first batch waits until all earlier ones
    /// are durable, which would stall early acks. A segment may therefore grow further while its
    /// batches are acknowledged before their fsync.
    #[cold]
    fn closing_bytes_in_burst(&self) -> usize {
        let usual = self.closing_bytes();
        let files = self.files();
        if files.is_batch_early() && files.has_batch_in_flight() && !self.is_replicated() {
            usual + BURST_BYTES.min(2 * usual)
        } else {
            usual
        }
    }

    /// Registers a closed chunk with the cache, so that it can be evicted.
    #[inline]
    pub(super) fn cache_closed_piece(&mut self, number: FileNumber, closed: Option<Range<u32>>) {
        if let (Some(closed), Some(files)) = (closed, &mut self.files) {
            files.cache.add(number, closed);
        }
    }

    /// Returns the segment for the next record, first closing the open one if it is full.
    #[inline]
    pub(super) fn open_segment(&mut self, record_bytes: usize) -> &mut Segment {
        let segment = &self.messages.segments[self.messages.segments.len() - 1];
        if !segment.must_stay_open() {
            self.close_if_full(record_bytes);
        }
        let last = self.messages.segments.len() - 1;
        &mut self.messages.segments[last]
    }

    fn close_if_full(&mut self, record_bytes: usize) {
        let segment = &self.messages.segments[self.messages.segments.len() - 1];
        let has_room = |bytes_max| segment.has_room(self.messages.next, record_bytes, bytes_max);
        let is_full = !has_room(self.closing_bytes()) && !has_room(self.closing_bytes_in_burst());
        if is_full || segment.is_worn(self.segment_bytes_max) {
            self.close_segment();
        }
    }

    /// Starts a new segment. Returns `false` if the open one has not been written yet.
    pub fn begin_segment(&mut self) -> bool {
        let can_close = self
            .messages
            .segments
            .back()
            .is_some_and(|open| !open.must_stay_open());
        if can_close {
            self.close_segment();
        }
        can_close
    }

    /// Closes the open segment, and starts the next.
    #[cold]
    pub(super) fn close_segment(&mut self) {
        let last = self.messages.segments.len() - 1;
        let number = self.messages.segments[last].number();
        let closed = self.messages.segments[last].content.close();
        self.cache_closed_piece(number, closed);
        if let Some(files) = &mut self.files
            && self.messages.segments[last].has_tail()
        {
            files.leftovers.add_tail(number);
        }
        self.messages.segments[last].close();
        if let Some(files) = &mut self.files {
            files.index.write_later(number);
        }
        let file = self.files.as_mut().map(|files| files.names.next_file());
        self.messages
            .segments
            .push_back(Segment::new(self.messages.next, file));
        self.review_segment(last);
    }

    /// Schedules the removal or compaction of a segment that has lost a message or was closed, as
    /// appropriate.
    pub(crate) fn review_segment(&mut self, index: usize) {
        let segment = &self.messages.segments[index];
        let is_empty = segment.alive() == 0;
        let is_closed = index + 1 < self.messages.segments.len();
        match &mut self.files {
            Some(files) if is_empty => {
                files.emptied.add(segment.number());
                files.index.forget(&mut self.messages.segments[index]);
            }
            Some(files) if is_closed => {
                files
                    .compactor
                    .review_segment(segment, self.segment_bytes_max);
                if segment.in_files.messages > 0 {
                    files.index.recount(&mut self.messages.segments[index]);
                }
            }
            None if is_empty && is_closed => {
                self.messages.segments.remove(index);
            }
            None if is_empty && segment.content.end() > EMPTY_BYTES_KEPT => {
                self.messages.segments[index] = Segment::new(self.messages.next, None);
            }
            _ => {}
        }
    }
}
