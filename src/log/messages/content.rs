//! The records of a segment that are in memory. *Hot path.*
//!
//! Records are stored in chunks. No record spans two chunks, so each record is one contiguous
//! slice. New records are appended to the *tail*, which becomes a chunk when it is full.
//!
//! Offsets are relative to the segment. A chunk keeps its start offset forever, even when the
//! records of removed messages are compacted out of it.
//!
//! Records bound for a file are checksummed together, when the tail is closed or before a commit
//! batch takes them. That costs half as much as checksumming each record right after copying it.

use crate::format::record::{self, Salt, length};
use bytes::Bytes;
use std::cell::Cell;
use std::ops::Range;

/// Maximum size of a chunk. A larger record gets a chunk of its own.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// Initial capacity of a tail.
const TAIL_BYTES_MIN: usize = 512;

/// Bytes of removed messages that a tail may hold without being closed early. The amount is bounded
/// because no memory limit accounts for those bytes.
const TAIL_REMOVED_BYTES_MAX: usize = 32 << 10;

#[derive(Debug, Default)]
pub(crate) struct SegmentContent {
    chunks: Vec<Chunk>,
    tail: Vec<u8>,
    /// The offset of the tail.
    tail_start: u32,
    tail_removed_bytes: u32,
    /// Number of leading bytes of the tail that have their checksums.
    tail_sealed_bytes: u32,
    /// The salt for the remaining checksums. `None` in a memory log.
    salt: Option<Salt>,
    /// The index of the chunk last found. Readers stay in one chunk for a long time.
    last_found: Cell<usize>,
}

#[derive(Debug)]
struct Chunk {
    start: u32,
    /// The end offset at the time the chunk was closed. It stays the same if records are compacted
    /// out.
    end: u32,
    bytes: Bytes,
    /// Bytes of removed messages in the chunk.
    removed_bytes: usize,
    usage: Cell<Usage>,
    replay: Cell<ReplayState>,
}

/// A chunk's part in a replay, which is a sequential read of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplayState {
    /// The chunk was written, or read for random access.
    None,
    /// The chunk was read for a sequential reader, and no cursor has entered it yet.
    Loaded,
    Entered,
}

/// Why a chunk is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOrigin {
    /// A reader is waiting for a message at a random position.
    Random,
    /// An apparently sequential reader is waiting.
    Sequential,
    /// Read-ahead for a sequential reader.
    ReadAhead,
}

/// The records of one chunk, or of the tail.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Window<'a> {
    pub(crate) start: u32,
    bytes: &'a [u8],
}

impl<'a> Window<'a> {
    #[inline]
    pub(crate) fn get(self, offset: u32, size: usize) -> Option<&'a [u8]> {
        let start = offset.checked_sub(self.start)? as usize;
        self.bytes.get(start..start + size)
    }
}

/// How a chunk was used since the cache last visited it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Unused,
    /// The chunk was written, or a record was read from it.
    Used,
    /// The chunk was loaded for a reader that has not received its record yet.
    Awaited,
}

impl Usage {
    /// The usage after one more visit of the cache. `None` if the data is due for eviction. Chunks
    /// and index entries age by this same rule.
    pub(crate) fn aged(self, reason: EvictionReason) -> Option<Usage> {
        match (self, reason) {
            (Usage::Awaited, EvictionReason::NeedBytes(_)) => Some(Usage::Awaited),
            (Usage::Awaited, EvictionReason::Periodic) => Some(Usage::Used),
            (Usage::Used, _) => Some(Usage::Unused),
            (Usage::Unused, _) => None,
        }
    }
}

/// Why a log's owner evicts from its cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionReason {
    /// This many bytes are needed now.
    NeedBytes(u64),
    /// A periodic sweep, which evicts all chunks that were unused since the previous one.
    Periodic,
}

impl SegmentContent {
    /// Creates empty content whose first record will be at offset `start`.
    pub(crate) fn new(start: u32) -> SegmentContent {
        SegmentContent {
            tail_start: start,
            ..SegmentContent::default()
        }
    }

    /// The offset of the next record.
    pub(crate) fn end(&self) -> u32 {
        self.tail_start + length(self.tail.len())
    }

