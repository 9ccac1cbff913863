//! Reads ahead of the readers that go through the files, and frees what they have passed. *Hot
//! path.*
//!
//! A cursor tells when it is the first to *enter* a piece of such a replay. Then the next pieces
//! are ordered, so that they come while it delivers this one. The piece before it is *passed*. Only
//! the last few of those stay, unless another reader has used them since. So a long replay takes
//! the same memory again and again, and does not push out what others use.
//!
//! Gain: a replay from the disk takes about 20 % longer without it.
//!
//! Invariants
//! - Nothing rests on a read ahead. If it fails, or if its piece is freed, the reader orders its
//!   own read.
//! - A read ahead takes only room that the cache has, and pins no piece.

use super::Files;
use crate::format::file_op::FileNumber;
use crate::messages::Messages;
use crate::messages::content::Origin;
use crate::messages::segments::Segments;
use crate::messages::wanted::Part;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;

/// Bytes of one read ahead. Its checksums take some 50 µs.
const READ_BYTES: usize = 512 << 10;

/// A further read is ordered while less than this lies ready behind the piece of a reader.
const AHEAD_BYTES: usize = READ_BYTES / 2 * 3;

/// Pieces and segments that are looked at for one reader.
const STEPS_MAX: usize = 8;

/// One read ahead takes at most this part of the room in the cache.
const ROOM_PART: usize = 4;

/// Passed bytes that stay for readers that follow closely.
const PASSED_BYTES_KEPT: usize = 8 << 20;

/// Entered pieces that are noted between two calls of [`Files::read_ahead`].
const ENTERED_MAX: usize = 64;

/// The replays of one log. A log has none until a reader seems to go through a file.
#[derive(Debug, Default)]
pub(super) struct Replays {
    /// Their reads that are out, by file and place.
    out: Vec<(FileNumber, u32, Origin)>,
    entered: RefCell<Vec<(FileNumber, u32)>>,
    /// The oldest first. Some may be gone.
    passed: VecDeque<(FileNumber, Range<u32>)>,
    passed_bytes: usize,
}

impl Replays {
    pub(super) fn has_reads_out(&self) -> bool {
        !self.out.is_empty()
    }

    pub(super) fn note_read(&mut self, file: FileNumber, start: u32, origin: Origin) {
        self.out.push((file, start, origin));
    }

    /// A reader has caught up with a read, and waits for it.
    pub(super) fn note_awaited(&mut self, file: FileNumber, start: u32) {
        if let Some(place) = self.place_of(file, start) {
            self.out[place].2 = Origin::Replay;
        }
    }

    /// A read has ended. `None` if it was not for a replay.
    pub(super) fn finish_read(&mut self, file: FileNumber, start: u32) -> Option<Origin> {
        let place = self.place_of(file, start)?;
        Some(self.out.swap_remove(place).2)
    }

    fn place_of(&self, file: FileNumber, start: u32) -> Option<usize> {
        self.out.iter().position(|it| (it.0, it.1) == (file, start))
    }

    fn take_oldest_passed(&mut self) -> Option<(FileNumber, Range<u32>)> {
        if self.passed_bytes <= PASSED_BYTES_KEPT {
            return None;
        }
        let oldest = self.passed.pop_front()?;
        self.passed_bytes -= oldest.1.len();
        Some(oldest)
    }
}

impl Files {
    /// A cursor has entered the piece that begins at `start`.
    pub(crate) fn note_entered(&self, file: FileNumber, start: u32) {
        if let Some(replays) = &self.cache.replays {
            let mut entered = replays.entered.borrow_mut();
            if entered.len() < ENTERED_MAX {
                entered.push((file, start));
            }
        }
    }

    /// Orders the reads that cursors will soon need, and frees the pieces that they have left.
    #[inline]
    pub(crate) fn read_ahead(&mut self, messages: &mut Messages) {
        while let Some(replays) = &mut self.cache.replays
            && let Some((file, start)) = replays.entered.get_mut().pop()
        {
            if let Some(index) = messages.segments.with_file(file) {
                self.free_behind(&mut messages.segments, index, start);
                self.order_ahead(messages, index, start);
            }
        }
    }

    fn free_behind(&mut self, segments: &mut Segments, index: usize, start: u32) {
        let segment = &segments[index];
        if let Some(replays) = &mut self.cache.replays
            && let Some(passed) = segment.content.pass_before(start)
        {
            replays.passed_bytes += passed.len();
            replays.passed.push_back((segment.number(), passed));
        }
        while let Some(replays) = &mut self.cache.replays
            && let Some(piece) = replays.take_oldest_passed()
        {
            self.cache.free_if_unused(&piece, segments);
        }
    }

    /// Goes on behind the piece at `start` of the segment at `index`.
    fn order_ahead(&mut self, messages: &Messages, mut index: usize, start: u32) -> Option<()> {
        let mut place = messages.segments[index].content.end_of_piece(start)?;
        let mut ahead = 0;
        for _ in 0..STEPS_MAX {
            let segment = messages.segments.get(index)?;
            let bytes_max = self.cache.room / ROOM_PART;
            if ahead >= AHEAD_BYTES || bytes_max < READ_BYTES {
                break;
            }
            if segment.is_evicted() {
                messages.wanted.add(segment.number(), Part::Whole);
                break;
            }
            let Some(offset) = segment.first_record_from(place) else {
                index += 1;
                place = 0;
                continue;
            };
            place = match segment.content.end_of_piece(offset) {
                Some(end) => end,
                None => {
                    let range = segment.to_read(offset, READ_BYTES);
                    (range.len() <= bytes_max).then_some(())?;
                    self.reader().order(segment, range, Origin::Ahead)?.end
                }
            };
            ahead += (place - offset) as usize;
        }
        Some(())
    }
}
