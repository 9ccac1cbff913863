//! The numbers of streams and of their logs.

use trunkline_base::ids::RAFT_ACCOUNT;
use trunkline_log::StreamDirectory;

/// The number of a stream. It names the stream's directory, and no other stream ever has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// A log of a stream that has a directory of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogId {
    /// The messages and states of the stream.
    Stream(StreamId),
    /// The Raft log of its replica, in a store from before the write-ahead log.
    Raft(StreamId),
}

/// The name in the directory of the catalog, in the place of a stream's.
pub const CATALOG_NAME: &str = "catalog";

impl StreamId {
    /// The catalog of a cluster is stored like a stream, under this number.
    pub const CATALOG: StreamId = StreamId(1);
    /// The write-ahead log keeps a server's promise in a vote of the meta group under this number.
    pub const PROMISE: StreamId = StreamId(2);
}

impl LogId {
    /// The log in a directory of the store of a cluster.
    pub fn of_directory(directory: &StreamDirectory) -> LogId {
        if directory.account == RAFT_ACCOUNT && directory.number != StreamId::CATALOG.0 {
            LogId::Raft(StreamId(!directory.number))
        } else {
            LogId::Stream(StreamId(directory.number))
        }
    }

    /// The number in the name of its directory. A Raft log has its stream's, with the bits
    /// inverted.
    pub fn directory_number(self) -> u64 {
        match self {
            LogId::Stream(stream) => stream.0,
            LogId::Raft(stream) => !stream.0,
        }
    }

    pub fn stream(self) -> StreamId {
        let (LogId::Stream(stream) | LogId::Raft(stream)) = self;
        stream
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_consensus::legacy_logs;

    #[test]
    fn a_raft_log_is_known_by_its_directory() {
        for stream in [StreamId::CATALOG, StreamId(7)] {
            let directory = legacy_logs::directory_for("S", stream.0);
            assert_eq!(LogId::of_directory(&directory), LogId::Raft(stream));
            assert_eq!(LogId::Raft(stream).directory_number(), directory.number);
        }
    }
}
