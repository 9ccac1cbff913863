//! Finds the valid records in a segment file, batch by batch. *Control path.*
//!
//! An incomplete batch is either *torn* or *damaged*. A torn batch was in flight when the server
//! died. It was never acknowledged, so the segment ends before it. A damaged batch was durable, so
//! its other records and everything after it are still valid.
//!
//! A batch is known to have been durable if a later commit record names an offset after it, or if
//! the next segment was started. For a log's very last batch, the only proof is the end mark
//! (`end.rs`). Where that is missing or behind, damage there looks like a torn batch, unless it is
//! a single flipped bit.
//!
//! A scan buffers the file only from the last batch on. It requests the rest of the file only when
//! it finds an incomplete batch.

use crate::format::head::HEAD_BYTES;
use crate::format::record::{self, COMMIT_BYTES, Commit, Salt, length, parse_commit};
use memchr::memmem;
use std::ops::Range;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

#[derive(Debug)]
pub(crate) struct SegmentScan {
    /// The bytes read so far, starting at offset `data_start`.
    data: Vec<u8>,
    data_start: usize,
    /// The offset at which reading stops.
    limit: usize,
    /// The segment's length, if the next segment records it.
    known_length: Option<u32>,
    /// The minimum length of the last segment.
    min_length: u32,
    /// The offset named by the last commit record, or 0 for the first batch, which includes the
    /// header.
    last_batch_offset: usize,
    /// The next batch's records are verified up to this offset.
    verified_up_to: usize,
    salt: Salt,
    /// The segment was durable up to this offset, according to the next segment or the end mark.
    known_durable: usize,
    /// Whether a later segment exists, in which case all batches were durable.
    has_successor: bool,
    /// The offset of the next batch.
    next_batch_offset: usize,
    /// Number of bytes that should be valid records but are not.
    pub(crate) damaged_bytes: usize,
    /// Whether the file was truncated.
    pub(crate) is_truncated: bool,
}

/// Recovers the salt of a segment whose header is lost, if the file ends with the commit record of
/// a batch other than its first. The header was then durable, so it cannot be a torn write.
pub(crate) fn salt_at_end(data: &[u8]) -> Option<Salt> {
    // A commit record ends with a sequence, whose high bytes are zero like preallocated space.
    let written_end = data.iter().rposition(|byte| *byte != 0)? + 1;
    (written_end..written_end + 8)
        .find_map(|end| salt_of_commit_at(data, end.checked_sub(COMMIT_BYTES)?))
}

/// The salt of the commit record at `offset`, if the commit record before its batch confirms it.
fn salt_of_commit_at(data: &[u8], offset: usize) -> Option<Salt> {
    let last = record::first(data.get(offset..offset + COMMIT_BYTES)?)?;
    let batch_start = parse_commit(last)?.start as usize;
    if batch_start > offset {
        return None;
    }

    let salt = record::recover_salt(last, length(offset))?;
    let previous_offset = batch_start.checked_sub(COMMIT_BYTES)?;
    let previous = data.get(previous_offset..batch_start)?;
    parse_commit(record::verified(previous, salt, length(previous_offset))?)?;
    Some(salt)
}

impl SegmentScan {
    /// Creates a scan of a file that is `bytes` long. Reading begins at offset `from`, and the
    /// first record is at `start`. `known_length` is the segment's length, if another file records
    /// it.
    pub(crate) fn new(
        from: u32,
        start: u32,
        bytes: u32,
        salt: Salt,
        known_length: Option<u32>,
    ) -> SegmentScan {
        SegmentScan {
            data: Vec::new(),
            data_start: from as usize,
            // Anything beyond the known length was never valid.
            limit: bytes.min(known_length.unwrap_or(bytes)) as usize,
            known_length,
            min_length: 0,
            last_batch_offset: from as usize,
            verified_up_to: 0,
            salt,
            known_durable: 0,
            has_successor: known_length.is_some(),
            next_batch_offset: start as usize,
            damaged_bytes: 0,
            is_truncated: false,
        }
    }

    /// Records that a later segment exists, even if it does not record this one's length.
    pub(crate) fn with_successor(mut self, has_successor: bool) -> SegmentScan {
        self.has_successor |= has_successor;
        self
    }

    /// Records that the last segment was durable up to `length`. More batches may follow.
    pub(crate) fn durable_up_to(mut self, length: u32) -> SegmentScan {
        self.min_length = if self.has_successor { 0 } else { length };
        self
    }

