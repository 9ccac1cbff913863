//! Finds out what the WALs of earlier runs say. *At the start, and in the store's commands.*

use crate::member::Member;
use crate::names::FileName;
use crate::settings::Cipher;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_log::{FileNumber, StreamDirectory};

/// An anchor has the checksum of so many bytes.
pub const ANCHOR_BYTES: u32 = 40;

/// Takes the files of [`crate::DIRECTORY`] one by one, in any order.
#[derive(Debug)]
pub struct Reader {}

/// A batch is encrypted, and the cipher is missing or has another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongKey;

/// The content of all WALs.
#[derive(Debug, Default)]
pub struct Replay {
    /// The number of the run that begins. Make the extents durable in their segments, then store
    /// this as the marker, and only then start the WALs.
    pub run: u64,
    /// The members by their streams. Each has [`crate::Receipt::FOUND`]. Take out those whose
    /// streams are gone before [`Replay::inheritance`].
    pub members: BTreeMap<u64, Member>,
    /// Streams whose members may have lost a vote or an entry. They are not among `members`.
    pub lost: BTreeSet<u64>,
    /// Bytes that segments may lack. Those of one segment are in the order of their offsets.
    pub extents: Vec<Extent>,
    pub damage: Vec<Damage>,
    /// Files with nothing that is needed. To gain room, rename one to [`FileName::vacated`], make
    /// that durable, and cut it to no bytes. A file that is simply removed counts as damage.
    pub spare: Vec<FileName>,
}

/// Commit batches that follow each other in a segment. Offsets and bytes are those of
/// `Work::Write`, so they are not encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    pub directory: Arc<StreamDirectory>,
    pub file: FileNumber,
    pub offset: u32,
    pub anchor: Anchor,
    pub data: Vec<u8>,
}

/// Tells the segment of an extent from one that an operator has put in its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The number that [`crate::eligible`] got.
    pub identity: u32,
    /// The CRC-32C of the [`ANCHOR_BYTES`] before the extent, as `Work::Read` gives them.
    pub checksum: u32,
}

/// Something that a WAL lacks, and that no crash explains. It is shown as a sentence for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub run: u64,
    pub wal: u64,
    /// The streams that had records there. `None` if that is not known.
    pub streams: Option<Vec<u64>>,
}

/// The members with which the WAL of shard 0 begins, and the duty to remove earlier files.
#[derive(Clone, Debug, Default)]
pub struct Inheritance {}

impl Reader {
    /// `marker` is the last [`Replay::run`] that was stored, or 0. The extents of runs before it
    /// are in their segments.
    pub fn new(marker: u64, cipher: Option<Arc<dyn Cipher>>) -> Reader {
        todo!()
    }

    /// Takes the content of a file. Give zeros for blocks that cannot be read.
    pub fn add_file(&mut self, name: FileName, bytes: &[u8]) -> Result<(), WrongKey> {
        todo!()
    }

    /// Takes a Raft log of an earlier format, or `None` for a damaged one. It counts unless a WAL
    /// has something newer.
    pub fn add_old(&mut self, stream: u64, member: Option<Member>) {
        todo!()
    }

    pub fn finish(self) -> Replay {
        todo!()
    }
}

impl Replay {
    /// The argument of [`crate::Wal::new`] for shard 0. It shares the bytes of the entries.
    pub fn inheritance(&self) -> Inheritance {
        todo!()
    }
}

impl Anchor {
    /// Whether these are the bytes that stood before the extent.
    pub fn follows(self, before: &[u8]) -> bool {
        before.len() == ANCHOR_BYTES as usize && crc32c::crc32c(before) == self.checksum
    }
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        todo!()
    }
}
