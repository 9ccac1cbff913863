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
use super::read_ahead::SequentialReads;
use super::requests::{FileOpQueue, Purpose};
use crate::Sequence;
use crate::format::file_op::{FileNumber, FileRange};
use crate::messages::Messages;
use crate::messages::content::{CHUNK_BYTES, EvictionReason};
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;

#[derive(Debug)]
pub(crate) struct Cache {
    chunks: VecDeque<FileRange>,
    bytes: u64,
    /// Number of chunks that the current sweep has yet to visit. 0 if no sweep is in progress.
    unvisited: usize,
    /// Whether the current sweep was started for [`EvictionReason::Periodic`].
    is_full_sweep: bool,
    /// The read-ahead allowance: bytes that the next reads may use beyond the requested messages.
    pub(crate) read_ahead_budget: usize,
    /// Number of completed reads whose messages have not been looked up again yet.
    pending_misses: Cell<u64>,
    hits: Cell<u64>,
    /// The most recently written chunks, and their total size. Some may already be evicted.
    written: VecDeque<FileRange>,
    written_bytes: u64,
    /// Bytes written since the last message lookup.
    unread_bytes: Cell<u64>,
    /// Whether any message was ever looked up.
    was_read: Cell<bool>,
    pub(super) sequential_reads: Option<Box<SequentialReads>>,
}

/// Recently written bytes that stay cached, with and without active readers.
const TAIL_BYTES_WITH_READERS: u64 = 32 << 20;
const TAIL_BYTES_WITHOUT_READERS: u64 = 4 << 20;

/// Overhead per chunk: its entries in two lists, and the allocator's share.
const CHUNK_OVERHEAD_BYTES: u64 = 128;

/// Maximum numbers of chunks that one slice (a bounded step) of a sweep visits and evicts,
/// respectively.
const VISITS_PER_SLICE: usize = 1024;
const EVICTIONS_PER_SLICE: usize = 64;

impl Default for Cache {
    fn default() -> Cache {
        Cache {
            chunks: VecDeque::new(),
            bytes: 0,
            unvisited: 0,
            is_full_sweep: false,
            read_ahead_budget: CHUNK_BYTES,
            pending_misses: Cell::new(0),
            hits: Cell::new(0),
            written: VecDeque::new(),
            written_bytes: 0,
            unread_bytes: Cell::new(0),
            was_read: Cell::new(false),
            sequential_reads: None,
        }
    }
}

fn chunk_cost(chunk: &Range<u32>) -> u64 {
    u64::from(chunk.end - chunk.start) + CHUNK_OVERHEAD_BYTES
}

impl Cache {
    /// Registers a chunk that was written.
    pub(crate) fn add_written(&mut self, file: FileNumber, range: Range<u32>) {
        self.written_bytes += chunk_cost(&range);
        *self.unread_bytes.get_mut() += chunk_cost(&range);
        let chunk = FileRange { file, range };
        self.written.push_back(chunk.clone());
        self.add_read(file, chunk.range);
    }

    /// Registers a chunk that was read.
    pub(super) fn add_read(&mut self, file: FileNumber, range: Range<u32>) {
        self.bytes += chunk_cost(&range);
        self.chunks.push_back(FileRange { file, range });
    }

    fn remove(&mut self, position: usize) {
        let chunk = self.chunks.remove(position).expect("the chunk is cached");
        self.unvisited -= usize::from(position < self.unvisited);
        self.bytes -= chunk_cost(&chunk.range);
    }

    /// Evicts the chunk at `position`, which belongs to `segment`, even if it was used since its
    /// last visit.
    fn evict_even_if_used(&mut self, position: usize, segment: &mut Segment) {
        let start = self.chunks[position].range.start;
        let reason = EvictionReason::NeedBytes(1);
        // The first attempt may only clear the reference bit.
        if (0..2).any(|_| segment.content.try_evict(start, reason)) {
            self.remove(position);
        }
    }

    /// Unregisters the chunk that starts at `start`.
    pub(super) fn remove_chunk(&mut self, file: FileNumber, start: u32) {
        let mut chunks = self.chunks.iter();
        let position = chunks.position(|chunk| chunk.file == file && chunk.range.start == start);
        if let Some(position) = position {
            self.remove(position);
        }
    }

    /// Unregisters all chunks of the files selected by `is_removed`.
    pub(crate) fn remove_files(&mut self, is_removed: impl Fn(FileNumber) -> bool) {
        let mut position = 0;
        let unvisited = self.unvisited;
        self.chunks.retain(|chunk| {
            let keep = !is_removed(chunk.file);
            if !keep {
                self.bytes -= chunk_cost(&chunk.range);
                self.unvisited -= usize::from(position < unvisited);
            }
            position += 1;
            keep
        });
    }

