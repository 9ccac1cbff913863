//! Closes a log's open segment, and notifies the file components when a segment changes. *Hot
//! path.*
//!
//! In a memory log, a closed segment without messages is dropped.
//!
//! A segment is closed at the first of these limits:
//!
//! - an eighth of its stream's bytes, clamped to between 8 and 64 MiB;
//! - a sixteenth of the size that the limits and the disk allow the stream to reach, with a minimum
//!   of 1 MiB, or just 64 KiB while the disk is full;
//! - 65,536 sequences.
//!
//! During a burst with `written`, an unreplicated log's segment may grow to three times that
//! length, but by at most 16 MiB.

use super::Log;
use crate::format::file_op::FileNumber;
use crate::messages::segment::{self, Segment};
use std::ops::Range;

/// Size at which a memory log replaces an open segment that has no messages.
const EMPTY_SEGMENT_BYTES_MAX: u32 = 4096;

/// Disk space is freed in whole segments, so segments must be small relative to the log. A
/// segment's size is the smaller of the log's current size divided by `SIZE_DIVISOR`, and its limit
/// divided by `LIMIT_DIVISOR`. A new file costs several fsyncs, so each of the two has a minimum.
const SIZE_DIVISOR: u64 = 8;
const BY_SIZE_BYTES_MIN: u64 = 8 << 20;
const LIMIT_DIVISOR: u64 = 16;
const BY_LIMIT_BYTES_MIN: u64 = 1 << 20;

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
    pub fn choose_segment_size(&mut self, bytes_max: u64, is_disk_full: bool) {
        let by_size = (self.bytes() / SIZE_DIVISOR).max(BY_SIZE_BYTES_MIN);
        let by_limit = if is_disk_full {
            FULL_DISK_SEGMENT_BYTES
        } else {
            (bytes_max / LIMIT_DIVISOR).max(BY_LIMIT_BYTES_MIN)
        };
        self.segment_bytes_target = usize::try_from(by_size.min(by_limit)).unwrap_or(usize::MAX);
        if let Some(files) = &mut self.files {
            files.index.is_disk_full = is_disk_full;
        }
    }

    /// The length at which the open segment is closed.
    pub(super) fn closing_bytes(&self) -> usize {
        self.segment_bytes_max.min(self.segment_bytes_target)
    }

    /// The closing size during a burst. A new segment's first batch waits until all earlier ones
    /// are durable, which would stall early acks. A segment may therefore grow further while its
    /// batches are acknowledged before their fsync.
    #[cold]
    fn closing_bytes_in_burst(&self) -> usize {
        let usual_bytes = self.closing_bytes();
        let files = self.files();
        if files.is_batch_acked_early() && files.has_batch_in_flight() && !self.is_replicated() {
            usual_bytes + BURST_BYTES.min(2 * usual_bytes)
        } else {
            usual_bytes
        }
    }

    /// Registers a closed chunk with the cache, so that it can be evicted.
    #[inline]
    pub(super) fn cache_closed_chunk(&mut self, number: FileNumber, closed: Option<Range<u32>>) {
        if let (Some(closed), Some(files)) = (closed, &mut self.files) {
            files.cache.add_written(number, closed);
        }
    }

    /// Returns the segment for the next record, first closing the open one if it is full.
    #[inline]
    pub(super) fn segment_for_append(&mut self, record_bytes: usize) -> &mut Segment {
        if !self.messages.segments.open().must_stay_open() {
            self.close_if_full(record_bytes);
        }
        let last = self.messages.segments.len() - 1;
        &mut self.messages.segments[last]
    }

    fn close_if_full(&mut self, record_bytes: usize) {
        let segment = self.messages.segments.open();
        let fits = |bytes_max| segment.has_capacity(self.messages.next, record_bytes, bytes_max);
        let is_full = !fits(self.closing_bytes()) && !fits(self.closing_bytes_in_burst());
        if is_full || segment.should_close_early(self.segment_bytes_max) {
            self.close_segment();
        }
    }

    /// Starts a new segment. Returns `false` if the open one has not been written yet.
    pub fn roll_segment(&mut self) -> bool {
        let can_close = !self.messages.segments.open().must_stay_open();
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
        let closed = self.messages.segments[last].content.close_tail();
        self.cache_closed_chunk(number, closed);

        if let Some(files) = &mut self.files
            && self.messages.segments[last].has_tail()
        {
            files.leftovers.add_tail(number);
        }
        self.messages.segments[last].close();
        if let Some(files) = &mut self.files {
            files.index.queue_write(number);
        }

        let file = self.files.as_mut().map(|files| files.names.next_file());
        self.messages
            .segments
            .push_back(Segment::new(self.messages.next, file));
        self.handle_segment_changed(last);
    }

    /// Schedules the removal or compaction of a segment that has lost a message or was closed, as
    /// appropriate.
    pub(crate) fn handle_segment_changed(&mut self, index: usize) {
        let segment = &self.messages.segments[index];
        let is_empty = segment.alive() == 0;
        let is_closed = index + 1 < self.messages.segments.len();

        match &mut self.files {
            Some(files) if is_empty => {
                files.empty_files.add(segment.number());
                files.index.remove_index(&mut self.messages.segments[index]);
            }
            Some(files) if is_closed => {
                files
                    .compactor
                    .queue_if_sparse(segment, self.segment_bytes_max);
                if segment.evictable.messages > 0 {
                    files
                        .index
                        .update_totals(&mut self.messages.segments[index]);
                }
            }
            None if is_empty && is_closed => {
                self.messages.segments.remove(index);
            }
            None if is_empty && segment.content.end() > EMPTY_SEGMENT_BYTES_MAX => {
                self.messages.segments[index] = Segment::new(self.messages.next, None);
            }
            _ => {}
        }
    }
}
