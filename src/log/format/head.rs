//! The 64-byte header of a segment file. *Control path.*
//!
//! ```text
//! magic and version [8] | stream u64 | number u32 | salt u32 | base u64 | last time u64 |
//! previous: number u32, length u32, salt u32 | 1 if compacted | 0 [7] | crc u32
//! ```
//!
//! A segment records the previous segment's length and salt. Recovery therefore knows how long that
//! segment must be, and can read its records even if its own header is damaged. A compacted copy
//! was complete before it replaced the segment, so the copy's file length takes precedence over the
//! length that the next segment records.

use crate::Sequence;
use crate::format::file_op::FileNumber;
use crate::format::record::{Salt, sequence_at, u32_at, u64_at};

pub(crate) const HEAD_BYTES: u32 = 64;
const HEAD_LEN: usize = HEAD_BYTES as usize;

/// The last byte is the format version.
const MAGIC: [u8; 8] = *b"TRKLSEG\x01";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// The stream's number, which is never reused.
    pub(crate) stream: u64,
    pub(crate) number: FileNumber,
    pub(crate) salt: Salt,
    /// A lower bound on the segment's sequences.
    pub(crate) base: Sequence,
    /// The time of the last message before the segment.
    pub(crate) last_time: u64,
    pub(crate) previous: Option<PreviousSegment>,
    /// Whether the file is a compacted copy of the segment.
    pub(crate) is_compacted: bool,
}

/// The preceding segment, if it existed when this one was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PreviousSegment {
    pub(crate) number: FileNumber,
    pub(crate) length: u32,
    pub(crate) salt: Salt,
}

impl SegmentHeader {
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let previous = self.previous.map_or([0; 3], |previous| {
            [previous.number.0, previous.length, previous.salt.0]
        });

        let mut bytes = MAGIC.to_vec();
        bytes.extend(self.stream.to_le_bytes());
        bytes.extend(self.number.0.to_le_bytes());
        bytes.extend(self.salt.0.to_le_bytes());
        bytes.extend(self.base.to_le_bytes());
        bytes.extend(self.last_time.to_le_bytes());
        bytes.extend(previous.into_iter().flat_map(u32::to_le_bytes));
        bytes.push(u8::from(self.is_compacted));

        bytes.resize(HEAD_LEN - 4, 0);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// Decodes a header. `None` if it is corrupt.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<SegmentHeader> {
        let bytes: &[u8; HEAD_LEN] = bytes.first_chunk()?;
        let is_valid = bytes.starts_with(&MAGIC)
            && u32_at(bytes, HEAD_LEN - 4)? == crc32c::crc32c(&bytes[..HEAD_LEN - 4]);

        let previous = PreviousSegment {
            number: FileNumber(u32_at(bytes, 40)?),
            length: u32_at(bytes, 44)?,
            salt: Salt(u32_at(bytes, 48)?),
        };
        let header = SegmentHeader {
            stream: u64_at(bytes, 8)?,
            number: FileNumber(u32_at(bytes, 16)?),
            salt: Salt(u32_at(bytes, 20)?),
            base: sequence_at(bytes, 24)?,
            last_time: u64_at(bytes, 32)?,
            previous: (previous.length > 0).then_some(previous),
            is_compacted: bytes[52] == 1,
        };
        is_valid.then_some(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_comes_back_and_each_byte_counts() {
        let head = SegmentHeader {
            stream: 1 << 40,
            number: FileNumber(7),
            salt: Salt(0x1234_5678),
            base: 1 << 50,
            last_time: 1 << 60,
            previous: Some(PreviousSegment {
                number: FileNumber(6),
                length: 99,
                salt: Salt(5),
            }),
            is_compacted: true,
        };
        let bytes = head.to_bytes();
        assert_eq!(
            (bytes.len(), SegmentHeader::from_bytes(&bytes)),
            (HEAD_LEN, Some(head))
        );
        for at in 0..HEAD_LEN {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1;
            assert_eq!(SegmentHeader::from_bytes(&bytes), None, "{at}");
        }
        assert_eq!(SegmentHeader::from_bytes(&bytes[1..]), None);
        let first = SegmentHeader {
            previous: None,
            ..head
        };
        assert_eq!(SegmentHeader::from_bytes(&first.to_bytes()), Some(first));
    }
}
