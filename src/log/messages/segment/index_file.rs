//! The index file, which holds a closed segment's entries (per-message index records). For a cold
//! segment, it also holds postings: the messages, sorted by subject. *Control path.*
//!
//! ```text
//! magic and version [8] | blocks, each with up to 512 entries and a crc u32
//!                       | if cold: blocks, each with up to 1,024 postings and a crc
//! entry: distance from the previous sequence, as a varint | the rest: `entry.rs`
//! ```
//!
//! `entry.rs` describes the remaining fields of an entry. The block offsets are kept in memory and
//! in the checkpoint, as an [`IndexFile`]. Each checksum is seeded with a stamp of the whole file,
//! the segment's salt and length, and the block's offset. A block from another segment, or from an
//! earlier index of the same one, is therefore rejected.

use super::postings::{self, Posting};
use super::{Entry, SegmentFile};
use crate::format::record::length;
use crate::messages::cold::ColdSubjects;
use crate::messages::subjects::SubjectId;
use std::ops::Range;
use trunkline_base::codec::{Decode, Encode};

/// The last byte is the format version.
const MAGIC: [u8; 8] = *b"TRKLIDX\x01";

/// Entries per block, about 4 KB on disk. A block of postings holds twice as many.
pub(crate) const BLOCK_ENTRIES: usize = 512;

