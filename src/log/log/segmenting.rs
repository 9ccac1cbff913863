//! Closes the open segment of a log, and tells the files what becomes of each segment. *Hot path.*
//!
//! In memory, a closed segment without a message is dropped.

use super::Log;
use crate::format::file_op::FileNumber;
use crate::messages::segment::{self, Segment};
use std::ops::Range;

/// In memory, an open segment without messages is replaced when it has used this much.
const EMPTY_BYTES_KEPT: u32 = 4096;

/// Space on the disk is freed by whole segments. So a segment is this part of what the log holds,
/// or of what it may hold. But a new file costs some flushes, so there are least lengths.
const HELD_PART: u64 = 8;
const HELD_SEGMENT_BYTES_MIN: u64 = 8 << 20;
const LIMIT_PART: u64 = 16;
const LIMIT_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// On a full disk, records of acks and removals live on its reserve, and must go soon.
const FULL_DISK_SEGMENT_BYTES: u64 = 64 << 10;

/// How far a segment may grow beyond its usual length during a burst. Publishers are paused when
/// this much is not durable, so a longer burst waits for the disk anyway.
const BURST_BYTES: usize = 16 << 20;

impl Log {
    /// Closes segments at `bytes`, if that is below the usual length. With small limits of a
    /// stream, space becomes free sooner.
    pub fn set_segment_bytes_max(&mut self, bytes: usize) {
        self.segment_bytes_max = bytes.min(segment::BYTES_MAX);
    }

    /// Chooses the length of segments for a log that can grow to `bytes_max`.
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

    /// The first batch of a new segment waits until all earlier ones are durable. So a segment may
    /// grow further while its batches are answered before their sync.
    #[cold]
    fn closing_bytes_in_burst(&self) -> usize {
        let usual = self.closing_bytes();
        let files = self.files();
        if files.is_batch_early() && files.has_batch_out() && !self.is_replicated() {
            usual + BURST_BYTES.min(2 * usual)
        } else {
            usual
        }
    }

    /// Counts a piece that was closed, so that its memory can be freed.
    #[inline]
    pub(super) fn note_closed(&mut self, number: FileNumber, closed: Option<Range<u32>>) {
        if let (Some(closed), Some(files)) = (closed, &mut self.files) {
            files.cache.add(number, closed);
        }
    }

    /// The segment for the next message. Closes the open one if that is full.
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

    /// Lets further records go to a new file. Returns `false` while the open one is not written.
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

    /// Closes the open segment, and begins the next one.
    #[cold]
    pub(super) fn close_segment(&mut self) {
        let last = self.messages.segments.len() - 1;
        let number = self.messages.segments[last].number();
        let closed = self.messages.segments[last].content.close();
        self.note_closed(number, closed);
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
        self.look_at(last);
    }

    /// Notes what to do with a segment that has lost a message, or that was closed.
    pub(crate) fn look_at(&mut self, index: usize) {
        let segment = &self.messages.segments[index];
        let is_empty = segment.alive() == 0;
        let is_closed = index + 1 < self.messages.segments.len();
        match &mut self.files {
            Some(files) if is_empty => {
                files.emptied.add(segment.number());
                files.index.forget(&mut self.messages.segments[index]);
            }
            Some(files) if is_closed => {
                files.compactor.look_at(segment, self.segment_bytes_max);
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
