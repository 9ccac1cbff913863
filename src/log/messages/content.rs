//! The records of a segment, as far as they are in memory. *Hot path.*
//!
//! They are in pieces. No record is in two of them, so each is one slice. New records go to the end
//! of the *tail*. When the tail is full, it becomes a piece.
//!
//! A place is an offset in the segment. A piece keeps its first place for good, also when the
//! records of removed messages are taken out of it.

use crate::format::record::{self, Salt, length};
use bytes::Bytes;
use std::cell::Cell;
use std::ops::Range;

/// Bytes of a piece. A larger record has one of its own.
pub(crate) const PIECE_BYTES: usize = 256 << 10;

/// The memory that a tail begins with.
const TAIL_BYTES_MIN: usize = 512;

/// Bytes of removed messages for which a tail is not closed early. No limit counts them.
const TAIL_REMOVED_KEPT: usize = 32 << 10;

#[derive(Debug, Default)]
pub(crate) struct Content {
    pieces: Vec<Piece>,
    tail: Vec<u8>,
    /// The place of the tail.
    tail_start: u32,
    tail_removed: usize,
    /// The last result of a search among the pieces. Readers stay in a piece for long.
    last_found: Cell<usize>,
}

#[derive(Debug)]
struct Piece {
    start: u32,
    /// Where the next piece began when this one was closed.
    end: u32,
    bytes: Bytes,
    /// Bytes of removed messages in it.
    removed: usize,
    need: Cell<Need>,
}

/// What has happened to a piece since the cache last looked at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    Unused,
    /// It was written, or a record was read from it.
    Used,
    /// It has come from the file, for a reader that has not got its record yet.
    Awaited,
}

/// Why the owner of a log frees its cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// So many bytes are needed now.
    Bytes(u64),
    /// Some time has passed: all pieces go that were not used in it.
    None,
}

impl Content {
    /// Nothing yet. The first record will stand at `place`.
    pub(crate) fn new(place: u32) -> Content {
        Content {
            tail_start: place,
            ..Content::default()
        }
    }

    /// The place of the next record.
    pub(crate) fn end(&self) -> u32 {
        self.tail_start + length(self.tail.len())
    }

    /// Where to write the next record, of `size` bytes, and its place. If the tail is full, it is
    /// closed first: its range goes to `closed`. `is_cached`: a cache counts the memory of the
    /// tail, and closes one that is not used.
    pub(crate) fn room(
        &mut self,
        size: usize,
        is_cached: bool,
        closed: &mut Option<Range<u32>>,
    ) -> &mut Vec<u8> {
        if self.tail.len() + size > PIECE_BYTES {
            *closed = self.close();
            if is_cached && size <= PIECE_BYTES / 4 {
                // A tail that grew again step by step would copy each record once more.
                self.tail.reserve_exact(PIECE_BYTES);
            }
        }
        if self.tail.capacity() - self.tail.len() < size {
            // Doubled, and never more than a piece needs.
            let wanted = (self.tail.capacity() * 2).clamp(TAIL_BYTES_MIN, PIECE_BYTES);
            let wanted = wanted.max(self.tail.len() + size);
            self.tail.reserve_exact(wanted - self.tail.len());
        }
        &mut self.tail
    }

    /// Ends a record that was written to the tail from `start` on. With a salt, it gets its
    /// checksum. Returns its place.
    pub(crate) fn seal(&mut self, start: usize, salt: Option<Salt>) -> u32 {
        let offset = self.tail_start + length(start);
        if let (Some(salt), Some(record)) = (salt, self.tail.get_mut(start..)) {
            record::seal(record, salt, offset);
        }
        offset
    }

    #[inline]
    pub(crate) fn get(&self, offset: u32, size: usize) -> Option<&[u8]> {
        let (start, bytes) = if offset >= self.tail_start {
            (self.tail_start, &self.tail[..])
        } else {
            let piece = self.pieces.get(self.piece_at(offset)?)?;
            piece.need.set(Need::Used);
            (piece.start, &piece.bytes[..])
        };
        bytes.get((offset - start) as usize..)?.get(..size)
    }

    /// All records from a place on. `from` is the place of a record.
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

    /// Forgets everything from a place on. `from` is the place of a record.
    pub(crate) fn truncate(&mut self, from: u32) {
        self.pieces.retain(|piece| piece.start < from);
        if let Some(last) = self.pieces.last_mut().filter(|piece| piece.end > from) {
            last.bytes.truncate((from - last.start) as usize);
            last.end = from;
        }
        self.tail
            .truncate(from.saturating_sub(self.tail_start) as usize);
        self.tail_start = self.tail_start.min(from);
    }

