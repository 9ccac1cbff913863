//! The layout of one half of the journal.
//!
//! ```text
//! head, in a block of its own: magic [8] | epoch u64 | salt u64 | identity u32 | crc u32
//! batch: salt u64 | length u32 | crc u32 of the entries, seeded with the batch's offset
//! entry: lengths of path and data, offset, the anchor's identity and checksum: u32 each
//!        | path | data
//! ```
//!
//! The salt is secret and changes each time a half is reused, so neither a stale batch nor a
//! message's content can be mistaken for a batch.

use crc32c::{crc32c, crc32c_append};

const BLOCK_BYTES: usize = 4096;
pub(super) const HALF_BYTES: usize = 8 << 20;
const BATCH_HEADER_BYTES: usize = 16;
const ENTRY_HEADER_BYTES: usize = 20;
const MAGIC: [u8; 8] = *b"TRKLJNL\x01";

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JournalHeader {
    /// The half with the lower epoch was written first.
    pub(super) epoch: u64,
    pub(super) salt: u64,
    /// The identity of the journal file, which differs in a copy of the store.
    pub(super) identity: u32,
}

/// Distinguishes the segment that a commit batch was written to from a replacement put there by an
/// operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Anchor {
    /// The identity of the segment file. Never 0.
    pub(super) identity: u32,
    /// The checksum of the bytes before the commit batch.
    pub(super) checksum: u32,
}

/// Bytes that were appended to a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct JournalEntry<'a> {
    /// Relative to the store.
    pub(super) path: &'a [u8],
    pub(super) offset: u32,
    /// `None` if this half also holds the bytes before `offset`.
    pub(super) anchor: Option<Anchor>,
    pub(super) data: &'a [u8],
}

fn to_u32(number: usize) -> u32 {
    u32::try_from(number).expect("a half is far smaller than 4 GiB")
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

impl JournalHeader {
    fn to_bytes(self) -> Vec<u8> {
        let mut bytes = [MAGIC, self.epoch.to_le_bytes(), self.salt.to_le_bytes()].concat();
        bytes.extend(self.identity.to_le_bytes());
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<JournalHeader> {
        let header = JournalHeader {
            epoch: u64_at(bytes, 8)?,
            salt: u64_at(bytes, 16)?,
            identity: u32_at(bytes, 24)?,
        };
        // Re-encoding the header checks both the magic and the CRC.
        bytes.starts_with(&header.to_bytes()).then_some(header)
    }

    /// Builds the header of a batch at offset `offset` of the half.
    fn batch_header(self, offset: usize, entries: &[u8]) -> Vec<u8> {
        let mut bytes = self.salt.to_le_bytes().to_vec();
        bytes.extend(to_u32(entries.len()).to_le_bytes());
        bytes.extend(crc32c_append(to_u32(offset), entries).to_le_bytes());
        bytes
    }

    /// Calls `on_entry` with the entries of all valid batches. Returns whether a batch is missing
    /// before a valid one. An invalid batch at the end is just a torn write.
    pub(super) fn read<'a>(
        self,
        half: &'a [u8],
        mut on_entry: impl FnMut(JournalEntry<'a>),
    ) -> bool {
        let mut previous_batch_end = BLOCK_BYTES;
        let mut has_gap = false;
        // Every batch starts with the salt, so searching for the salt also finds the batches after
        // a damaged one.
        for offset in memchr::memmem::find_iter(half, &self.salt.to_le_bytes()) {
            if offset < previous_batch_end {
                continue;
            }
            let Some(mut entries) = self.batch_at(half, offset) else {
                continue;
            };

            has_gap |= offset > previous_batch_end;
            previous_batch_end = offset + BATCH_HEADER_BYTES + entries.len();
            while let Some((entry, rest)) = JournalEntry::split_first(entries) {
                on_entry(entry);
                entries = rest;
            }
            has_gap |= !entries.is_empty();
        }
        has_gap
    }

    /// Returns the entries of the batch at `offset`, or `None` if no valid batch starts there.
    fn batch_at(self, half: &[u8], offset: usize) -> Option<&[u8]> {
        let length = u32_at(half, offset + 8)? as usize;
        let entries = half.get(offset + BATCH_HEADER_BYTES..)?.get(..length)?;
        half[offset..]
            .starts_with(&self.batch_header(offset, entries))
            .then_some(entries)
    }
}

impl<'a> JournalEntry<'a> {
    fn split_first(bytes: &'a [u8]) -> Option<(JournalEntry<'a>, &'a [u8])> {
        let rest = bytes.get(ENTRY_HEADER_BYTES..)?;
        let (path, rest) = rest.split_at_checked(u32_at(bytes, 0)? as usize)?;
        let (data, rest) = rest.split_at_checked(u32_at(bytes, 4)? as usize)?;
        let identity = u32_at(bytes, 12)?;
        let checksum = u32_at(bytes, 16)?;

        let entry = JournalEntry {
            path,
            offset: u32_at(bytes, 8)?,
            anchor: (identity != 0).then_some(Anchor { identity, checksum }),
            data,
        };
        Some((entry, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: JournalHeader = JournalHeader {
        epoch: 3,
        salt: 0x1234_5678_9abc_def0,
        identity: 1,
    };

    impl JournalEntry<'_> {
        fn write(&self, batch: &mut Vec<u8>) {
            let numbers = [
                to_u32(self.path.len()),
                to_u32(self.data.len()),
                self.offset,
                self.anchor.map_or(0, |anchor| anchor.identity),
                self.anchor.map_or(0, |anchor| anchor.checksum),
            ];
            batch.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
            batch.extend_from_slice(self.path);
            batch.extend_from_slice(self.data);
        }
    }

    /// Builds a half with one batch per item of `data`. Also returns the end offset of each batch.
    fn half(data: &[&[u8]]) -> (Vec<u8>, Vec<usize>) {
        let mut half = HEAD.to_bytes();
        let mut ends = Vec::new();
        half.resize(BLOCK_BYTES, 0);
        for data in data {
            let mut entries = Vec::new();
            let entry = JournalEntry {
                path: b"a.seg",
                offset: 64,
                anchor: None,
                data,
            };
            entry.write(&mut entries);
            half.extend(HEAD.batch_header(half.len(), &entries));
            half.extend(entries);
            ends.push(half.len());
        }
        (half, ends)
    }

    fn read(head: JournalHeader, half: &[u8]) -> (Vec<&[u8]>, bool) {
        let mut data = Vec::new();
        let has_gap = head.read(half, |entry| data.push(entry.data));
        (data, has_gap)
    }

    #[test]
    fn a_torn_batch_is_absent_and_a_damaged_one_is_a_gap() {
        let (whole, ends) = half(&[b"one", b"two"]);
        assert_eq!(read(HEAD, &whole), (vec![&b"one"[..], b"two"], false));
        for offset in BLOCK_BYTES..ends[1] {
            let mut half = whole.clone();
            half[offset] ^= 1;
            let left: &[u8] = if offset < ends[0] { b"two" } else { b"one" };
            assert_eq!(
                read(HEAD, &half),
                (vec![left], offset < ends[0]),
                "{offset}"
            );
            assert_eq!(
                read(HEAD, &whole[..offset]).0.len(),
                usize::from(offset >= ends[0])
            );
        }
    }

    #[test]
    fn batches_of_an_earlier_use_do_not_count() {
        let renewed = JournalHeader {
            epoch: 5,
            salt: 7,
            ..HEAD
        };
        assert_eq!(read(renewed, &half(&[b"one"]).0), (Vec::new(), false));
    }
}