    /// The range that has not been read yet.
    pub(crate) fn unread(&self) -> Range<u32> {
        length(self.read_end())..length(self.limit)
    }

    /// The number of bytes read from a closed segment's file, including preallocated space. 0 for
    /// the last segment.
    pub(crate) fn closed_bytes(&self) -> u32 {
        if self.has_successor {
            length(self.limit)
        } else {
            0
        }
    }

    fn read_end(&self) -> usize {
        self.data_start + self.data.len()
    }

    /// Supplies the next bytes of the file. Fewer than `requested` means end of file.
    pub(crate) fn feed(&mut self, bytes: &[u8], requested: u32) {
        self.data.drain(..self.last_batch_offset - self.data_start);
        self.data_start = self.last_batch_offset;

        let remaining = self.limit.saturating_sub(self.read_end());
        self.data
            .extend_from_slice(&bytes[..bytes.len().min(remaining)]);

        if bytes.len() < requested as usize || self.read_end() >= self.limit {
            // Missing bytes count as damaged.
            self.limit = self.read_end();
            let durable = self.known_length.unwrap_or(self.min_length) as usize;
            self.known_durable = durable.min(self.limit);
            self.damaged_bytes = durable - self.known_durable;
            self.is_truncated = self.damaged_bytes > 0;
        }
    }

    /// The commit record that ends where the next batch starts.
    pub(crate) fn commit_before(&self) -> Option<Commit> {
        let end = self.next_batch_offset;
        parse_commit(self.verified_record(end.checked_sub(COMMIT_BYTES)?, end)?)
    }

    fn get(&self, range: Range<usize>) -> Option<&[u8]> {
        let start = range.start.checked_sub(self.data_start)?;
        self.data
            .get(start..range.end.checked_sub(self.data_start)?)
    }

    /// The end of the valid data scanned so far.
    pub(crate) fn end(&self) -> u32 {
        length(self.next_batch_offset)
    }

    /// Returns raw bytes of the file, which may be damaged.
    pub(crate) fn bytes(&self, range: Range<usize>) -> &[u8] {
        self.get(range).unwrap_or_default()
    }

    pub(crate) fn salt(&self) -> Salt {
        self.salt
    }

    /// The first offset that is still buffered.
    pub(crate) fn buffer_start(&self) -> u32 {
        length(self.data_start)
    }

    /// The valid part from `offset` on.
    pub(crate) fn valid_from(&self, offset: usize) -> &[u8] {
        self.get(offset..self.next_batch_offset).unwrap_or_default()
    }

    /// The record at `offset`, which must be in a range returned by [`SegmentScan::next_batch`].
    pub(crate) fn record(&self, offset: usize) -> Option<&[u8]> {
        record::first(self.get(offset..self.read_end())?)
    }

    /// Returns the ranges of the next batch's valid records, or `None` at the end of the data read
    /// so far.
    pub(crate) fn next_batch(&mut self) -> Option<Vec<Range<usize>>> {
        let start = self.next_batch_offset;
        let mut at = start.max(self.verified_up_to);
        while let Some(record) = self.verified_record(at, self.read_end()) {
            at += record.len();
            if let Some(commit) = parse_commit(record)
                && commit.start as usize <= start
            {
                self.next_batch_offset = at;
                if commit.start > HEAD_BYTES {
                    self.last_batch_offset = self.last_batch_offset.max(commit.start as usize);
                }
                return Some(std::iter::once(start..at).collect());
            }
        }

        if !self.unread().is_empty() {
            // The rest of the batch may be in the next read.
            self.verified_up_to = at;
            return None;
        }

        self.verified_up_to = 0;
        let end = self.damaged_batch_end(at)?;
        Some(self.salvage(end))
    }

    /// The end of the next batch, which has no valid record at offset `at`. `None` if the batch is
    /// torn rather than damaged, or if there is none.
    fn damaged_batch_end(&self, at: usize) -> Option<usize> {
        let start = self.next_batch_offset;
        let corrected = self.correct_flipped_bit(at);

        // Search for the commit record of a later batch, or of this one.
        let mut from = at;
        while let Some((commit, end)) = self.next_commit(from) {
            from = end;
            let durable_offset = commit.start as usize;
            if durable_offset > start && durable_offset < end {
                return Some(durable_offset);
            }
            let was_durable =
                self.has_successor || end <= self.known_durable || self.is_proven_durable(end);
            if durable_offset <= start && (was_durable || corrected.is_some()) {
                return Some(end);
            }
        }

        // The flipped bit may be in the batch's own commit record.
        if let Some(record) = corrected
            && parse_commit(&record).is_some_and(|commit| commit.start as usize <= start)
        {
            return Some(at + record.len());
        }

        let end = if self.has_successor && self.known_durable == 0 {
            // Unused preallocated space is zero.
            self.data_start + self.data.iter().rposition(|byte| *byte != 0)? + 1
        } else {
            self.known_durable
        };
        (start < end).then_some(end)
    }

