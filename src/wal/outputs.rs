//! All that a WAL gives out: work for the disk, news for owners, and notes for other WALs.

use crate::file_name::FileName;
use crate::raft_update::Receipt;
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::ids::ShardId;
use trunkline_log::{FileError, FileNumber, FileOp, StreamDirectory, Ticket};

/// Offsets, lengths and addresses of writes are multiples of this, as direct I/O needs.
pub const BLOCK: usize = 4096;

/// Something that the shard has to do for its WAL. `O` names an owner.
#[derive(Debug)]
pub enum Output<O> {
    /// Have the store's workers do an order of [`crate::Wal::submit`]. Linked orders follow each
    /// other. Show the result to [`crate::Wal::file_done`], and give it to the owner.
    File(O, FileOp),
    /// Give the owner this result of an order that the workers never see. Success has no bytes.
    FileDone(O, Ticket, Result<(), FileError>),
    /// Write a batch durably, and give it back to [`crate::Wal::written`]. One is out at a time.
    /// Beside it, one for the [early log](FileName::is_early_log) may be out.
    Write(Write),
    /// Have a worker do this, and report to [`crate::Wal::chore_done`]. Chores that are out
    /// together may be done in any order.
    Chore(ChoreId, Chore),
    /// Tell the owner of this stream's member. An owner that is gone needs no news.
    News(O, u64, News),
    /// Give this to [`crate::Wal::hear`] on another shard.
    Note(ShardId, Note),
    /// The stream of [`crate::Wal::leave`] may move now.
    Left(O, u64),
}

/// News about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// The updates up to this number are durable. A fault is over.
    Durable { number: u64, receipt: Receipt },
    /// The updates up to this number outlive the process. [`News::Durable`] follows.
    Written { number: u64 },
    /// Updates wait because the WAL cannot write. It tries again by itself.
    Fault(FileError),
    /// The WAL wants to free a file. Write the committed entries to the stream's segments, and
    /// send [`crate::Change::Stored`]. Without that, the WAL writes the entries again.
    Store,
}

/// A message from one WAL to another one of the same server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Note {
    pub(crate) from: ShardId,
    pub(crate) stream: u64,
    pub(crate) stamp: u64,
    /// It answers a note: the member is durably dropped. Otherwise it asks for that.
    pub(crate) is_answer: bool,
}

/// A batch on its way to a file that [`Chore::Make`] has made.
pub struct Write {
    pub file: FileName,
    pub offset: u64,
    pub(crate) buffer: Vec<u8>,
    /// Where the batch begins in the buffer.
    pub(crate) start: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChoreId(pub(crate) u64);

/// Work that may wait for the disk. Each is durable when it is reported as done.
#[derive(Clone, Debug)]
pub enum Chore {
    /// Make a *blank* file, which has [`crate::BLANK_FILE_HEAD`] and then zeros, and
    /// [`crate::DIRECTORY`] if that is not there. The file gets its name when it is whole. After a
    /// failure, leave no file. It may take the reserve of a full disk only if it `is_needed`:
    /// purges and acks depend on that reserve.
    /// Unless it `is_prewritten`, the file system may only allocate the space.
    Make {
        file: FileName,
        is_needed: bool,
        is_prewritten: bool,
    },
    /// Make or replace a file with this content, in one step.
    Put { file: FileName, bytes: Vec<u8> },
    /// Make the first bytes of the file blank again. They are whole blocks.
    Zero { file: FileName, bytes: u64 },
    /// Cut the last block off an early log, so that a start does not trust the page cache. That
    /// takes no space, and need not be durable. No write to the file is out, and none follows.
    Shorten(FileName),
    /// Remove the file, if it is there. No write to it is out, and none follows.
    Remove(FileName),
    /// Remove the WAL files of all runs before this one, and the Raft logs of earlier formats.
    RemoveEarlier { run: u64 },
    /// Write acknowledged commit batches to their segment and flush it, as `Work::Write` and
    /// `Work::Sync` do, also with the reserve of a full disk. It is never refused as `Closed`.
    Append {
        directory: Arc<StreamDirectory>,
        file: FileNumber,
        offset: u32,
        pieces: Vec<Bytes>,
    },
}

/// The result of the `Work::Sync` of a commit batch, if further ones of this segment may go through
/// the WAL: the file is on the WAL's device and takes batches. Otherwise the result is empty.
/// `identity` tells the file from one that is put in its place, and returns in [`crate::Anchor`].
pub fn eligible(identity: u32) -> Bytes {
    Bytes::copy_from_slice(&identity.to_le_bytes())
}

impl Write {
    /// Whole blocks at an aligned address, which stays the same when the `Write` is moved.
    /// A batch of the early log has any length.
    pub fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }
}

impl std::fmt::Debug for Write {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bytes = self.bytes().len();
        let offset = self.offset;
        let file = self.file;
        write!(f, "Write({bytes} bytes at {offset} of {file})")
    }
}
