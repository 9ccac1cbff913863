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
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// Initial capacity of a tail.
const TAIL_BYTES_MIN: usize = 512;

/// Bytes of removed messages that a tail may hold without being closed early. The amount is bounded
/// because no memory limit accounts for those bytes.
const TAIL_REMOVED_KEPT: usize = 32 << 10;

#[derive(Debug, Default)]
pub(crate) struct Content {
    pieces: Vec<Piece>,
    tail: Vec<u8>,
    /// The offset of the tail.
    tail_start: u32,
    tail_removed: u32,
    /// Number of leading bytes of the tail that have their checksums.
    tail_sealed: u32,
    /// The salt for the remaining checksums. `None` in a memory log.
    salt: Option<Salt>,
    /// The index of the chunk last found. Readers stay in one chunk for a long time.
    last_found: Cell<usize>,
}

#[derive(Debug)]
struct Piece {
    start: u32,
    /// The end offset at the time the chunk was closed. It stays the same if records are compacted
    /// out.
    end: u32,
    bytes: Bytes,
    /// Bytes of removed messages in the chunk.
    removed: usize,
    need: Cell<Usage>,
    /// `None` unless the chunk was read for a sequential reader. Otherwise, whether a cursor has
    /// entered it.
    is_entered: Cell<Option<bool>>,
}

/// Why a chunk is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadOrigin {
    /// A reader is waiting for a message at a random position.
    Random,
    /// An apparently sequential reader is waiting.
    Replay,
    /// Read-ahead for a sequential reader.
    Ahead,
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

/// Why a log's owner evicts from its cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// This many bytes are needed now.
    Bytes(u64),
    /// A periodic sweep, which evicts all chunks that were unused since the previous one.
    None,
}

impl Content {
    /// Creates empty content whose first record will be at offset `place`.
    pub(crate) fn new(place: u32) -> Content {
        Content {
            tail_start: place,
            ..Content::default()
        }
    }

    /// The offset of the next record.
    pub(crate) fn end(&self) -> u32 {
        self.tail_start + length(self.tail.len())
    }

    /// Returns the buffer for the next record, of `size` bytes. With a salt, the record is
    /// checksummed later. A full tail is closed first, and its range is stored in `closed`.
    #[inline]
    pub(crate) fn room(
        &mut self,
        size: usize,
        salt: Option<Salt>,
        closed: &mut Option<Range<u32>>,
    ) -> &mut Vec<u8> {
        self.salt = salt;
        if self.tail.len() + size > self.tail.capacity().min(PIECE_BYTES) {
            *closed = self.make_room(size);
        }
        &mut self.tail
    }

    #[cold]
    fn make_room(&mut self, size: usize) -> Option<Range<u32>> {
        let mut closed = None;
        if self.tail.len() + size > PIECE_BYTES {
            closed = self.close();
            if size <= PIECE_BYTES / 4 {
                // Allocate the full size, since regrowing the tail would copy each record once
                // more.
                self.set_tail_capacity(PIECE_BYTES);
            }
        }
        if self.tail.capacity() - self.tail.len() < size {
            // Double the capacity, up to the size of a chunk.
            let wanted = (self.tail.capacity() * 2).clamp(TAIL_BYTES_MIN, PIECE_BYTES);
            self.set_tail_capacity(wanted.max(self.tail.len() + size));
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
        let from = std::mem::replace(&mut self.tail_sealed, length(self.tail.len()));
        if let Some(salt) = self.salt {
            record::seal_all(
                &mut self.tail[from as usize..],
                salt,
                self.tail_start + from,
            );
        }
    }

    /// Returns a record, which may not have its checksum yet.
    #[inline]
    pub(crate) fn get(&self, offset: u32, size: usize) -> Option<&[u8]> {
        if offset >= self.tail_start {
            return self.tail().get(offset, size);
        }
        let piece = &self.pieces[self.piece_at(offset)?];
        piece.need.set(Usage::Used);
        piece.window().get(offset, size)
    }

    #[inline]
    pub(super) fn tail(&self) -> Window<'_> {
        Window {
            start: self.tail_start,
            bytes: &self.tail,
        }
    }

    /// Returns the window around `offset` for a cursor, and whether it is the first cursor to enter
    /// a sequentially read chunk. With `is_again`, only an awaited chunk is marked as used.
    pub(crate) fn enter(&self, offset: u32, is_again: bool) -> Option<(Window<'_>, bool)> {
        if offset >= self.tail_start {
            return Some((self.tail(), false));
        }
        let piece = &self.pieces[self.piece_at(offset)?];
        let was_entered = piece.is_entered.get();
        piece.is_entered.set(was_entered.map(|_| true));
        if !is_again || piece.need.get() == Usage::Awaited {
            piece.need.set(Usage::Used);
        }
        Some((piece.window(), was_entered == Some(false)))
    }

