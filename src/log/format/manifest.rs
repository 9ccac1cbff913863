//! The *manifest*: a record that says which closed segments there are. *Both paths.*
//!
//! Segments without messages are removed, so a hole among the numbers of the files says nothing.
//! With the manifest, a start can tell a file that is missing from one that was removed, and a file
//! that was copied into the directory from one that is still to be removed.
//!
//! It rides in the first batch of each segment, and in each batch before which it has changed. It
//! has the form of a change of the state with the empty name, which has no value. So copies drop
//! it.
//!
//! ```text
//! each file: number u32 | 1 needed, 2 spare, 3 missing | if missing: the file after it u32
//! ```

use super::file_op::FileNumber;
use super::record::u32_at;
use std::collections::BTreeMap;

/// The name in its record.
pub(crate) const NAME: &[u8] = b"";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The segment that has the record.
    pub(crate) file: FileNumber,
    pub(crate) closed: BTreeMap<FileNumber, SegmentStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentStatus {
    /// It has messages, or states rest on it.
    Needed,
    /// It may be removed at any time.
    Spare,
    /// A start has missed it. That is told as long as the log reaches back to the file `before`.
    Missing { before: FileNumber },
}

impl Manifest {
    pub(crate) fn from_bytes(file: FileNumber, mut bytes: &[u8]) -> Option<Manifest> {
        let mut closed = BTreeMap::new();
        while !bytes.is_empty() {
            let (status, length) = match bytes.get(4)? {
                1 => (SegmentStatus::Needed, 5),
                2 => (SegmentStatus::Spare, 5),
                3 => {
                    let before = FileNumber(u32_at(bytes, 5)?);
                    (SegmentStatus::Missing { before }, 9)
                }
                _ => return None,
            };
            closed.insert(FileNumber(u32_at(bytes, 0)?), status);
            bytes = bytes.get(length..)?;
        }
        Some(Manifest { file, closed })
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, status) in &self.closed {
            bytes.extend(number.0.to_le_bytes());
            match status {
                SegmentStatus::Needed => bytes.push(1),
                SegmentStatus::Spare => bytes.push(2),
                SegmentStatus::Missing { before } => {
                    bytes.push(3);
                    bytes.extend(before.0.to_le_bytes());
                }
            }
        }
        bytes
    }
}