    /// Reconstructs the record at offset `at` if a single bit is flipped. A torn write leaves zeros
    /// up to the end of a sector. So if the wrong byte and the rest of its sector are zero, this is
    /// a torn write rather than a flipped bit.
    fn correct_flipped_bit(&self, at: usize) -> Option<Vec<u8>> {
        let bytes = self.get(at..self.read_end())?;
        let corrected = record::correct_single_error(bytes, self.salt, length(at))?;

        if let Some(bad_byte) = corrected
            .iter()
            .zip(bytes)
            .position(|(good, read)| good != read)
        {
            let sector_end = (at + bad_byte + 1).next_multiple_of(SECTOR_BYTES) - at;
            let rest = &bytes[bad_byte..sector_end.min(corrected.len())];
            if rest.iter().all(|byte| *byte == 0) {
                return None;
            }
        }
        Some(corrected)
    }

    /// Whether a valid commit record shows that the segment was durable up to `start`.
    fn is_proven_durable(&self, start: usize) -> bool {
        let mut from = start;
        while let Some((commit, end)) = self.next_commit(from) {
            if commit.start as usize >= start {
                return true;
            }
            from = end;
        }
        false
    }

    /// The next valid commit record at or after `from`, and the offset of its end.
    fn next_commit(&self, from: usize) -> Option<(Commit, usize)> {
        let rest = self.get(from..self.read_end())?;
        let pattern = length(COMMIT_BYTES).to_le_bytes();
        memmem::find_iter(rest, &pattern).find_map(|at| {
            let record = self.verified_record(from + at, self.read_end())?;
            Some((parse_commit(record)?, from + at + record.len()))
        })
    }

    /// Returns the ranges of the valid records that start before `end`, where the next batch
    /// starts. The last record may extend past `end`, because a repair rewrites messages without
    /// the commit records that were lost between them.
    fn salvage(&mut self, end: usize) -> Vec<Range<usize>> {
        let mut ranges: Vec<Range<usize>> = Vec::new();
        let mut at = self.next_batch_offset;
        // Any byte may look like the start of a long record, so bound the search.
        let mut budget = 16 * (end - at) + 4096;
        while at < end {
            if let Some(record) = self.verified_record(at, self.read_end()) {
                let next = at + record.len();
                match ranges.last_mut() {
                    Some(range) if range.end == at => range.end = next,
                    _ => ranges.push(at..next),
                }
                at = next;
                continue;
            }

            let next = self.next_record(at, end, &mut budget);
            self.damaged_bytes += next - at;
            at = next;
        }

        self.next_batch_offset = at;
        ranges
    }

    /// The offset of the first valid record after a damaged one, or `end`.
    fn next_record(&self, damaged_offset: usize, end: usize, budget: &mut usize) -> usize {
        // The length field may have survived the damage.
        let rest = self.get(damaged_offset..end).unwrap_or_default();
        if let Some(record) = record::first(rest) {
            let next = damaged_offset + record.len();
            if next == end || self.verified_record(next, self.read_end()).is_some() {
                return next;
            }
        }

        // Otherwise, try every offset.
        for at in damaged_offset + 1..end {
            let rest = self.get(at..end).unwrap_or_default();
            if let Some(record) = record::first(rest)
                && record::has_known_kind(record)
            {
                let Some(remaining) = budget.checked_sub(record.len()) else {
                    return end;
                };
                *budget = remaining;
                if self.verified_record(at, end).is_some() {
                    return at;
                }
            }
        }
        end
    }

    /// The record at offset `at`, if it is valid and does not extend past `end`.
    fn verified_record(&self, at: usize, end: usize) -> Option<&[u8]> {
        let bytes = self.get(at..end)?;
        let record = record::verified(bytes, self.salt, length(at))?;
        record::parse(record).map(|_| record)
    }
}
