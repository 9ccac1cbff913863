//! File operations and their results, as they pass between the owner of a log (such as a stream),
//! its shard's write-ahead log (WAL), and the disk threads.

use crate::ids::{LogId, StreamId};
use trunkline_base::ids::ConnectionId;
use trunkline_log::{FileOp, FileResult, Ticket};
use trunkline_wal::{Deferral, MemberEvent, MemberUpdate};

/// A request from a log's owner to its shard's WAL.
#[derive(Debug)]
pub enum WalRequest {
    File {
        log: LogId,
        op: FileOp,
        deferral: Deferral,
    },
    /// A change to the persistent state of the stream's Raft member.
    Update(MemberUpdate),
    /// The stream has no file operation in flight, and wants to move to another shard. The response
    /// is [`WalEvent::Left`].
    Leave(StreamId),
}

/// An event from the WAL about a stream.
#[derive(Clone, Copy, Debug)]
pub enum WalEvent {
    Member(MemberEvent),
    /// The WAL no longer holds any data of the stream.
    Left,
}

/// An operation on one of a stream's files.
#[derive(Debug)]
pub struct FileRequest {
    /// The session that requested the operation and receives its result.
    pub session: ConnectionId,
    pub log: LogId,
    pub op: FileOp,
}

/// The result of a [`FileRequest`].
#[derive(Debug)]
pub struct FileCompletion {
    pub session: ConnectionId,
    pub log: LogId,
    pub ticket: Ticket,
    pub result: FileResult,
}