    /// Makes space for the next record, of `size` bytes, and calls `write` to append it. With a
    /// salt, the record is checksummed later. A full tail is closed first, and its range is
    /// returned.
    #[inline]
    pub(crate) fn append(
        &mut self,
        size: usize,
        salt: Option<Salt>,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Option<Range<u32>> {
        self.salt = salt;
        let mut closed = None;
        if self.tail.len() + size > self.tail.capacity().min(CHUNK_BYTES) {
            closed = self.grow_tail(size);
        }
        write(&mut self.tail);
        closed
    }

    #[cold]
    fn grow_tail(&mut self, size: usize) -> Option<Range<u32>> {
        let mut closed = None;
        if self.tail.len() + size > CHUNK_BYTES {
            closed = self.close_tail();
            if size <= CHUNK_BYTES / 4 {
                // Allocate the full size, since regrowing the tail would copy each record once
                // more.
                self.set_tail_capacity(CHUNK_BYTES);
            }
        }

        if self.tail.capacity() - self.tail.len() < size {
            // Double the capacity, up to the size of a chunk.
            let new_capacity = (self.tail.capacity() * 2).clamp(TAIL_BYTES_MIN, CHUNK_BYTES);
            self.set_tail_capacity(new_capacity.max(self.tail.len() + size));
        }
        closed
    }

    fn set_tail_capacity(&mut self, bytes: usize) {
        if bytes < self.tail.capacity() {
            // With `shrink_to`, the allocator would keep the larger block.
            let mut smaller = Vec::with_capacity(bytes);
            smaller.extend_from_slice(&self.tail);
            self.tail = smaller;
        }
        self.tail.reserve_exact(bytes - self.tail.len());
    }

    /// Computes all outstanding checksums.
    pub(crate) fn seal(&mut self) {
        let from = std::mem::replace(&mut self.tail_sealed_bytes, length(self.tail.len()));
        if let Some(salt) = self.salt {
            let offset = self.tail_start + from;
            record::seal_all(&mut self.tail[from as usize..], salt, offset);
        }
    }

    /// Returns a record, which may not have its checksum yet.
    #[inline]
    pub(crate) fn get(&self, offset: u32, size: usize) -> Option<&[u8]> {
        if offset >= self.tail_start {
            return self.tail().get(offset, size);
        }
        let chunk = &self.chunks[self.chunk_at(offset)?];
        chunk.usage.set(Usage::Used);
        chunk.window().get(offset, size)
    }

    /// Returns a counted reference to a record, unless it is in the tail or not in memory.
    pub(crate) fn share(&self, offset: u32, size: usize) -> Option<Bytes> {
        let chunk = &self.chunks[self.chunk_at(offset)?];
        Some(chunk.bytes.slice_ref(chunk.window().get(offset, size)?))
    }

    #[inline]
    pub(super) fn tail(&self) -> Window<'_> {
        Window {
            start: self.tail_start,
            bytes: &self.tail,
        }
    }

    /// Returns the window around `offset` for a cursor, and whether it is the first cursor to enter
    /// a sequentially read chunk. With `is_reread`, only an awaited chunk is marked as used.
    pub(crate) fn enter(&self, offset: u32, is_reread: bool) -> Option<(Window<'_>, bool)> {
        if offset >= self.tail_start {
            return Some((self.tail(), false));
        }

        let chunk = &self.chunks[self.chunk_at(offset)?];
        let is_first = chunk.replay.get() == ReplayState::Loaded;
        if is_first {
            chunk.replay.set(ReplayState::Entered);
        }
        if !is_reread || chunk.usage.get() == Usage::Awaited {
            chunk.usage.set(Usage::Used);
        }
        Some((chunk.window(), is_first))
    }

    /// Records that a sequential reader has reached the chunk at `start`. If it came from the
    /// preceding chunk, marks that one as unused and returns its range.
    pub(crate) fn mark_previous_passed(&self, start: u32) -> Option<Range<u32>> {
        let previous = &self.chunks[self.chunk_at(start)?.checked_sub(1)?];
        let is_near = ((start - previous.end) as usize) < CHUNK_BYTES / 4;
        if !is_near || previous.replay.get() != ReplayState::Entered {
            return None;
        }

        previous.usage.set(Usage::Unused);
        Some(previous.start..previous.end)
    }

    /// The end of the chunk or tail that contains the record at `offset`.
    pub(crate) fn end_of_chunk(&self, offset: u32) -> Option<u32> {
        if offset >= self.tail_start {
            Some(self.end())
        } else {
            Some(self.chunks[self.chunk_at(offset)?].end)
        }
    }