    /// Records a completed read. Its client will look the message up again, which must not count as
    /// a hit.
    pub(super) fn record_miss(&mut self) {
        *self.pending_misses.get_mut() += 1;
    }

    /// Records a lookup that found its message in memory.
    #[inline]
    pub(crate) fn record_hit(&self) {
        self.unread_bytes.set(0);
        self.was_read.set(true);
        match self.pending_misses.get() {
            0 => self.hits.set(self.hits.get() + 1),
            misses => self.pending_misses.set(misses - 1),
        }
    }

    /// Releases the lists' memory if the cache is empty.
    fn shrink(&mut self) {
        if self.chunks.is_empty() {
            self.chunks = VecDeque::new();
            self.written = VecDeque::new();
            self.written_bytes = 0;
            self.sequential_reads
                .take_if(|reads| !reads.has_reads_in_flight());
        }
    }

    /// Evicts a durable chunk, if it is cached and was not used since its last visit.
    pub(super) fn evict_if_unused(&mut self, chunk: &FileRange, segments: &mut Segments) {
        let mut newest = self.chunks.iter().enumerate().rev().take(VISITS_PER_SLICE);
        let reason = EvictionReason::NeedBytes(1);
        if let Some((position, _)) = newest.find(|(_, other)| *other == chunk)
            && let Some(segment) = segments.by_file_mut(chunk.file)
            && segment.content.try_evict(chunk.range.start, reason)
        {
            self.remove(position);
        }
    }

    /// Continues the sweep until `bytes_to_free` bytes are freed. `try_evict` tries to evict one
    /// chunk, and returns whether it did. Returns whether the sweep is complete.
    fn sweep(
        &mut self,
        bytes_to_free: u64,
        mut try_evict: impl FnMut(FileNumber, &Range<u32>) -> bool,
    ) -> bool {
        // A full sweep visits all chunks, not just those left over from a sweep that stopped early.
        let is_full_sweep = bytes_to_free == u64::MAX;
        if self.unvisited == 0 || is_full_sweep && !self.is_full_sweep {
            self.unvisited = self.chunks.len();
            self.is_full_sweep = is_full_sweep;
        }

        let target_bytes = self.bytes.checked_sub(bytes_to_free);
        let mut evicted_chunks = 0;
        for _ in 0..self.unvisited.min(VISITS_PER_SLICE) {
            if evicted_chunks == EVICTIONS_PER_SLICE
                || target_bytes.is_some_and(|target_bytes| self.bytes <= target_bytes)
            {
                break;
            }
            let Some(chunk) = self.chunks.pop_front() else {
                break;
            };

            self.unvisited -= 1;
            if try_evict(chunk.file, &chunk.range) {
                self.bytes -= chunk_cost(&chunk.range);
                evicted_chunks += 1;
            } else {
                self.chunks.push_back(chunk);
            }
        }

        self.shrink();
        self.unvisited == 0
    }

    /// The memory used by cached chunks and in-flight reads.
    pub(super) fn bytes_with_reads(&self, requests: &FileOpQueue) -> u64 {
        let reads = requests.purposes().map(|purpose| match purpose {
            Purpose::Read(_, range) => chunk_cost(range),
            _ => 0,
        });
        self.bytes + reads.sum::<u64>()
    }

    /// Evicts the durable written chunks that have fallen behind the end of the log.
    pub(super) fn evict_written(&mut self, segments: &mut Segments) {
        let max_bytes = if self.unread_bytes.get() > TAIL_BYTES_WITH_READERS {
            TAIL_BYTES_WITHOUT_READERS
        } else {
            TAIL_BYTES_WITH_READERS
        };
        self.trim_written(max_bytes, segments);
    }

    /// Evicts everything that a follower has written durably, unless it has readers.
    pub(crate) fn evict_unread(&mut self, segments: &mut Segments) {
        if self.was_read.get() && self.unread_bytes.get() <= TAIL_BYTES_WITH_READERS {
            return;
        }

        if let Some(open) = segments.back_mut()
            && open.durable() == open.content.end()
            && let Some(closed) = open.content.close_tail()
        {
            self.add_written(open.number(), closed);
        }

        self.trim_written(0, segments);
        self.shrink();
    }

