//! A WAL's outputs: disk operations, notifications for owners, and messages for other WALs.

use crate::file_name::FileName;
use crate::raft_update::Receipt;
use bytes::Bytes;
use std::sync::Arc;
use trunkline_base::ids::ShardId;
use trunkline_log::{FileError, FileNumber, FileOp, StreamDirectory, Ticket};

/// The offsets, lengths and addresses of writes are multiples of this, as direct I/O requires.
pub const BLOCK: usize = 4096;

/// An action for the shard to execute on behalf of its WAL. `O` identifies an owner: the stream or
/// Raft member that receives a result.
#[derive(Debug)]
pub enum Output<O> {
    /// Pass a file operation from [`crate::Wal::submit`] to the store's workers. Linked operations
    /// are consecutive. Report the result to [`crate::Wal::handle_file_result`], and then give it
    /// to the owner.
    File(O, FileOp),
    /// Give the owner this result of an operation that the workers never see. A successful result
    /// has no bytes.
    FileDone(O, Ticket, Result<(), FileError>),
    /// Write a batch durably, and return it to [`crate::Wal::handle_write_result`]. Only one is in
    /// flight at a time, plus at most one for the [early log](FileName::is_early_log).
    BatchWrite(BatchWrite),
    /// Run this on a worker, and report the result to [`crate::Wal::handle_job_result`]. Concurrent
    /// jobs may complete in any order.
    Job(WalJobId, WalJob),
    /// Notify the owner of this stream's member. Drop the event if the owner is gone.
    MemberEvent(O, u64, MemberEvent),
    /// Pass this to [`crate::Wal::handle_message`] on another shard.
    Message(ShardId, WalMessage),
    /// The stream passed to [`crate::Wal::detach_stream`] may now move.
    Detached(O, u64),
}

/// An event about a member, for its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberEvent {
    /// The updates up to `number` are durable. This also ends any earlier `WriteError`.
    Durable { number: u64, receipt: Receipt },
    /// The updates up to `number` will survive a crash of the process. [`MemberEvent::Durable`]
    /// follows.
    Written { number: u64 },
    /// Updates are blocked because the WAL cannot write. It retries automatically.
    WriteError(FileError),
    /// The WAL wants to free a file. Write the committed entries to the stream's segments, and send
    /// `MemberChange::Stored`. Otherwise the WAL rewrites the entries.
    StoreRequested,
}

/// A message between two WALs of the same server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalMessage {
    pub(crate) from: ShardId,
    pub(crate) stream: u64,
    pub(crate) stamp: u64,
    /// If `true`, confirms that the member is durably dropped. If `false`, asks the receiving WAL
    /// to drop it.
    pub(crate) is_response: bool,
}

/// A batch to write to a file that `WalJob::Create` has created.
pub struct BatchWrite {
    pub file: FileName,
    pub offset: u64,
    pub(crate) buffer: Vec<u8>,
    /// The batch's offset in the buffer.
    pub(crate) start: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WalJobId(pub(crate) u64);

/// Disk work that may block. Its effect is durable when it is reported as done.
#[derive(Clone, Debug)]
pub enum WalJob {
    /// Create a *blank* file, which contains [`crate::BLANK_FILE_HEAD`] followed by zeros, and
    /// create [`crate::DIRECTORY`] if it is missing. The file gets its name only once it is
    /// complete. After a failure, leave no file behind.
    ///
    /// The file may use a full disk's reserve only if `is_needed`, because purges and acks depend
    /// on that reserve. Unless `is_prewritten`, it is enough to allocate the space.
    Create {
        file: FileName,
        is_needed: bool,
        is_prewritten: bool,
    },
    /// Atomically create or replace a file with this content.
    Put { file: FileName, bytes: Vec<u8> },
    /// Make the first `bytes` of the file blank again. `bytes` is a multiple of the block size.
    Zero { file: FileName, bytes: u64 },
    /// Truncate the last block of an early log, so that the next startup does not trust the page
    /// cache. This needs no space, and need not be durable. No write to the file is in flight, and
    /// none follows.
    TruncateEarlyLog(FileName),
    /// Remove the file, if it exists. No write to it is in flight, and none follows.
    Remove(FileName),
    /// Remove the WAL files of all runs before `run`, and the Raft logs in earlier formats.
    RemoveEarlier { run: u64 },
    /// Write acknowledged commit batches to their segment and fsync it, like `FileOpKind::Write`
    /// and `FileOpKind::Sync`. This may use a full disk's reserve, and is never rejected as
    /// `Closed`.
    Append {
        directory: Arc<StreamDirectory>,
        file: FileNumber,
        offset: u32,
        chunks: Vec<Bytes>,
    },
}

/// Builds the result of a commit batch's `FileOpKind::Sync` that lets later batches of this segment
/// go through the WAL. Use it only if the file is on the WAL's device and accepts batches.
/// Otherwise the result must be empty. `identity` distinguishes the file from any replacement, and
/// is returned in [`crate::Anchor`].
pub fn eligible_sync_result(identity: u32) -> Bytes {
    Bytes::copy_from_slice(&identity.to_le_bytes())
}

impl BatchWrite {
    /// The bytes to write: whole blocks at an aligned address, which does not change when the
    /// `BatchWrite` is moved. An early log batch may have any length.
    pub fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..]
    }
}

impl std::fmt::Debug for BatchWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bytes = self.bytes().len();
        let offset = self.offset;
        let file = self.file;
        write!(f, "BatchWrite({bytes} bytes at {offset} of {file})")
    }
}
