//! Parses nats-server's `msgs/index.db`, versions 1 to 4.
//!
//! The index records which messages in the blocks are live. It is the only record of messages that
//! were removed by limits. The index is valid only if no block was written after it.

use super::{CHECKSUM_BYTES, Checksum, take_array, take_signed, unsigned_time};
use std::collections::BTreeMap;
use trunkline_base::codec::Decode;
use trunkline_log::Sequence;

#[derive(Debug)]
pub struct Index {
    pub last_sequence: Sequence,
    pub last_time: u64,
    /// The non-empty blocks, keyed by block number.
    pub blocks: BTreeMap<u32, IndexedBlock>,
    last_block: u32,
    /// The trailing checksum of `last_block`.
    last_checksum: [u8; CHECKSUM_BYTES],
}

#[derive(Debug)]
pub struct IndexedBlock {
    pub first: Sequence,
    pub last: Sequence,
    pub last_time: u64,
    pub messages: u64,
    /// Bitmaps of deleted sequences, keyed by the first sequence that each covers.
    deleted: BTreeMap<Sequence, Box<[u8]>>,
}

/// Decrypts the index of an encrypted store. Returns `None` if the key is wrong.
pub type Decrypt<'a> = dyn Fn(&[u8]) -> Option<Vec<u8>> + 'a;

const MAGIC: u8 = 11;
const SET_MAGIC: u8 = 22;

impl Index {
    /// Returns `None` if the file is corrupt, inconsistent or of an unknown version. nats-server
    /// ignores the index in these cases too.
    pub fn read(file: &[u8], stream: &str, decrypt: Option<&Decrypt<'_>>) -> Option<Index> {
        let (content, expected) = file.split_last_chunk()?;
        if Checksum::from_name(stream).compute(&[content]) != *expected {
            return None;
        }
        match decrypt {
            Some(decrypt) => Index::parse(&decrypt(content)?),
            None => Index::parse(content),
        }
    }

    fn parse(mut rest: &[u8]) -> Option<Index> {
        let rest = &mut rest;
        let [MAGIC, version @ 1..=4] = take_array(rest)? else {
            return None;
        };

        let [mut messages, _bytes, _first] = rest.take_varints()?;
        let first_time = take_signed(rest)?;
        let last_sequence = take_sequence(rest)?;
        let last_time = unsigned_time(take_signed(rest)?);

        // Skip the per-subject entries: the subject, its message count, and its first and last
        // block.
        for _ in 0..rest.take_varint()? {
            if !rest.take_string()?.is_empty() {
                let [total, _first_block] = rest.take_varints()?;
                // Before version 4, a subject with only one message has no last block.
                if total > 1 || version >= 4 {
                    rest.take_varint()?;
                }
            }
        }

        // The message counts of the blocks must add up to the total.
        let mut blocks = BTreeMap::new();
        for _ in 0..rest.take_varint()? {
            let number = u32::try_from(rest.take_varint()?).ok()?;
            let block = IndexedBlock::parse(rest, version, first_time)?;
            messages = messages.checked_sub(block.messages)?;
            if block.messages > 0
                && (block.last > last_sequence || blocks.insert(number, block).is_some())
            {
                return None;
            }
        }

        let index = Index {
            last_sequence,
            last_time,
            blocks,
            last_block: u32::try_from(rest.take_varint()?).ok()?,
            last_checksum: take_array(rest)?,
        };
        (messages == 0).then_some(index)
    }

    /// Whether nothing was written after the index. The arguments describe the highest-numbered
    /// block.
    pub fn is_current(&self, block_number: u32, block_bytes: &[u8]) -> bool {
        let last_checksum = block_bytes.last_chunk().copied().unwrap_or_default();
        (block_number, last_checksum) == (self.last_block, self.last_checksum)
    }
}

impl IndexedBlock {
    /// Parses a block's entry, whose timestamps are relative to `base_time`.
    fn parse(rest: &mut &[u8], version: u8, base_time: i64) -> Option<IndexedBlock> {
        let _bytes = rest.take_varint()?;
        let first = rest.take_varint()?;
        let _first_time = take_signed(rest)?;
        let last = take_sequence(rest)?;
        let last_time = take_signed(rest)?;
        let deleted = rest.take_varint()?;
        // Skip the count of TTLs (from version 2 on) and the count of schedules (from version 3
        // on).
        for _ in 1..version.min(3) {
            rest.take_varint()?;
        }
        let sequences = (last + 1).saturating_sub(first.max(1));
        Some(IndexedBlock {
            first,
            last,
            last_time: unsigned_time(base_time.wrapping_add(last_time)),
            messages: sequences.saturating_sub(deleted),
            deleted: match deleted {
                0 => BTreeMap::new(),
                _ => take_sequence_set(rest)?,
            },
        })
    }

    pub fn is_live(&self, sequence: Sequence) -> bool {
        let is_deleted = || {
            let (base, bits) = self.deleted.range(..=sequence).next_back()?;
            let bit = usize::try_from(sequence - base).ok()?;
            Some(bits.get(bit / 8)? >> (bit % 8) & 1 == 1)
        };
        (self.first..=self.last).contains(&sequence) && is_deleted() != Some(true)
    }
}

fn take_sequence(rest: &mut &[u8]) -> Option<Sequence> {
    rest.take_varint().filter(|sequence| *sequence < 1 << 62)
}

/// Parses a sequence set, a tree in which each node has a base, a bitmap and a height.
fn take_sequence_set(rest: &mut &[u8]) -> Option<BTreeMap<Sequence, Box<[u8]>>> {
    let bitmap_bytes = match take_array(rest)? {
        [SET_MAGIC, 1] => 512,
        [SET_MAGIC, 2] => 256,
        _ => return None,
    };
    let nodes = take_array(rest)?;
    let _size = take_array::<4>(rest)?;
    let mut set = BTreeMap::new();
    for _ in 0..u32::from_le_bytes(nodes) {
        let base = u64::from_le_bytes(take_array(rest)?);
        set.insert(base, rest.split_off(..bitmap_bytes)?.into());
        // Skip the node's height.
        take_array::<2>(rest)?;
    }
    Some(set)
}