    /// Evicts durable chunks, oldest first, until at most `max_bytes` written bytes remain.
    fn trim_written(&mut self, max_bytes: u64, segments: &mut Segments) {
        while self.written_bytes > max_bytes
            && let Some(chunk) = self.written.front().cloned()
        {
            if let Some(position) = self.chunks.iter().rposition(|other| *other == chunk)
                && let Some(segment) = segments.by_file_mut(chunk.file)
            {
                if segment.durable() < chunk.range.end {
                    return;
                }
                self.evict_even_if_used(position, segment);
            }

            self.written.pop_front();
            self.written_bytes -= chunk_cost(&chunk.range);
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
            files.index.recheck(&mut self.messages.segments);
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
    pub fn reset_cold_policy(&mut self) {
        if let Some(files) = &mut self.files {
            files.index.is_often_cold = false;
        }
    }

    /// Sets the free space in the cache, which limits read-ahead.
    pub fn set_free_space(&mut self, bytes: u64) {
        if let Some(files) = &mut self.files {
            files.cache.read_ahead_budget = usize::try_from(bytes).unwrap_or(usize::MAX);
        }
    }

    /// Returns the number of cache hits since the last call.
    pub fn take_hits(&mut self) -> u64 {
        let files = self.files.as_mut();
        files.map_or(0, |files| files.cache.hits.take())
    }

    /// Evicts the chunk of a message that its reader will not read again. This keeps a backup from
    /// growing the cache or displacing what others use.
    pub fn evict_consumed(&mut self, sequence: Sequence) {
        let segments = &mut self.messages.segments;
        let (Some(files), Some(index)) = (&mut self.files, segments.index_of(sequence)) else {
            return;
        };
        let segment = &mut segments[index];
        let Some(entry) = segment.entry(sequence) else {
            return;
        };

        // The chunk was read recently, so search only the newest ones.
        let chunks = files.cache.chunks.iter().enumerate();
        let found = chunks.rev().take(EVICTIONS_PER_SLICE).find(|(_, chunk)| {
            chunk.file == segment.number()
                && chunk.range.contains(&entry.offset)
                && chunk.range.end <= segment.durable()
        });
        if let Some((position, _)) = found {
            files.cache.evict_even_if_used(position, segment);
        }
    }

    /// Runs one slice of a sweep. Returns whether the sweep is complete.
    pub fn evict(&mut self, reason: EvictionReason) -> bool {
        let Some(files) = &mut self.files else {
            return true;
        };

        let bytes_to_free = match reason {
            EvictionReason::NeedBytes(bytes) => bytes,
            EvictionReason::Periodic => u64::MAX,
        };
        let segments = &mut self.messages.segments;
        let is_sweep_done = files.cache.sweep(bytes_to_free, |number, range| {
            segments.by_file_mut(number).is_none_or(|segment| {
                range.end <= segment.durable() && segment.content.try_evict(range.start, reason)
            })
        });
        if !is_sweep_done {
            return false;
        }

        // Close the open segment's tail into a chunk, so that a later sweep can evict it.
        if let Some(open) = segments.back_mut()
            && open.durable() == open.content.end()
            && let Some(closed) = open.content.close_early()
        {
            files.cache.add_written(open.number(), closed);
        }

        files.indexer(self.messages).sweep(reason);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: u64 = 10 + CHUNK_OVERHEAD_BYTES;

    fn with_chunks(count: u32) -> Cache {
        let mut cache = Cache::default();
        (1..=count).for_each(|file| cache.add_written(FileNumber(file), 0..10));
        cache
    }

    #[test]
    fn the_oldest_unused_chunks_go() {
        let mut cache = with_chunks(4);
        let mut gone = Vec::new();
        let is_sweep_done = cache.sweep(CHUNK + 1, |file, _| {
            let goes = file.0 != 1;
            gone.extend(goes.then_some(file.0));
            goes
        });
        assert_eq!(
            (gone, cache.bytes, is_sweep_done),
            (vec![2, 3], 2 * CHUNK, false)
        );
        // The sweep resumes where it stopped, and skips a chunk that is gone.
        cache.remove_files(|file| file.0 == 4);
        assert_eq!((cache.unvisited, cache.bytes), (0, CHUNK));
        assert!(cache.sweep(u64::MAX, |_, _| false));
        assert_eq!(cache.bytes, CHUNK);
    }

    #[test]
    fn a_round_visits_all_chunks() {
        let mut cache = with_chunks(4);
        assert!(!cache.sweep(CHUNK, |file, _| file.0 == 3));
        assert!(cache.sweep(u64::MAX, |_, _| true));
        assert_eq!(cache.bytes, 0);
    }

    #[test]
    fn a_slice_is_limited() {
        let mut cache = with_chunks(2000);
        assert!(!cache.sweep(u64::MAX, |_, _| false));
        assert_eq!(cache.unvisited, 2000 - VISITS_PER_SLICE);
        assert!(!cache.sweep(u64::MAX, |_, _| true));
        assert_eq!(cache.chunks.len(), 2000 - EVICTIONS_PER_SLICE);
    }
}