    /// Returns all records from offset `from` on, which must be a record boundary. They have their
    /// checksums after [`SegmentContent::seal`].
    pub(crate) fn bytes_from(&self, from: u32) -> Vec<Bytes> {
        let skipped = |start: u32| from.saturating_sub(start) as usize;
        let chunks = self.chunks.iter().filter(|chunk| chunk.end > from);
        let mut bytes: Vec<Bytes> = chunks
            .map(|chunk| chunk.bytes.slice(skipped(chunk.start)..))
            .collect();
        if let Some(tail) = self.tail.get(skipped(self.tail_start)..) {
            bytes.push(Bytes::copy_from_slice(tail));
        }
        bytes
    }

    /// Discards everything from offset `from` on, which must be a record boundary.
    pub(crate) fn truncate(&mut self, from: u32) {
        self.chunks.retain(|chunk| chunk.start < from);
        if let Some(last) = self.chunks.last_mut().filter(|chunk| chunk.end > from) {
            last.bytes.truncate((from - last.start) as usize);
            last.end = from;
        }

        self.tail
            .truncate(from.saturating_sub(self.tail_start) as usize);
        self.tail_start = self.tail_start.min(from);
        self.tail_sealed_bytes = self.tail_sealed_bytes.min(length(self.tail.len()));
    }

    /// Marks a record as no longer needed. Returns its chunk's range if less than half of it is
    /// still needed, so that [`SegmentContent::replace`] can free the rest.
    pub(super) fn release(&mut self, offset: u32, size: usize) -> Option<Range<u32>> {
        if offset >= self.tail_start {
            self.tail_removed_bytes += length(size);
            let is_sparse =
                self.tail_removed_bytes as usize > TAIL_REMOVED_BYTES_MAX.max(self.tail.len() / 2);
            return if is_sparse { self.close_tail() } else { None };
        }

        let index = self.chunk_at(offset)?;
        self.chunks[index].removed_bytes += size;
        self.sparse_range(offset)
    }

    /// The range of the chunk at `offset`, if less than half of it is needed.
    pub(super) fn sparse_range(&self, offset: u32) -> Option<Range<u32>> {
        let chunk = &self.chunks[self.chunk_at(offset)?];
        (chunk.removed_bytes * 2 > chunk.bytes.len()).then_some(chunk.start..chunk.end)
    }

    /// Replaces the records of the chunk that starts at `start`. If `records` is empty, the chunk
    /// is removed.
    pub(crate) fn replace(&mut self, start: u32, records: Vec<u8>) {
        let Some(index) = self.chunk_at(start) else {
            return;
        };
        if records.is_empty() {
            self.chunks.remove(index);
        } else {
            let chunk = &mut self.chunks[index];
            chunk.bytes = records.into();
            chunk.removed_bytes = 0;
        }

        // No memory limit accounts for the tail's capacity, so shrink it unless the preceding chunk
        // is long, which suggests that the tail will fill up too. Shrinking costs a copy, so it
        // must free at least half.
        let previous_len = self.chunks.last().map_or(0, |chunk| chunk.bytes.len());
        let target_capacity = 2 * self.tail.len().max(TAIL_BYTES_MIN);
        if previous_len < CHUNK_BYTES / 4 && self.tail.capacity() >= 2 * target_capacity {
            self.set_tail_capacity(target_capacity);
        }
    }

    /// Drops the chunk that contains `offset`, and returns its start.
    pub(crate) fn drop_chunk(&mut self, offset: u32) -> Option<u32> {
        Some(self.chunks.remove(self.chunk_at(offset)?).start)
    }

    /// Adds a chunk that was read. It must not overlap any other.
    pub(crate) fn insert(&mut self, start: u32, bytes: Bytes, origin: ReadOrigin) {
        let index = self.chunks.partition_point(|chunk| chunk.start < start);
        let end = start + length(bytes.len());
        let chunk = Chunk::new(start..end, bytes, 0);
        if origin != ReadOrigin::ReadAhead {
            chunk.usage.set(Usage::Awaited);
        }
        if origin != ReadOrigin::Random {
            chunk.replay.set(ReplayState::Loaded);
        }
        self.chunks.insert(index, chunk);
    }

    /// The offset of the first in-memory record at or after `offset`.
    pub(super) fn next_in_memory(&self, offset: u32) -> u32 {
        let index = self.chunks.partition_point(|chunk| chunk.end <= offset);
        let chunk = self.chunks.get(index);
        chunk.map_or(self.tail_start, |chunk| chunk.start)
    }

    /// Whether the byte before `offset` is in a cached chunk.
    pub(crate) fn has_chunk_before(&self, offset: u32) -> bool {
        self.chunk_at(offset.saturating_sub(1)).is_some()
    }