    /// Records that a sequential reader has reached the chunk at `start`. If it came from the
    /// preceding chunk, marks that one as unused and returns its range.
    pub(crate) fn pass_before(&self, start: u32) -> Option<Range<u32>> {
        let before = &self.pieces[self.piece_at(start)?.checked_sub(1)?];
        let is_near = ((start - before.end) as usize) < PIECE_BYTES / 4;
        (is_near && before.is_entered.get() == Some(true)).then(|| {
            before.need.set(Usage::Unused);
            before.start..before.end
        })
    }

    /// The end of the chunk or tail that contains the record at `offset`.
    pub(crate) fn end_of_piece(&self, offset: u32) -> Option<u32> {
        if offset >= self.tail_start {
            Some(self.end())
        } else {
            Some(self.pieces[self.piece_at(offset)?].end)
        }
    }

    /// Returns all records from offset `from` on, which must be a record boundary. They have their
    /// checksums after [`Content::seal`].
    pub(crate) fn from(&self, from: u32) -> Vec<Bytes> {
        let later = self.pieces.iter().filter(|piece| piece.end > from);
        let cut = |piece: &Piece| {
            piece
                .bytes
                .slice(from.saturating_sub(piece.start) as usize..)
        };
        let mut bytes: Vec<Bytes> = later.map(cut).collect();
        let tail = self
            .tail
            .get(from.saturating_sub(self.tail_start) as usize..);
        bytes.extend(tail.map(Bytes::copy_from_slice));
        bytes
    }

    /// Discards everything from offset `from` on, which must be a record boundary.
    pub(crate) fn truncate(&mut self, from: u32) {
        self.pieces.retain(|piece| piece.start < from);
        if let Some(last) = self.pieces.last_mut().filter(|piece| piece.end > from) {
            last.bytes.truncate((from - last.start) as usize);
            last.end = from;
        }
        self.tail
            .truncate(from.saturating_sub(self.tail_start) as usize);
        self.tail_start = self.tail_start.min(from);
        self.tail_sealed = self.tail_sealed.min(length(self.tail.len()));
    }

    /// Marks a record as no longer needed. Returns its chunk's range if less than half of it is
    /// still needed, so that [`Content::replace`] can free the rest.
    pub(super) fn release(&mut self, offset: u32, size: usize) -> Option<Range<u32>> {
        if offset >= self.tail_start {
            self.tail_removed += length(size);
            let is_sparse = self.tail_removed as usize > TAIL_REMOVED_KEPT.max(self.tail.len() / 2);
            return is_sparse.then(|| self.close())?;
        }
        let index = self.piece_at(offset)?;
        self.pieces[index].removed += size;
        self.if_sparse(offset)
    }

    /// The range of the chunk at `offset`, if less than half of it is needed.
    pub(super) fn if_sparse(&self, offset: u32) -> Option<Range<u32>> {
        let piece = &self.pieces[self.piece_at(offset)?];
        (piece.removed * 2 > piece.bytes.len()).then_some(piece.start..piece.end)
    }

    /// Replaces the records of the chunk that starts at `start`. If `records` is empty, the chunk
    /// is removed.
    pub(crate) fn replace(&mut self, start: u32, records: Vec<u8>) {
        let Some(index) = self.piece_at(start) else {
            return;
        };
        if records.is_empty() {
            self.pieces.remove(index);
        } else {
            let piece = &mut self.pieces[index];
            piece.bytes = records.into();
            piece.removed = 0;
        }
        // No memory limit accounts for the tail's capacity, so shrink it unless the preceding chunk
        // is long, which suggests that the tail will fill up too. Shrinking costs a copy, so it
        // must free at least half.
        let before = self.pieces.last().map_or(0, |piece| piece.bytes.len());
        let enough = 2 * self.tail.len().max(TAIL_BYTES_MIN);
        if before < PIECE_BYTES / 4 && self.tail.capacity() >= 2 * enough {
            self.set_tail_capacity(enough);
        }
    }

    /// Drops the chunk that contains `offset`, and returns its start.
    pub(crate) fn drop_piece(&mut self, offset: u32) -> Option<u32> {
        Some(self.pieces.remove(self.piece_at(offset)?).start)
    }

    /// Adds a chunk that was read. It must not overlap any other.
    pub(crate) fn insert(&mut self, start: u32, bytes: Bytes, origin: ReadOrigin) {
        let index = self.pieces.partition_point(|piece| piece.start < start);
        let end = start + length(bytes.len());
        let piece = Piece::new(start..end, bytes, 0);
        if origin != ReadOrigin::Ahead {
            piece.need.set(Usage::Awaited);
        }
        (piece.is_entered).set((origin != ReadOrigin::Random).then_some(false));
        self.pieces.insert(index, piece);
    }

