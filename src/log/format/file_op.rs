//! Work on files, as values. The owner of the log has it done and reports each result. *Hot path.*

use crate::format::record::{u32_at, u64_at};
use bytes::Bytes;
use std::sync::Arc;

/// Names an order in the report of its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) u64);

/// The number of a file in the stream's directory. It is never used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileNumber(pub(crate) u32);

const END_MARK_NAME: &str = "end";
const CHECKPOINT_NAME: &str = "checkpoint";
const CHECKPOINT_DRAFT_NAME: &str = "checkpoint.new";

/// The directory of a stream's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamDirectory {
    pub account: String,
    pub stream: String,
    /// A random number, which no other stream ever has. A new stream with the name of an old one
    /// gets another directory, so it does not matter whether the old one is gone already.
    pub number: u64,
}

/// One piece of work on one file.
#[derive(Clone, Debug)]
pub struct FileOp {
    pub ticket: Ticket,
    pub directory: Arc<StreamDirectory>,
    pub file: FileNumber,
    pub work: Work,
    /// The next order begins when this one has succeeded. If this one fails, the next one fails
    /// too, without being tried.
    pub is_linked: bool,
    /// Work of other streams goes first.
    pub can_wait: bool,
    /// The order is part of a batch: it adds to the end of a segment, behind a commit record.
    pub is_append: bool,
    /// Its result is reported at once, and does not wait for the orders that are linked to it.
    pub is_early: bool,
}

/// The result of the [`Work::Write`] of a commit batch that may be answered before its flush.
pub const WRITTEN_EARLY: Bytes = Bytes::from_static(b"early");

#[derive(Clone, Debug)]
pub enum Work {
    /// Create the file, and the stream's directory if that is not there. The file may exist, if a
    /// crash came in between: then empty it.
    Make,
    /// Make the names in the directory durable, and the removal of names. The file does not matter.
    SyncDirectory,
    /// Reserve space up to this length.
    Allocate { bytes: u32 },
    /// Write the pieces one after the other.
    Write { offset: u32, pieces: Vec<Bytes> },
    /// Make the content durable, and the length.
    Sync,
    /// Cut the file off at this length.
    Truncate { bytes: u32 },
    /// Read this range. At the end of the file the result is shorter.
    Read { offset: u32, bytes: u32 },
    /// Find the files of the log. [`FileNumber::listing`] makes the result. The file does not
    /// matter.
    List,
    /// Remove the file, if it is there. This and the next two remove a segment's index file first.
    Remove,
    /// Make the content of the file `by` durable, and give it the name of this one, whose content
    /// goes.
    Replace { by: FileNumber },
    /// Move the file out of the way, where an operator finds it.
    Quarantine,
    /// Compress a closed segment, unless it is compressed. All other work sees the same content.
    Pack,
    /// Write the index file of this segment anew, and do not sync it.
    WriteIndex { bytes: Bytes },
    /// Read a range of the index file. If there is none, the result is empty.
    ReadIndex { offset: u32, bytes: u32 },
    /// Remove the directory with all files. It is done when no crash can bring the stream back. The
    /// file does not matter.
    RemoveStream,
    /// Give the directory a name that no start takes for a stream's, if it is there. It is linked
    /// to a [`Work::RemoveStream`], which makes that durable.
    SetAside,
}

/// What has become of an order: the bytes that were read, or nothing.
pub type FileResult = Result<Bytes, FileError>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileError {
    /// No space is left, or a quota is used up.
    Full,
    /// The file takes no further batch, and nothing is wrong with the disk.
    Closed,
    Failed,
}

impl FileNumber {
    /// The file that says where the log ended at the last clean stop.
    pub const END_MARK: FileNumber = FileNumber(0);

    /// The segment with which a new log begins.
    pub const FIRST: FileNumber = FileNumber(1);

    /// The checkpoint, and the next one while it is written.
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

    /// The segment of a name that [`FileNumber::index_name`] has made.
    pub fn parse_index(name: &str) -> Option<FileNumber> {
        FileNumber::parse(&format!("{}.seg", name.strip_suffix(".idx")?))
    }

    /// The result of [`Work::List`] for these files with their lengths.
    pub fn listing(files: &[(FileNumber, u64)]) -> Bytes {
        let mut bytes = Vec::new();
        for (number, length) in files {
            bytes.extend(number.0.to_le_bytes());
            bytes.extend(length.to_le_bytes());
        }
        bytes.into()
    }

    /// The reverse of [`FileNumber::listing`].
    pub(crate) fn listed(listing: &[u8]) -> Vec<(FileNumber, u64)> {
        let file = |file| Some((FileNumber(u32_at(file, 0)?), u64_at(file, 4)?));
        listing.chunks_exact(12).filter_map(file).collect()
    }

    /// The number in a name that [`FileNumber::name`] has made.
    pub fn parse(name: &str) -> Option<FileNumber> {
        match name {
            END_MARK_NAME => return Some(FileNumber::END_MARK),
            CHECKPOINT_NAME => return Some(FileNumber::CHECKPOINT),
            CHECKPOINT_DRAFT_NAME => return Some(FileNumber::CHECKPOINT_DRAFT),
            _ => {}
        }
        let number = u32::from_str_radix(name.strip_suffix(".seg")?, 16).ok()?;
        let number = FileNumber(number);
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
