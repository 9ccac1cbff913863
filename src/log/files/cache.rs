//! Which pieces of a log's files are in memory, and which of them go next. *Both paths.*
//!
//! A log has no limit of its own. Its owner counts `FileStatus::cache_bytes`, and calls
//! [`LogCache::free`] when all logs together hold too much.
//!
//! This is CLOCK. A *lap* visits each piece once, in the order in which the pieces came. A piece
//! that was used since the last visit stays for another lap. At the end of a lap, the tail of the
//! open segment becomes a piece, so that it can go too.
//!
//! What was written does not wait for a lap. The newest pieces stay for readers that follow the end
//! of the log, and few of them if there is no reader. A follower without readers keeps none, so its
//! next pieces take the same memory again.
//!
//! Invariants
//! - A piece stays until it is durable.
//! - A piece that was read for a client stays until the client has got it, or until a lap for
//!   [`Shortage::None`]. So readers make progress with a cache of any size.

use super::Files;
use super::indexing::Pinned;
use super::orders::{Orders, Purpose};
use super::read_ahead::Replays;
use crate::Sequence;
use crate::format::file_op::FileNumber;
use crate::messages::Messages;
use crate::messages::content::{PIECE_BYTES, Shortage};
use crate::messages::segments::Segments;
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug)]
pub(crate) struct Cache {
    pieces: VecDeque<(FileNumber, Range<u32>)>,
    bytes: u64,
    /// Pieces that the present lap has not visited. 0: no lap has begun.
    unvisited: usize,
    /// The present lap has begun for [`Shortage::None`].
    is_round: bool,
    /// What the next reads may take together, beyond the messages that are asked for.
    pub(crate) room: usize,
    /// Reads that have ended, and whose messages were not looked up again.
    misses: Cell<u64>,
    hits: Cell<u64>,
    /// The newest pieces that were written, and their bytes. Some may be gone.
    written: VecDeque<(FileNumber, Range<u32>)>,
    written_bytes: u64,
    /// Bytes that were written since a message was looked up.
    unread_bytes: Cell<u64>,
    /// A message was looked up at some time.
    was_read: Cell<bool>,
    pub(super) replays: Option<Box<Replays>>,
}

/// Written bytes that stay in memory while messages are read, and while none is.
const WRITTEN_FOR_READERS: u64 = 32 << 20;
const WRITTEN_WITHOUT_READERS: u64 = 4 << 20;

/// What a piece takes beside its records: its entries in two lists, and the allocator's share.
const PIECE_EXTRA_BYTES: u64 = 128;

/// Pieces that one slice visits, and frees.
const VISITS_A_SLICE: usize = 1024;
const FREES_A_SLICE: usize = 64;

impl Default for Cache {
    fn default() -> Cache {
        Cache {
            pieces: VecDeque::new(),
            bytes: 0,
            unvisited: 0,
            is_round: false,
            room: PIECE_BYTES,
            misses: Cell::new(0),
            hits: Cell::new(0),
            written: VecDeque::new(),
            written_bytes: 0,
            unread_bytes: Cell::new(0),
            was_read: Cell::new(false),
            replays: None,
        }
    }
}

fn bytes_of(piece: &Range<u32>) -> u64 {
    u64::from(piece.end - piece.start) + PIECE_EXTRA_BYTES
}

impl Cache {
    /// Notes a piece that was written.
    pub(crate) fn add(&mut self, file: FileNumber, range: Range<u32>) {
        self.written_bytes += bytes_of(&range);
        *self.unread_bytes.get_mut() += bytes_of(&range);
        self.written.push_back((file, range.clone()));
        self.add_read(file, range);
    }

    /// Notes a piece that was read.
    pub(super) fn add_read(&mut self, file: FileNumber, range: Range<u32>) {
        self.bytes += bytes_of(&range);
        self.pieces.push_back((file, range));
    }

    fn remove(&mut self, place: usize) {
        let (_, range) = self.pieces.remove(place).expect("the caller has found it");
        self.unvisited -= usize::from(place < self.unvisited);
        self.bytes -= bytes_of(&range);
    }

    /// The piece that begins at `start` is not in memory any more.
    pub(super) fn forget_piece(&mut self, file: FileNumber, start: u32) {
        let mut pieces = self.pieces.iter();
        if let Some(place) = pieces.position(|(own, range)| (*own, range.start) == (file, start)) {
            self.remove(place);
        }
    }

    /// Nothing of these files is in memory any more.
    pub(crate) fn forget(&mut self, is_gone: impl Fn(FileNumber) -> bool) {
        let mut place = 0;
        let unvisited = self.unvisited;
        self.pieces.retain(|(number, range)| {
            let stays = !is_gone(*number);
            if !stays {
                self.bytes -= bytes_of(range);
                self.unvisited -= usize::from(place < unvisited);
            }
            place += 1;
            stays
        });
    }

    /// A read has ended. Its client looks the message up again, which is no hit.
    pub(super) fn note_miss(&mut self) {
        *self.misses.get_mut() += 1;
    }

