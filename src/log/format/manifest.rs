//! The *manifest*: a record that lists the closed segments. *Both paths.*
//!
//! Segments without messages are removed, so a gap in the file numbers means nothing. The manifest
//! lets startup distinguish a missing file from a removed one, and a file copied into the directory
//! from one whose removal is pending.
//!
//! The manifest is written in each segment's first commit batch, and in the next batch after any
//! change. It is encoded as a change to the state (named value) whose name is empty. No such state
//! exists, so compaction drops the record.
//!
//! ```text
//! each file: number u32 | 1 needed, 2 removable, 3 missing | if missing: the file after it u32
//! ```

use super::file_op::FileNumber;
use super::record::u32_at;
use std::collections::BTreeMap;

/// The state name in a manifest's record.
pub(crate) const NAME: &[u8] = b"";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The segment that contains the record.
    pub(crate) file: FileNumber,
    pub(crate) closed: BTreeMap<FileNumber, SegmentStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentStatus {
    /// The segment has messages, or states depend on it.
    Needed,
    /// The segment may be removed at any time.
    Removable,
    /// Startup found the segment missing. `next_file` is the file that followed it. The entry is
    /// kept until that file is removed too.
    Missing { next_file: FileNumber },
}

impl Manifest {
    pub(crate) fn from_bytes(file: FileNumber, mut bytes: &[u8]) -> Option<Manifest> {
        let mut closed = BTreeMap::new();
        while !bytes.is_empty() {
            let (status, entry_len) = match bytes.get(4)? {
                1 => (SegmentStatus::Needed, 5),
                2 => (SegmentStatus::Removable, 5),
                3 => {
                    let next_file = FileNumber(u32_at(bytes, 5)?);
                    (SegmentStatus::Missing { next_file }, 9)
                }
                _ => return None,
            };
            closed.insert(FileNumber(u32_at(bytes, 0)?), status);
            bytes = bytes.get(entry_len..)?;
        }
        Some(Manifest { file, closed })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, status) in &self.closed {
            bytes.extend(number.0.to_le_bytes());
            match status {
                SegmentStatus::Needed => bytes.push(1),
                SegmentStatus::Removable => bytes.push(2),
                SegmentStatus::Missing { next_file } => {
                    bytes.push(3);
                    bytes.extend(next_file.0.to_le_bytes());
                }
            }
        }
        bytes
    }
}
