//! Tracks which chunks of a log's files are cached in memory, and which to evict next. *Both
//! paths.*
//!
//! A log has no limit of its own. The code that owns the logs sums `FileStatus::cache_bytes`, and
//! calls [`LogCache::evict`] when all logs together hold too much.
//!
//! Eviction uses CLOCK. A *sweep* visits each chunk once, in insertion order. A chunk that was used
//! since its last visit survives another sweep. At the end of a sweep, the open segment's tail is
//! closed into a chunk, so that it can be evicted too.
//!
//! Chunks that entered the cache by being written are evicted without waiting for a sweep. The
//! newest ones are kept for readers that tail the log. Fewer are kept if there is no reader. A
//! follower without readers keeps none, so its next chunks reuse the same memory.
//!
//! Invariants:
//!
//! - A chunk is not evicted before it is durable.
//! - A chunk that was read for a client stays until the client has received it, or until a sweep
//!   for [`EvictionReason::Periodic`]. Readers therefore make progress with a cache of any size.

use super::Files;
use super::indexing::Pinned;
use super::orders::{FileOpQueue, Purpose};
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
    /// Number of chunks that the current sweep has yet to visit. 0 if no sweep is in progress.
    unvisited: usize,
    /// Whether the current sweep was started for [`Shortage::None`].
    is_round: bool,
    /// The read-ahead allowance: bytes that the next reads may use beyond the requested messages.
    pub(crate) room: usize,
    /// Number of completed reads whose messages have not been looked up again yet.
    misses: Cell<u64>,
    hits: Cell<u64>,
    /// The most recently written chunks, and their total size. Some may already be evicted.
    written: VecDeque<(FileNumber, Range<u32>)>,
    written_bytes: u64,
    /// Bytes written since the last message lookup.
    unread_bytes: Cell<u64>,
    /// Whether any message was ever looked up.
    was_read: Cell<bool>,
    pub(super) replays: Option<Box<Replays>>,
}

/// Recently written bytes that stay cached, with and without active readers.
const WRITTEN_FOR_READERS: u64 = 32 << 20;
const WRITTEN_WITHOUT_READERS: u64 = 4 << 20;

/// Overhead per chunk: its entries in two lists, and the allocator's share.
const PIECE_EXTRA_BYTES: u64 = 128;

/// Maximum numbers of chunks that one slice (a bounded step) of a sweep visits and evicts,
/// respectively.
const VISITS_PER_SLICE: usize = 1024;
const EVICTIONS_PER_SLICE: usize = 64;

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
    /// Registers a chunk that was written.
    pub(crate) fn add(&mut self, file: FileNumber, range: Range<u32>) {
        self.written_bytes += bytes_of(&range);
        *self.unread_bytes.get_mut() += bytes_of(&range);
        self.written.push_back((file, range.clone()));
        self.add_read(file, range);
    }

    /// Registers a chunk that was read.
    pub(super) fn add_read(&mut self, file: FileNumber, range: Range<u32>) {
        self.bytes += bytes_of(&range);
        self.pieces.push_back((file, range));
    }

    fn remove(&mut self, place: usize) {
        let (_, range) = self.pieces.remove(place).expect("the position is that of a cached chunk");
        self.unvisited -= usize::from(place < self.unvisited);
        self.bytes -= bytes_of(&range);
    }

    /// Unregisters the chunk that starts at `start`.
    pub(super) fn forget_piece(&mut self, file: FileNumber, start: u32) {
        let mut pieces = self.pieces.iter();
        if let Some(place) = pieces.position(|(own, range)| (*own, range.start) == (file, start)) {
            self.remove(place);
        }
    }

    /// Unregisters all chunks of the files selected by `is_gone`.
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

    /// Records a completed read. Its client will look the message up again, which must not count as
    /// a hit.
    pub(super) fn record_miss(&mut self) {
        *self.misses.get_mut() += 1;
    }

    /// Records a lookup that found its message in memory.
    #[inline]
    pub(crate) fn record_hit(&self) {
        self.unread_bytes.set(0);
        self.was_read.set(true);
        match self.misses.get() {
            0 => self.hits.set(self.hits.get() + 1),
            misses => self.misses.set(misses - 1),
        }
    }

    /// Releases the lists' memory if the cache is empty.
    fn shrink(&mut self) {
        if self.pieces.is_empty() {
            self.pieces = VecDeque::new();
            self.written = VecDeque::new();
            self.written_bytes = 0;
            self.replays
                .take_if(|replays| !replays.has_reads_in_flight());
        }
    }

    /// Evicts a durable chunk, if it is cached and was not used since its last visit.
    pub(super) fn free_if_unused(
        &mut self,
        piece: &(FileNumber, Range<u32>),
        segments: &mut Segments,
    ) {
        let (number, range) = piece;
        let newest = self.pieces.iter().enumerate().rev();
        let found = newest
            .take(VISITS_PER_SLICE)
            .find(|(_, other)| *other == piece);
        if let (Some((place, _)), Some(index)) = (found, segments.with_file(*number))
            && (segments[index].content).free(range.start, Shortage::Bytes(1))
        {
            self.remove(place);
        }
    }

    /// Continues the sweep until `wanted` bytes are freed. `free` tries to evict one chunk, and
    /// returns whether it did. Returns whether the sweep is complete.
    fn visit(
        &mut self,
        wanted: u64,
        mut free: impl FnMut(FileNumber, &Range<u32>) -> bool,
    ) -> bool {
        // A full sweep visits all chunks, not just those left over from a sweep that stopped early.
        let is_round = wanted == u64::MAX;
        if self.unvisited == 0 || is_round && !self.is_round {
            self.unvisited = self.pieces.len();
            self.is_round = is_round;
        }
        let goal = self.bytes.checked_sub(wanted);
        let mut freed = 0;
        for _ in 0..self.unvisited.min(VISITS_PER_SLICE) {
            if freed == EVICTIONS_PER_SLICE || goal.is_some_and(|goal| self.bytes <= goal) {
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

    /// The memory used by cached chunks and in-flight reads.
    pub(super) fn bytes_with_reads(&self, orders: &FileOpQueue) -> u64 {
        let reads = orders.purposes().map(|purpose| match purpose {
            Purpose::Read(_, range) => bytes_of(range),
            _ => 0,
        });
        self.bytes + reads.sum::<u64>()
    }

    /// Evicts the durable written chunks that have fallen behind the end of the log.
    pub(super) fn free_written(&mut self, segments: &mut Segments) {
        let kept = if self.unread_bytes.get() > WRITTEN_FOR_READERS {
            WRITTEN_WITHOUT_READERS
        } else {
            WRITTEN_FOR_READERS
        };
        self.keep_written(kept, segments);
    }

    /// Evicts everything that a follower has written durably, unless it has readers.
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

    /// Evicts durable chunks, oldest first, until at most `kept` written bytes remain.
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
                // The first attempt may only clear the reference bit.
                if (0..2).any(|_| segment.content.free(range.start, Shortage::Bytes(1))) {
                    self.remove(place);
                }
            }
            self.written.pop_front();
            self.written_bytes -= bytes_of(range);
        }
    }
}

