//! File operations on their way between a shard and the threads of the disk.

use crate::ids::LogId;
use trunkline_base::ids::ConnectionId;
use trunkline_log::{FileOp, FileResult, Ticket};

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