    /// The offset of the first in-memory record at or after `offset`.
    pub(super) fn next_in_memory(&self, offset: u32) -> u32 {
        let index = self.pieces.partition_point(|piece| piece.end <= offset);
        self.pieces
            .get(index)
            .map_or(self.tail_start, |piece| piece.start)
    }

    /// Whether the byte before `offset` is in a cached chunk.
    pub(crate) fn has_piece_before(&self, offset: u32) -> bool {
        self.piece_at(offset.saturating_sub(1)).is_some()
    }

    /// Evicts the chunk that starts at `start`, unless it was used since the last call. Returns
    /// whether it is gone.
    pub(crate) fn free(&mut self, start: u32, shortage: Shortage) -> bool {
        let index = self.piece_at(start);
        let Some(index) = index.filter(|index| self.pieces[*index].start == start) else {
            return true;
        };
        let need = &self.pieces[index].need;
        match (need.get(), shortage) {
            (Usage::Awaited, Shortage::Bytes(_)) => {}
            (Usage::Awaited, Shortage::None) => need.set(Usage::Used),
            (Usage::Used, _) => need.set(Usage::Unused),
            (Usage::Unused, _) => {
                self.pieces.remove(index);
                if self.pieces.is_empty() {
                    self.pieces = Vec::new();
                }
                return true;
            }
        }
        false
    }

    /// Closes the tail into a chunk, unless it is empty.
    pub(crate) fn close(&mut self) -> Option<Range<u32>> {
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
        let removed = std::mem::take(&mut self.tail_removed) as usize;
        self.pieces.push(Piece::new(range.clone(), bytes, removed));
        self.tail_start = range.end;
        self.tail_sealed = 0;
        Some(range)
    }

    /// Like `close_tail`, for a tail that is not full. The chunk has no spare capacity.
    pub(crate) fn close_early(&mut self) -> Option<Range<u32>> {
        self.set_tail_capacity(self.tail.len());
        let range = self.close()?;
        self.pieces.last()?.need.set(Usage::Unused);
        Some(range)
    }

    pub(crate) fn tail_bytes(&self) -> usize {
        self.tail.capacity()
    }

    pub(crate) fn pieces(&self) -> impl Iterator<Item = Range<u32>> {
        self.pieces.iter().map(|piece| piece.start..piece.end)
    }

    #[inline]
    fn piece_at(&self, offset: u32) -> Option<usize> {
        let has_it = |piece: &Piece| (piece.start..piece.end).contains(&offset);
        if !self.pieces.get(self.last_found.get()).is_some_and(has_it) {
            let after = self.pieces.partition_point(|piece| piece.start <= offset);
            let index = after
                .checked_sub(1)
                .filter(|at| has_it(&self.pieces[*at]))?;
            self.last_found.set(index);
        }
        Some(self.last_found.get())
    }
}

impl Piece {
    fn new(range: Range<u32>, bytes: Bytes, removed: usize) -> Piece {
        Piece {
            start: range.start,
            end: range.end,
            bytes,
            removed,
            need: Cell::new(Usage::Used),
            is_entered: Cell::new(None),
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
        let mut content = Content::new(0);
        let size = TAIL_REMOVED_KEPT + 2;
        content.room(size, None, &mut None).resize(size, 0);
        assert_eq!(content.release(2, TAIL_REMOVED_KEPT), None);
        assert_eq!(content.release(1, 1), Some(0..length(size)));
        assert_eq!(content.tail_bytes(), 0);
    }

    #[test]
    fn a_tail_has_its_full_size_only_behind_a_long_piece() {
        let mut content = Content::new(0);
        for _ in 0..=PIECE_BYTES / 1024 {
            content.room(1024, None, &mut None).extend([0; 1024]);
        }
        assert_eq!(content.pieces().count(), 1);
        assert_eq!(content.tail_bytes(), PIECE_BYTES);
        content.replace(0, vec![0; 1024]);
        assert_eq!(content.tail_bytes(), 2048);
    }

    #[test]
    fn a_tail_is_not_copied_to_free_little() {
        let mut content = Content::new(0);
        for _ in 0..(PIECE_BYTES + PIECE_BYTES / 3) / 1024 {
            content.room(1024, None, &mut None).extend([0; 1024]);
        }
        content.replace(0, vec![0; 1024]);
        assert_eq!(content.tail_bytes(), PIECE_BYTES);
    }
}
