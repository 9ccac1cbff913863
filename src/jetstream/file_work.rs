//! File operations on their way between the owners of logs, the write-ahead log (WAL) of their
//! shard, and the threads of the disk.

use crate::ids::{LogId, StreamId};
use trunkline_base::ids::ConnectionId;
use trunkline_log::{FileOp, FileResult, Ticket};
use trunkline_wal::{Deferral, News, Update};

/// Something that the owner of a log wants from the WAL of its shard.
#[derive(Debug)]
pub enum WalRequest {
    File {
        log: LogId,
        order: FileOp,
        deferral: Deferral,
    },
    Update(Update),
    /// The stream has no order out, and wants to move. The answer is [`WalNews::Left`].
    Leave(StreamId),
}

/// News from the WAL about a stream.
#[derive(Clone, Copy, Debug)]
pub enum WalNews {
    Member(News),
    /// The WAL has nothing of the stream any more.
    Left,
}

/// Work on a file of a stream.
#[derive(Debug)]
pub struct FileWork {
    /// The session that wants it. It gets the result.
    pub session: ConnectionId,
    pub log: LogId,
    pub order: FileOp,
}

/// The result of a [`FileWork`].
#[derive(Debug)]
pub struct FileDone {
    pub session: ConnectionId,
    pub log: LogId,
    pub ticket: Ticket,
    pub result: FileResult,
}