    /// Evicts the chunk that starts at `start`, unless it was used since the last call. Returns
    /// whether it is gone.
    pub(crate) fn try_evict(&mut self, start: u32, reason: EvictionReason) -> bool {
        let index = self.chunk_at(start);
        let Some(index) = index.filter(|index| self.chunks[*index].start == start) else {
            return true;
        };

        let usage = &self.chunks[index].usage;
        if let Some(aged) = usage.get().aged(reason) {
            usage.set(aged);
            return false;
        }

        self.chunks.remove(index);
        if self.chunks.is_empty() {
            self.chunks = Vec::new();
        }
        true
    }

    /// Closes the tail into a chunk, unless it is empty.
    pub(crate) fn close_tail(&mut self) -> Option<Range<u32>> {
        if self.tail.is_empty() {
            return None;
        }

        self.seal();
        let range = self.tail_start..self.end();
        if self.tail.capacity() > 2 * self.tail.len().max(TAIL_BYTES_MIN) {
            // Trim the capacity, because only a chunk's records are accounted for.
            self.set_tail_capacity(self.tail.len());
        }

        let bytes = Bytes::from(std::mem::take(&mut self.tail));
        let removed = std::mem::take(&mut self.tail_removed_bytes) as usize;
        self.chunks.push(Chunk::new(range.clone(), bytes, removed));
        self.tail_start = range.end;
        self.tail_sealed_bytes = 0;
        Some(range)
    }

    /// Like `close_tail`, for a tail that is not full. The chunk has no spare capacity.
    pub(crate) fn close_early(&mut self) -> Option<Range<u32>> {
        self.set_tail_capacity(self.tail.len());
        let range = self.close_tail()?;
        self.chunks.last()?.usage.set(Usage::Unused);
        Some(range)
    }

    #[inline]
    pub(crate) fn tail_len(&self) -> usize {
        self.tail.len()
    }

    pub(crate) fn tail_capacity(&self) -> usize {
        self.tail.capacity()
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = Range<u32>> {
        self.chunks.iter().map(|chunk| chunk.start..chunk.end)
    }

    #[inline]
    fn chunk_at(&self, offset: u32) -> Option<usize> {
        let hint = self.last_found.get();
        if let Some(chunk) = self.chunks.get(hint)
            && (chunk.start..chunk.end).contains(&offset)
        {
            return Some(hint);
        }

        let after = self.chunks.partition_point(|chunk| chunk.start <= offset);
        let index = after.checked_sub(1)?;
        if offset >= self.chunks[index].end {
            return None;
        }
        self.last_found.set(index);
        Some(index)
    }
}

impl Chunk {
    fn new(range: Range<u32>, bytes: Bytes, removed_bytes: usize) -> Chunk {
        Chunk {
            start: range.start,
            end: range.end,
            bytes,
            removed_bytes,
            usage: Cell::new(Usage::Used),
            replay: Cell::new(ReplayState::None),
        }
    }

    #[inline]
    fn window(&self) -> Window<'_> {
        Window {
            start: self.start,
            bytes: &self.bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_is_closed_when_much_of_it_is_removed() {
        let mut content = SegmentContent::new(0);
        let size = TAIL_REMOVED_BYTES_MAX + 2;
        content.append(size, None, |out| out.resize(size, 0));
        assert_eq!(content.release(2, TAIL_REMOVED_BYTES_MAX), None);
        assert_eq!(content.release(1, 1), Some(0..length(size)));
        assert_eq!(content.tail_capacity(), 0);
    }

    #[test]
    fn a_tail_has_its_full_size_only_behind_a_long_chunk() {
        let mut content = SegmentContent::new(0);
        for _ in 0..=CHUNK_BYTES / 1024 {
            content.append(1024, None, |out| out.extend([0; 1024]));
        }
        assert_eq!(content.chunks().count(), 1);
        assert_eq!(content.tail_capacity(), CHUNK_BYTES);
        content.replace(0, vec![0; 1024]);
        assert_eq!(content.tail_capacity(), 2048);
    }

    #[test]
    fn a_tail_is_not_copied_to_free_little() {
        let mut content = SegmentContent::new(0);
        for _ in 0..(CHUNK_BYTES + CHUNK_BYTES / 3) / 1024 {
            content.append(1024, None, |out| out.extend([0; 1024]));
        }
        content.replace(0, vec![0; 1024]);
        assert_eq!(content.tail_capacity(), CHUNK_BYTES);
    }
}
