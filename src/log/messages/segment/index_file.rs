//! The file with the entries of a closed segment. *Control path.*
//!
//! ```text
//! magic and version [8] | blocks, each with up to 512 entries and a crc u32
//! entry: distance from the sequence before, with 7 bits a byte | the rest: `entry.rs`
//! ```
//!
//! Where the blocks are is in memory and in the checkpoint: [`IndexFile`]. A checksum begins with a
//! stamp of the whole file, the salt and length of the segment, and the place of the block. So a
//! block of another segment, or of an earlier index of the same one, never fits.

use super::{Entry, SegmentFile};
use crate::format::record::length;
use std::ops::Range;
use trunkline_base::codec::{Put, Take};

/// The last byte is the version of the format.
const MAGIC: [u8; 8] = *b"TRKLIDX\x01";

/// About 4 KB in the file.
const BLOCK_ENTRIES: usize = 512;

/// What is needed to read an index file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IndexFile {
    pub(crate) stamp: u32,
    pub(super) blocks: Box<[Block]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Block {
    /// The distance of its first entry.
    pub(super) first: u32,
    /// Where it ends in the file.
    pub(super) end: u32,
}

impl IndexFile {
    /// Makes the file for `entries` of `segment`.
    pub(super) fn write<'a>(
        entries: impl Iterator<Item = &'a Entry>,
        segment: &SegmentFile,
    ) -> (IndexFile, Vec<u8>) {
        let (mut out, mut blocks) = (MAGIC.to_vec(), Vec::new());
        let mut entries = entries.peekable();
        while let Some(first) = entries.peek().map(|entry| entry.distance) {
            let mut before = &Entry::ORIGIN;
            for entry in entries.by_ref().take(BLOCK_ENTRIES) {
                out.number((entry.distance - before.distance).into());
                entry.write(before, entry.subject(), &mut out);
                before = entry;
            }
            out.extend([0; 4]);
            let end = length(out.len());
            blocks.push(Block { first, end });
        }
        let file = IndexFile {
            stamp: crc32c::crc32c(&out),
            blocks: blocks.into(),
        };
        for block in 0..file.blocks.len() {
            let place = file.place_of(block..block + 1);
            let (start, end) = (place.start as usize, place.end as usize);
            let crc = file.checksum(&out[start..end - 4], place.start, segment);
            out[end - 4..end].copy_from_slice(&crc.to_le_bytes());
        }
        (file, out)
    }

    /// The entries of `blocks`, from the bytes at [`IndexFile::place_of`]. `None` if a byte is not
    /// what was written.
    pub(super) fn read(
        &self,
        blocks: Range<usize>,
        mut bytes: &[u8],
        segment: &SegmentFile,
    ) -> Option<Vec<Entry>> {
        let mut entries = Vec::with_capacity(blocks.len() * BLOCK_ENTRIES);
        for block in blocks {
            let place = self.place_of(block..block + 1);
            let (mut rest, crc) = bytes.split_off(..place.len())?.split_last_chunk()?;
            if u32::from_le_bytes(*crc) != self.checksum(rest, place.start, segment) {
                return None;
            }
            let mut before = Entry::ORIGIN;
            while !rest.is_empty() {
                let step = u32::try_from(rest.number()?).ok()?;
                before = Entry {
                    distance: before.distance.checked_add(step)?,
                    ..Entry::read(&mut rest, &before)?
                };
                entries.push(before);
            }
        }
        let ascend =
            |one: &Entry, next: &Entry| one.distance < next.distance && one.end() <= next.offset;
        let is_inside = entries.last()?.end() <= segment.durable;
        (is_inside && entries.is_sorted_by(ascend)).then_some(entries)
    }

    /// Where some blocks are in the file.
    pub(crate) fn place_of(&self, blocks: Range<usize>) -> Range<u32> {
        let start = |block: usize| match block.checked_sub(1) {
            Some(before) => self.blocks[before].end,
            None => length(MAGIC.len()),
        };
        start(blocks.start)..start(blocks.end)
    }

    pub(crate) fn all_blocks(&self) -> Range<usize> {
        0..self.blocks.len()
    }

    /// The block in which a distance is, if it has an entry.
    pub(super) fn block_of(&self, distance: u32) -> usize {
        let end = self.blocks.partition_point(|block| block.first <= distance);
        end.saturating_sub(1)
    }

    /// The distances for which [`IndexFile::block_of`] gives this block.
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
