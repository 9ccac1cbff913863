//! The identifiers of streams and their logs.

use trunkline_base::ids::RAFT_ACCOUNT;
use trunkline_log::StreamDirectory;

/// A stream's number. It names the stream's directory, and is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// Identifies one of a stream's logs, each of which has its own directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogId {
    /// The stream's messages and its saved states, such as its configuration.
    Stream(StreamId),
    /// The Raft log of its replica, in a store that predates the write-ahead log.
    Raft(StreamId),
}

/// The name that the catalog's directory uses in place of a stream name.
pub const CATALOG_NAME: &str = "catalog";

impl StreamId {
    /// A cluster's catalog is stored like a stream, under this number.
    pub const CATALOG: StreamId = StreamId(1);
    /// The id under which the write-ahead log stores the promise that this server has made in a
    /// vote of the meta group.
    pub const PROMISE: StreamId = StreamId(2);
}

impl LogId {
    /// Identifies the log in a directory of a clustered store.
    pub fn from_directory(directory: &StreamDirectory) -> LogId {
        if directory.account == RAFT_ACCOUNT && directory.number != StreamId::CATALOG.0 {
            LogId::Raft(StreamId(!directory.number))
        } else {
            LogId::Stream(StreamId(directory.number))
        }
    }

    /// The number in the directory's name. A Raft log uses its stream's number with the bits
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
            assert_eq!(LogId::from_directory(&directory), LogId::Raft(stream));
            assert_eq!(LogId::Raft(stream).directory_number(), directory.number);
        }
    }
}