    /// A message was looked up, and is in memory.
    #[inline]
    pub(crate) fn note_found(&self) {
        self.unread_bytes.set(0);
        self.was_read.set(true);
        match self.misses.get() {
            0 => self.hits.set(self.hits.get() + 1),
            misses => self.misses.set(misses - 1),
        }
    }

    /// Gives back the memory of its lists if it has no piece.
    fn shrink(&mut self) {
        if self.pieces.is_empty() {
            self.pieces = VecDeque::new();
            self.written = VecDeque::new();
            self.written_bytes = 0;
            self.replays.take_if(|replays| !replays.has_reads_out());
        }
    }

    /// Frees a durable piece, if it is there and was not needed since it was last visited.
    pub(super) fn free_if_unused(
        &mut self,
        piece: &(FileNumber, Range<u32>),
        segments: &mut Segments,
    ) {
        let (number, range) = piece;
        let newest = self.pieces.iter().enumerate().rev();
        let found = newest
            .take(VISITS_A_SLICE)
            .find(|(_, other)| *other == piece);
        if let (Some((place, _)), Some(index)) = (found, segments.with_file(*number))
            && (segments[index].content).free(range.start, Shortage::Bytes(1))
        {
            self.remove(place);
        }
    }

    /// Goes on with the lap until `wanted` bytes are free. `free` frees one piece and returns
    /// `true`, or `false` if the piece stays. Returns whether the lap is over.
    fn visit(
        &mut self,
        wanted: u64,
        mut free: impl FnMut(FileNumber, &Range<u32>) -> bool,
    ) -> bool {
        // A round visits all pieces, not just the rest of a lap that has freed enough.
        let is_round = wanted == u64::MAX;
        if self.unvisited == 0 || is_round && !self.is_round {
            self.unvisited = self.pieces.len();
            self.is_round = is_round;
        }
        let goal = self.bytes.checked_sub(wanted);
        let mut freed = 0;
        for _ in 0..self.unvisited.min(VISITS_A_SLICE) {
            if freed == FREES_A_SLICE || goal.is_some_and(|goal| self.bytes <= goal) {
                break;
            }
            let Some((file, range)) = self.pieces.pop_front() else {
                break;
            };
            self.unvisited -= 1;
            if free(file, &range) {
                self.bytes -= bytes_of(&range);
                freed += 1;
            } else {
                self.pieces.push_back((file, range));
            }
        }
        self.shrink();
        self.unvisited == 0
    }

    /// The memory of the pieces, with the reads that are out.
    pub(super) fn bytes_with_reads(&self, orders: &Orders) -> u64 {
        let reads = orders.purposes().map(|purpose| match purpose {
            Purpose::Read(_, range) => bytes_of(range),
            _ => 0,
        });
        self.bytes + reads.sum::<u64>()
    }

    /// Frees the durable pieces that the end of the log has left behind.
    pub(super) fn free_written(&mut self, segments: &mut Segments) {
        let kept = if self.unread_bytes.get() > WRITTEN_FOR_READERS {
            WRITTEN_WITHOUT_READERS
        } else {
            WRITTEN_FOR_READERS
        };
        self.keep_written(kept, segments);
    }

    /// Frees all that a follower has written durably, unless it has readers.
    pub(crate) fn free_unread(&mut self, segments: &mut Segments) {
        if self.was_read.get() && self.unread_bytes.get() <= WRITTEN_FOR_READERS {
            return;
        }
        if let Some(open) = segments.back_mut()
            && let Some(file) = &open.file
            && file.durable == open.content.end()
            && let Some(closed) = open.content.close()
        {
            self.add(file.number, closed);
        }
        self.keep_written(0, segments);
        self.shrink();
    }

    /// Frees durable pieces, the oldest first, until at most so many written bytes are left.
    fn keep_written(&mut self, kept: u64, segments: &mut Segments) {
        while self.written_bytes > kept
            && let Some(piece) = self.written.front().cloned()
        {
            let (number, range) = &piece;
            let place = self.pieces.iter().rposition(|other| *other == piece);
            if let Some((place, index)) = place.zip(segments.with_file(*number)) {
                let segment = &mut segments[index];
                if segment
                    .file
                    .as_ref()
                    .is_none_or(|file| file.durable < range.end)
                {
                    return;
                }
                // The first visit only takes back that it was used.
                if (0..2).any(|_| segment.content.free(range.start, Shortage::Bytes(1))) {
                    self.remove(place);
                }
            }
            self.written.pop_front();
            self.written_bytes -= bytes_of(range);
        }
    }
}

/// The records and entries of a log's files that are in memory, for the owner that limits them. It
/// does nothing for a log in memory.
#[derive(Debug)]
pub struct LogCache<'a> {
    pub(crate) files: Option<&'a mut Files>,
    pub(crate) messages: &'a mut Messages,
}

