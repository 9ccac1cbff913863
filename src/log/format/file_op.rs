//! File operations as values. The log's owner executes them, and reports each result. *Hot path.*

use crate::format::record::{u32_at, u64_at};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// Matches an operation with its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) u64);

/// The number of a file in the stream's directory. Numbers are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileNumber(pub(crate) u32);

/// An offset in one of a log's files. Positions are ordered like the log's records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FilePosition {
    pub(crate) file: FileNumber,
    pub(crate) offset: u32,
}

/// A range of bytes in one of a log's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileRange {
    pub(crate) file: FileNumber,
    pub(crate) range: Range<u32>,
}

/// The size of one file in a listing: its number, and its length.
pub(super) const LISTED_FILE_BYTES: usize = size_of::<u32>() + size_of::<u64>();

const END_MARK_NAME: &str = "end";
const CHECKPOINT_NAME: &str = "checkpoint";
const CHECKPOINT_DRAFT_NAME: &str = "checkpoint.new";

/// The directory of a stream's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamDirectory {
    pub account: String,
    pub stream: String,
    /// A random number that is unique to this stream. A recreated stream thus gets a new directory,
    /// whether or not the old one has been removed yet.
    pub number: u64,
}

/// One operation on one file.
#[derive(Clone, Debug)]
pub struct FileOp {
    pub ticket: Ticket,
    pub directory: Arc<StreamDirectory>,
    pub file: FileNumber,
    pub kind: FileOpKind,
    /// Whether the next operation is linked to this one in a chain, and starts only after this one
    /// succeeds. If this one fails, the next fails too, without being attempted.
    pub is_linked: bool,
    /// Whether other streams' work takes priority.
    pub is_low_priority: bool,
    /// Whether the operation is part of a commit batch. Such a batch only appends to a segment,
    /// after the previous commit record.
    pub is_append: bool,
    /// Whether the result is reported immediately, without waiting for the rest of the chain.
    pub reports_early: bool,
    /// Whether the operation is part of a commit batch that, once fsynced, is recorded in the end
    /// mark. See [`crate::progress_mark`].
    pub marks_progress: bool,
}

/// The result of a commit batch's [`FileOpKind::Write`] when the batch may be acknowledged before
/// its fsync.
pub const WRITTEN_EARLY: Bytes = Bytes::from_static(b"early");

#[derive(Clone, Debug)]
pub enum FileOpKind {
    /// Create the file, and the stream's directory if necessary. If a crash left the file behind,
    /// truncate it.
    Create,
    /// Fsync the directory. The file number is ignored.
    SyncDirectory,
    /// Preallocate space up to this length.
    Allocate { bytes: u32 },
    /// Write `chunks` consecutively.
    Write { offset: u32, chunks: Vec<Bytes> },
    /// Make the content and length durable.
    Sync,
    /// Truncate the file to this length.
    Truncate { bytes: u32 },
    /// Read this range. The result is shorter at the end of the file.
    Read { offset: u32, bytes: u32 },
    /// List the log's files, encoded with [`FileNumber::encode_listing`]. The file number is
    /// ignored.
    List,
    /// Remove the file if it exists. `Remove`, `Replace` and `Quarantine` remove a segment's index
    /// file first.
    Remove,
    /// Fsync the file `source`, and rename it over this one.
    Replace { source: FileNumber },
    /// Move the file aside for an operator.
    Quarantine,
    /// Compress a closed segment, unless it is already compressed. Other operations still see the
    /// uncompressed content.
    Compress,
    /// Rewrite this segment's index file, without an fsync.
    WriteIndex { bytes: Bytes },
    /// Read a range of the index file. The result is empty if the file does not exist.
    ReadIndex { offset: u32, bytes: u32 },
    /// Remove the directory and all its files. Completes once no crash can bring the stream back.
    /// The file number is ignored.
    RemoveStream,
    /// Rename the directory, if it exists, so that startup ignores it. It is followed by a linked
    /// [`FileOpKind::RemoveStream`], which makes the rename durable.
    QuarantineStream,
}

/// The result of an operation. The bytes are empty unless it returns data.
pub type FileResult = Result<Bytes, FileError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileError {
    /// No space is left, or a quota is used up.
    Full,
    /// The file accepts no more batches, but the disk is healthy.
    Closed,
    Failed,
}

impl FileNumber {
    /// The file that records how far the log is known to extend.
    pub const END_MARK: FileNumber = FileNumber(0);

    /// A new log's first segment.
    pub const FIRST: FileNumber = FileNumber(1);

    /// The checkpoint file. `CHECKPOINT_DRAFT` is the next checkpoint, while that is being written.
    pub const CHECKPOINT: FileNumber = FileNumber(u32::MAX);
    pub const CHECKPOINT_DRAFT: FileNumber = FileNumber(u32::MAX - 1);

    pub fn is_segment(self) -> bool {
        FileNumber::END_MARK < self && self < FileNumber::CHECKPOINT_DRAFT
    }

    /// The name in the stream's directory.
    pub fn name(self) -> String {
        match self {
            FileNumber::END_MARK => END_MARK_NAME.to_owned(),
            FileNumber::CHECKPOINT => CHECKPOINT_NAME.to_owned(),
            FileNumber::CHECKPOINT_DRAFT => CHECKPOINT_DRAFT_NAME.to_owned(),
            FileNumber(number) => format!("{number:08x}.seg"),
        }
    }

    /// The name of a segment's index file.
    pub fn index_name(self) -> String {
        format!("{:08x}.idx", self.0)
    }

    /// Parses a name produced by [`FileNumber::index_name`].
    pub fn parse_index(name: &str) -> Option<FileNumber> {
        FileNumber::parse(&format!("{}.seg", name.strip_suffix(".idx")?))
    }

    /// Encodes files and their lengths, as the result of [`FileOpKind::List`] or for a checkpoint.
    pub fn encode_listing(files: &[(FileNumber, u64)]) -> Bytes {
        let mut bytes = Vec::new();
        for (number, length) in files {
            bytes.extend(number.0.to_le_bytes());
            bytes.extend(length.to_le_bytes());
        }
        bytes.into()
    }

    /// The inverse of [`FileNumber::encode_listing`].
    pub(crate) fn decode_listing(listing: &[u8]) -> Vec<(FileNumber, u64)> {
        let (entries, _) = listing.as_chunks::<LISTED_FILE_BYTES>();
        entries
            .iter()
            .filter_map(|entry| Some((FileNumber(u32_at(entry, 0)?), u64_at(entry, 4)?)))
            .collect()
    }

    /// Parses a name produced by [`FileNumber::name`].
    pub fn parse(name: &str) -> Option<FileNumber> {
        match name {
            END_MARK_NAME => return Some(FileNumber::END_MARK),
            CHECKPOINT_NAME => return Some(FileNumber::CHECKPOINT),
            CHECKPOINT_DRAFT_NAME => return Some(FileNumber::CHECKPOINT_DRAFT),
            _ => {}
        }

        // Accept only the canonical spelling, so that no two files have the same number.
        let number = FileNumber(u32::from_str_radix(name.strip_suffix(".seg")?, 16).ok()?);
        (number.name() == name).then_some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_names_its_number() {
        for number in [0, 1, 0xab_cdef, u32::MAX].map(FileNumber) {
            assert_eq!(FileNumber::parse(&number.name()), Some(number));
        }
        for name in [
            "1.seg",
            "00000000.seg",
            "0000000G.seg",
            "00000001.idx",
            "+0000001.seg",
            "0000000A.seg",
        ] {
            assert_eq!(FileNumber::parse(name), None, "{name}");
        }
    }
}
