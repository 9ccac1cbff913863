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
                // A cold segment's file has the subjects' persistent numbers instead of their ids.
                let mut subject = entry.subject();
                if let Some(cold) = cold {
                    let number = cold.get(subject).expect("the subject is cold").number;
                    let distance = entry.distance;
                    all_postings.push(Posting { number, distance });
                    subject = SubjectId(number);
                }

                out.put_varint((entry.distance - previous.distance).into());
                entry.write(previous, subject, &mut out);
                previous = entry;
            }
            out.extend([0; 4]);
            let end = length(out.len());
            blocks.push(EntryBlock { first, end });
        }

        all_postings.sort_unstable_by_key(|posting| {
            u64::from(posting.number) << 32 | u64::from(posting.distance)
        });
        let mut posting_blocks = Vec::new();
        for block in all_postings.chunks(2 * block_entries) {
            postings::write(block, &mut out);
            out.extend([0; 4]);
            posting_blocks.push(PostingBlock {
                first: block[0],
                end: length(out.len()),
            });
        }

        // The stamp covers the file while its checksums are still zero, and then seeds them.
        let file = IndexFile {
            stamp: crc32c::crc32c(&out),
            blocks: blocks.into(),
            postings: posting_blocks.into(),
        };
        let entry_ends = file.blocks.iter().map(|block| block.end);
        let mut start = length(MAGIC.len());
        for end in entry_ends.chain(file.postings.iter().map(|block| block.end)) {
            let (content, crc) = out[start as usize..].split_at_mut((end - start - 4) as usize);
            crc[..4].copy_from_slice(&file.checksum(content, start, segment).to_le_bytes());
            start = end;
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
            let content = self.take_verified(range, &mut bytes, segment)?;
            postings::read(content, &mut all_postings)?;
        }

        let is_ascending = all_postings.is_sorted_by(|left, right| left < right);
        is_ascending.then_some(all_postings)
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
            let mut entry = Entry::BASELINE;
            while !rest.is_empty() {
                // Each entry is encoded relative to the previous one in its block.
                let delta = u32::try_from(rest.take_varint()?).ok()?;
                entry = Entry {
                    distance: entry.distance.checked_add(delta)?,
                    ..Entry::read(&mut rest, &entry)?
                };
                if u64::from(entry.distance) < next_distance_min
                    || entry.offset < previous_record_end
                {
                    return None;
                }

                next_distance_min = u64::from(entry.distance) + 1;
                previous_record_end = entry.end();
                entries.push(entry);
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
        let start = match block {
            0 => 0,
            _ => self.blocks[block].first,
        };
        let next = self.blocks.get(block + 1);
        start..next.map_or(u32::MAX, |next| next.first)
    }

    fn checksum(&self, content: &[u8], offset: u32, segment: &SegmentFile) -> u32 {
        let numbers = [self.stamp, segment.salt.0, segment.durable, offset];
        let start = crc32c::crc32c(numbers.map(u32::to_le_bytes).as_flattened());
        crc32c::crc32c_append(start, content)
    }
}