/// The owner's handle for limiting the records and entries that a log caches. A no-op for a memory
/// log.
#[derive(Debug)]
pub struct LogCache<'a> {
    pub(crate) files: Option<&'a mut Files>,
    pub(crate) messages: &'a mut Messages,
}

impl LogCache<'_> {
    /// Sets which index entries must stay in memory. By default, all do.
    pub fn pin_index(&mut self, pinned: Pinned) {
        if let Some(files) = &mut self.files
            && files.index.pinned != pinned
        {
            files.index.pinned = pinned;
            files.index.review(&mut self.messages.segments);
        }
    }

    /// For tests: segments of any size get an index, entries are evicted as early as possible, and
    /// most segments become cold (keep no per-subject data in memory).
    pub fn evict_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.index.is_eager = true;
            files.index.is_often_cold = true;
        }
    }

    /// For tests, after [`Self::evict_eagerly`]: restores the normal rule for which segments become
    /// cold.
    pub fn keep_few_rows(&mut self) {
        if let Some(files) = &mut self.files {
            files.index.is_often_cold = false;
        }
    }

    /// Sets the free space in the cache, which limits read-ahead.
    pub fn set_room(&mut self, bytes: u64) {
        if let Some(files) = &mut self.files {
            files.cache.room = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
    }

    /// Returns the number of cache hits since the last call.
    pub fn take_hits(&mut self) -> u64 {
        let files = self.files.as_mut();
        files.map_or(0, |files| files.cache.hits.take())
    }

    /// Evicts the chunk of a message that its reader will not read again. This keeps a backup from
    /// growing the cache or displacing what others use.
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
        let newest = cache
            .pieces
            .iter()
            .enumerate()
            .rev()
            .take(EVICTIONS_PER_SLICE);
        let mut own = newest.filter(|(_, (file, range))| *file == number && range.end <= durable);
        let found = own.find(|(_, (_, range))| offset.is_some_and(|at| range.contains(&at)));
        if let Some((place, range)) = found.map(|(place, (_, range))| (place, range.clone()))
            // Try twice, because the first attempt may only clear the reference bit.
            && (0..2).any(|_| segment.content.free(range.start, Shortage::Bytes(1)))
        {
            cache.remove(place);
        }
    }

    /// Runs one slice of a sweep. Returns whether the sweep is complete.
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
        // The sweep resumes where it stopped, and skips a chunk that is gone.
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
        assert_eq!(cache.unvisited, 2000 - VISITS_PER_SLICE);
        assert!(!cache.visit(u64::MAX, |_, _| true));
        assert_eq!(cache.pieces.len(), 2000 - EVICTIONS_PER_SLICE);
    }
}
