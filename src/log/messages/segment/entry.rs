//! The index entry of a message: what is known without reading it. *Hot path.*
//!
//! On disk, an entry consists of these varints:
//!
//! ```text
//! time since the previous entry | gap between their records |
//! size * 2, plus 1 if it has headers | subject
//! ```

use crate::format::record::{MESSAGE_OVERHEAD_BYTES, length};
use crate::messages::subjects::SubjectId;
use crate::{Storage, Stored};
use trunkline_base::codec::{Decode, Encode};

/// A message's location, size, time and subject, in 24 bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) time: u64,
    /// The message's sequence minus the segment's base. A value of [`FAR_DISTANCE`] or more instead
    /// refers to the segment's table of sequences that are too far from its base.
    pub(super) distance: u32,
    pub(crate) offset: u32,
    /// The record's length, combined with the flags [`HAS_HEADERS`] and [`LOST`].
    pub(super) size_and_flags: u32,
    /// The subject id, or [`REMOVED`].
    pub(super) subject: u32,
}

pub(super) const REMOVED: u32 = u32::MAX;
pub(super) const HAS_HEADERS: u32 = 1 << 31;
/// A flag in `size_and_flags` for an entry whose record a rebuild did not find. Its offset is
/// meaningless.
pub(super) const LOST: u32 = 1 << 30;
/// Distances from this value on are not literal, but refer to the segment's table of far sequences.
pub(super) const FAR_DISTANCE: u32 = 1 << 31;

impl Entry {
    /// The baseline for the first entry of a delta-encoded list.
    pub(crate) const BASELINE: Entry = Entry::new(0, 0, 0, false);

    /// Creates an entry without a sequence or subject.
    pub(super) const fn new(time: u64, offset: u32, bytes: u32, has_headers: bool) -> Entry {
        Entry {
            time,
            distance: 0,
            offset,
            size_and_flags: bytes | if has_headers { HAS_HEADERS } else { 0 },
            subject: 0,
        }
    }

    /// Like [`Entry::new`], for a message whose record of `bytes` bytes is at `offset`.
    #[inline]
    pub(super) fn from_stored(message: &Stored<'_>, offset: u32, bytes: usize) -> Entry {
        let has_headers = !message.headers().is_empty();
        Entry::new(message.time, offset, length(bytes), has_headers)
    }

    /// Encodes everything but the sequence, relative to `previous`. `subject` is the id used in the
    /// file.
    #[inline(always)]
    pub(crate) fn write(&self, previous: &Entry, subject: SubjectId, out: &mut Vec<u8>) {
        let gap = self.offset.checked_sub(previous.end());
        let numbers = [
            self.time.wrapping_sub(previous.time),
            u64::from(gap.expect("records are in ascending offset order")),
            (self.record_bytes() as u64) << 1 | u64::from(self.has_headers()),
            u64::from(subject.0),
        ];
        for number in numbers {
            out.put_varint(number);
        }
    }

    /// The inverse of [`Entry::write`]. `None` if no file could hold such a record.
    #[inline(always)]
    pub(crate) fn read(rest: &mut &[u8], previous: &Entry) -> Option<Entry> {
        let time = previous.time.wrapping_add(rest.take_varint()?);
        let mut next_u32 = || u32::try_from(rest.take_varint()?).ok();
        let offset = previous.end().checked_add(next_u32()?)?;
        let encoded_size = next_u32()?;
        let bytes = encoded_size >> 1;
        let entry = Entry {
            subject: next_u32()?,
            ..Entry::new(time, offset, bytes, encoded_size & 1 == 1)
        };

        let is_plausible =
            bytes >= length(MESSAGE_OVERHEAD_BYTES) && offset.checked_add(bytes)? < LOST;
        is_plausible.then_some(entry)
    }

    pub(crate) fn subject(&self) -> SubjectId {
        SubjectId(self.subject)
    }

    pub(crate) fn has_headers(&self) -> bool {
        self.size_and_flags & HAS_HEADERS != 0
    }

    pub(crate) fn record_bytes(&self) -> usize {
        (self.size_and_flags & (LOST - 1)) as usize
    }

    /// The size of the message, as limits count it.
    pub(crate) fn counted_bytes(&self, storage: Storage) -> u64 {
        let content = self.record_bytes() - MESSAGE_OVERHEAD_BYTES;
        storage.counted_bytes(content, self.has_headers())
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.size_and_flags & LOST != 0
    }

    pub(super) fn end(&self) -> u32 {
        self.offset + length(self.record_bytes())
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.subject != REMOVED
    }
}

/// The index of the first entry whose distance is at least `distance`.
#[inline]
pub(super) fn lower_bound(entries: &[Entry], distance: u32) -> usize {
    // Without gaps, the distance equals the index. With gaps, the index is smaller.
    let guess = distance as usize;
    if let Some(entry) = entries.get(guess)
        && entry.distance == distance
    {
        return guess;
    }
    entries[..entries.len().min(guess)].partition_point(|entry| entry.distance < distance)
}