/// The metadata needed to read an index file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexFile {
    /// A checksum of the whole file, which identifies this version of the index.
    pub(crate) stamp: u32,
    pub(super) blocks: Box<[EntryBlock]>,
    /// Empty unless the segment is cold.
    pub(super) postings: Box<[PostingBlock]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PostingBlock {
    pub(super) first: Posting,
    /// The block's end offset in the file.
    pub(super) end: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryBlock {
    /// The distance (sequence minus the segment's base) of the block's first entry.
    pub(super) first: u32,
    /// The block's end offset in the file.
    pub(super) end: u32,
}

impl IndexFile {
    /// Encodes the index file for `entries` of `segment`. For a cold segment, `cold` supplies the
    /// subject numbers.
    pub(super) fn write<'a>(
        entries: impl Iterator<Item = &'a Entry>,
        segment: &SegmentFile,
        cold: Option<&ColdSubjects>,
        block_entries: usize,
    ) -> (IndexFile, Vec<u8>) {
        let mut out = MAGIC.to_vec();
        let mut blocks = Vec::new();
        let mut all_postings = Vec::new();
        let mut entries = entries.peekable();
        while let Some(first) = entries.peek().map(|entry| entry.distance) {
            let mut previous = &Entry::BASELINE;
            for entry in entries.by_ref().take(block_entries) {
                let number = cold.map(|it| {
                    it.get(entry.subject())
                        .expect("every subject of a cold segment has a number")
                        .number
                });
                all_postings.extend(number.map(|number| (number, entry.distance)));
                out.put_varint((entry.distance - previous.distance).into());
                entry.write(
                    previous,
                    number.map_or_else(|| entry.subject(), SubjectId),
                    &mut out,
                );
                previous = entry;
            }
            out.extend([0; 4]);
            let end = length(out.len());
            blocks.push(EntryBlock { first, end });
        }

        all_postings.sort_unstable_by_key(|(number, distance)| {
            u64::from(*number) << 32 | u64::from(*distance)
        });
        let write_block = |block: &[Posting]| {
            postings::write(block, &mut out);
            out.extend([0; 4]);
            let first = block[0];
            let end = length(out.len());
            PostingBlock { first, end }
        };
        let postings = all_postings
            .chunks(2 * block_entries)
            .map(write_block)
            .collect();
        let file = IndexFile {
            stamp: crc32c::crc32c(&out),
            blocks: blocks.into(),
            postings,
        };

        let entry_ranges = file
            .all_blocks()
            .map(|it| file.range_of_entries(it..it + 1));
        let posting_ranges = (0..file.postings.len()).map(|it| file.range_of_postings(it..it + 1));
        for range in entry_ranges.chain(posting_ranges) {
            let start = range.start as usize;
            let end = range.end as usize;
            let crc = file.checksum(&out[start..end - 4], range.start, segment);
            out[end - 4..end].copy_from_slice(&crc.to_le_bytes());
        }
        (file, out)
    }

    /// Takes the block at `range` from the front of `bytes`, verifies it, and returns its content.
    fn take_verified<'a>(
        &self,
        range: Range<u32>,
        bytes: &mut &'a [u8],
        segment: &SegmentFile,
    ) -> Option<&'a [u8]> {
        let (content, crc) = bytes.split_off(..range.len())?.split_last_chunk()?;
        (u32::from_le_bytes(*crc) == self.checksum(content, range.start, segment))
            .then_some(content)
    }

    /// Like [`IndexFile::read`], for the bytes at [`IndexFile::range_of_postings`].
    pub(super) fn read_postings(
        &self,
        blocks: Range<usize>,
        mut bytes: &[u8],
        segment: &SegmentFile,
    ) -> Option<Vec<Posting>> {
        let mut all_postings = Vec::with_capacity(blocks.len() * 2 * BLOCK_ENTRIES);
        for block in blocks {
            let range = self.range_of_postings(block..block + 1);
            postings::read(
                self.take_verified(range, &mut bytes, segment)?,
                &mut all_postings,
            )?;
        }
        all_postings
            .is_sorted_by(|left, right| left < right)
            .then_some(all_postings)
    }

    /// Decodes the entries of `blocks` from the bytes at [`IndexFile::range_of_entries`]. `None` if
    /// they are corrupt.
    pub(super) fn read(
        &self,
        blocks: Range<usize>,
        mut bytes: &[u8],
        segment: &SegmentFile,
    ) -> Option<Vec<Entry>> {
        let mut entries = Vec::with_capacity(blocks.len() * BLOCK_ENTRIES);
        let mut next_distance_min = 0;
        let mut previous_record_end = 0;
        for block in blocks {
            let range = self.range_of_entries(block..block + 1);
            let mut rest = self.take_verified(range, &mut bytes, segment)?;
            let mut previous = Entry::BASELINE;
            while !rest.is_empty() {
                let delta = u32::try_from(rest.take_varint()?).ok()?;
                previous = Entry {
                    distance: previous.distance.checked_add(delta)?,
                    ..Entry::read(&mut rest, &previous)?
                };
                if u64::from(previous.distance) < next_distance_min
                    || previous.offset < previous_record_end
                {
                    return None;
                }
                next_distance_min = u64::from(previous.distance) + 1;
                previous_record_end = previous.end();
                entries.push(previous);
            }
        }
        (!entries.is_empty() && previous_record_end <= segment.durable).then_some(entries)
    }

    /// The byte range of `blocks` in the file.
    pub(crate) fn range_of_entries(&self, blocks: Range<usize>) -> Range<u32> {
        let start = |block: usize| match block.checked_sub(1) {
            Some(previous) => self.blocks[previous].end,
            None => length(MAGIC.len()),
        };
        start(blocks.start)..start(blocks.end)
    }

    pub(crate) fn range_of_postings(&self, blocks: Range<usize>) -> Range<u32> {
        let start = |block: usize| match block.checked_sub(1) {
            Some(previous) => self.postings[previous].end,
            None => self.range_of_entries(self.all_blocks()).end,
        };
        start(blocks.start)..start(blocks.end)
    }

    pub(crate) fn range_of_all_postings(&self) -> Range<u32> {
        self.range_of_postings(0..self.postings.len())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.blocks) + size_of_val(&*self.postings)
    }

    pub(crate) fn all_blocks(&self) -> Range<usize> {
        0..self.blocks.len()
    }

    /// The block that would hold the entry with this distance.
    pub(super) fn block_of(&self, distance: u32) -> usize {
        let end = self.blocks.partition_point(|block| block.first <= distance);
        end.saturating_sub(1)
    }

    /// The distances for which [`IndexFile::block_of`] returns this block.
    pub(super) fn distances_of(&self, block: usize) -> Range<u32> {
        let start = if block == 0 {
            0
        } else {
            self.blocks[block].first
        };
        start
            ..self
                .blocks
                .get(block + 1)
                .map_or(u32::MAX, |next| next.first)
    }

    fn checksum(&self, content: &[u8], offset: u32, segment: &SegmentFile) -> u32 {
        let numbers = [self.stamp, segment.salt.0, segment.durable, offset];
        let start = crc32c::crc32c(numbers.map(u32::to_le_bytes).as_flattened());
        crc32c::crc32c_append(start, content)
    }
}