    /// Notes that a record is not needed any more. Returns the range of a piece of which less than
    /// half is needed: [`Content::replace`] frees the rest.
    pub(super) fn release(&mut self, offset: u32, size: usize) -> Option<Range<u32>> {
        if offset >= self.tail_start {
            self.tail_removed += size;
            let is_sparse = self.tail_removed > TAIL_REMOVED_KEPT.max(self.tail.len() / 2);
            return is_sparse.then(|| self.close())?;
        }
        let index = self.piece_at(offset)?;
        self.pieces[index].removed += size;
        self.if_sparse(offset)
    }

    /// The range of the piece at `offset`, if less than half of it is needed.
    pub(super) fn if_sparse(&self, offset: u32) -> Option<Range<u32>> {
        let piece = &self.pieces[self.piece_at(offset)?];
        (piece.removed * 2 > piece.bytes.len()).then_some(piece.start..piece.end)
    }

    /// Sets the records of the piece that begins at `start`. Without any, the piece goes.
    pub(crate) fn replace(&mut self, start: u32, records: Vec<u8>) {
        let Some(index) = self.piece_at(start) else {
            return;
        };
        if records.is_empty() {
            self.pieces.remove(index);
            return;
        }
        let piece = &mut self.pieces[index];
        piece.bytes = records.into();
        piece.removed = 0;
    }

    /// Adds a piece that was read. None of it may be in memory.
    pub(crate) fn insert(&mut self, start: u32, bytes: Bytes) {
        let index = self.pieces.partition_point(|piece| piece.start < start);
        let end = start + length(bytes.len());
        let piece = Piece::new(start..end, bytes, 0);
        piece.need.set(Need::Awaited);
        self.pieces.insert(index, piece);
    }

    /// The place of the first record at or after `offset` that is in memory.
    pub(super) fn next_in_memory(&self, offset: u32) -> u32 {
        let index = self.pieces.partition_point(|piece| piece.end <= offset);
        self.pieces
            .get(index)
            .map_or(self.tail_start, |piece| piece.start)
    }

    /// Whether the byte before `offset` is in a piece in memory.
    pub(crate) fn has_piece_before(&self, offset: u32) -> bool {
        self.piece_at(offset.saturating_sub(1)).is_some()
    }

    /// Frees the piece that begins at `start`, unless it was needed since the last call. Returns
    /// whether it is gone.
    pub(crate) fn free(&mut self, start: u32, shortage: Shortage) -> bool {
        let index = self.piece_at(start);
        let Some(index) = index.filter(|index| self.pieces[*index].start == start) else {
            return true;
        };
        let need = &self.pieces[index].need;
        match (need.get(), shortage) {
            (Need::Awaited, Shortage::Bytes(_)) => {}
            (Need::Awaited, Shortage::None) => need.set(Need::Used),
            (Need::Used, _) => need.set(Need::Unused),
            (Need::Unused, _) => {
                self.pieces.remove(index);
                if self.pieces.is_empty() {
                    self.pieces = Vec::new();
                }
                return true;
            }
        }
        false
    }

    /// Makes a piece of the tail, if there is one.
    pub(crate) fn close(&mut self) -> Option<Range<u32>> {
        if self.tail.is_empty() {
            return None;
        }
        let range = self.tail_start..self.end();
        if self.tail.capacity() > 2 * self.tail.len().max(TAIL_BYTES_MIN) {
            // Only the records of a piece are counted.
            self.tail = self.tail.to_vec();
        }
        let bytes = std::mem::take(&mut self.tail).into();
        let removed = std::mem::take(&mut self.tail_removed);
        self.pieces.push(Piece::new(range.clone(), bytes, removed));
        self.tail_start = range.end;
        Some(range)
    }

    /// The same for a tail that is not full. The piece takes no more memory than its records.
    pub(crate) fn close_early(&mut self) -> Option<Range<u32>> {
        self.tail = self.tail.to_vec();
        let range = self.close()?;
        self.pieces.last()?.need.set(Need::Unused);
        Some(range)
    }

    /// The memory of the tail.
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
            need: Cell::new(Need::Used),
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
        content.room(size, false, &mut None).resize(size, 0);
        assert_eq!(content.release(2, TAIL_REMOVED_KEPT), None);
        assert_eq!(content.release(1, 1), Some(0..length(size)));
        assert_eq!(content.tail_bytes(), 0);
    }

    #[test]
    fn only_a_cached_tail_follows_a_full_one_at_full_size() {
        for (is_cached, expected) in [(true, PIECE_BYTES), (false, 1024)] {
            let mut content = Content::new(0);
            for _ in 0..=PIECE_BYTES / 1024 {
                content.room(1024, is_cached, &mut None).extend([0; 1024]);
            }
            assert_eq!(content.pieces().count(), 1);
            assert_eq!(content.tail_bytes(), expected);
        }
    }
}