impl LogCache<'_> {
    /// Says which entries must stay in memory. Until this is called, all do.
    pub fn pin_index(&mut self, pinned: Pinned) {
        if let Some(files) = &mut self.files
            && files.index.pinned != pinned
        {
            files.index.pinned = pinned;
            files.index.review(&mut self.messages.segments);
        }
    }

    /// For tests: segments of any size get an index, and entries go as soon as they may. Most
    /// segments become cold.
    pub fn evict_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.index.is_eager = true;
            files.index.is_often_cold = true;
        }
    }

    /// For tests, after [`Self::evict_eagerly`]: only the usual segments become cold.
    pub fn keep_few_rows(&mut self) {
        if let Some(files) = &mut self.files {
            files.index.is_often_cold = false;
        }
    }

    /// Says how much room the cache has. The log reads no further ahead.
    pub fn set_room(&mut self, bytes: u64) {
        if let Some(files) = &mut self.files {
            files.cache.room = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
    }

    /// How often a message was found in memory since the last call.
    pub fn take_hits(&mut self) -> u64 {
        let files = self.files.as_mut();
        files.map_or(0, |files| files.cache.hits.take())
    }

    /// Frees the piece of a message, which was read for a reader that will not come back. So a
    /// backup neither grows the cache nor pushes out what others use.
    pub fn free_passed(&mut self, sequence: Sequence) {
        let (Some(files), Some(index)) =
            (&mut self.files, self.messages.segments.index_of(sequence))
        else {
            return;
        };
        let cache = &mut files.cache;
        let segment = &mut self.messages.segments[index];
        let number = segment.number();
        let offset = segment.entry(sequence).map(|it| it.offset);
        let durable = segment.file.as_ref().map_or(0, |file| file.durable);
        let newest = cache.pieces.iter().enumerate().rev().take(FREES_A_SLICE);
        let mut own = newest.filter(|(_, (file, range))| *file == number && range.end <= durable);
        let found = own.find(|(_, (_, range))| offset.is_some_and(|at| range.contains(&at)));
        if let Some((place, range)) = found.map(|(place, (_, range))| (place, range.clone()))
            && (0..2).any(|_| segment.content.free(range.start, Shortage::Bytes(1)))
        {
            cache.remove(place);
        }
    }

    /// Does a slice of a lap. Returns whether the lap is over.
    pub fn free(&mut self, shortage: Shortage) -> bool {
        let (Some(files), segments) = (&mut self.files, &mut self.messages.segments) else {
            return true;
        };
        let wanted = match shortage {
            Shortage::Bytes(bytes) => bytes,
            Shortage::None => u64::MAX,
        };
        let is_over = files.cache.visit(wanted, |number, range| {
            let index = segments.with_file(number);
            let Some(segment) = index.and_then(|index| segments.get_mut(index)) else {
                return true;
            };
            let durable = segment.file.as_ref().map_or(0, |file| file.durable);
            range.end <= durable && segment.content.free(range.start, shortage)
        });
        if let Some(open) = segments.back_mut().filter(|_| is_over)
            && let Some(file) = &open.file
            && file.durable == open.content.end()
            && let Some(closed) = open.content.close_early()
        {
            files.cache.add(file.number, closed);
        }
        if is_over {
            files.indexer(self.messages).free(shortage);
        }
        is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = 10 + PIECE_EXTRA_BYTES;

    fn with_pieces(count: u32) -> Cache {
        let mut cache = Cache::default();
        (1..=count).for_each(|file| cache.add(FileNumber(file), 0..10));
        cache
    }

    #[test]
    fn the_oldest_unused_pieces_go() {
        let mut cache = with_pieces(4);
        let mut gone = Vec::new();
        let is_over = cache.visit(PIECE + 1, |file, _| {
            let goes = file.0 != 1;
            gone.extend(goes.then_some(file.0));
            goes
        });
        assert_eq!((gone, cache.bytes, is_over), (vec![2, 3], 2 * PIECE, false));
        // The lap goes on where it was, and does not count a piece that is gone.
        cache.forget(|file| file.0 == 4);
        assert_eq!((cache.unvisited, cache.bytes), (0, PIECE));
        assert!(cache.visit(u64::MAX, |_, _| false));
        assert_eq!(cache.bytes, PIECE);
    }

    #[test]
    fn a_round_visits_all_pieces() {
        let mut cache = with_pieces(4);
        assert!(!cache.visit(PIECE, |file, _| file.0 == 3));
        assert!(cache.visit(u64::MAX, |_, _| true));
        assert_eq!(cache.bytes, 0);
    }

    #[test]
    fn a_slice_is_limited() {
        let mut cache = with_pieces(2000);
        assert!(!cache.visit(u64::MAX, |_, _| false));
        assert_eq!(cache.unvisited, 2000 - VISITS_A_SLICE);
        assert!(!cache.visit(u64::MAX, |_, _| true));
        assert_eq!(cache.pieces.len(), 2000 - FREES_A_SLICE);
    }
}
