//! The file store of nats-streaming-server: `server.dat`, `clients.dat`, and one directory per
//! channel, named after it. A file may be larger than memory, so files are read one record at a
//! time.
//!
//! | file | contents |
//! |---|---|
//! | [`records`] | the framing of all `.dat` files |
//! | [`slice`](mod@slice) | `msgs.N.dat` and `msgs.N.idx`: a range of a channel's messages |
//! | [`durables`] | `subs.dat`: subscriptions, with their deliveries and acks |
//! | [`sealing`] | encrypted payloads |
//! | `store` | the directory as the source of an import |
//! | `reader`, `messages` | read one channel as a stream, and its messages from all slices |
//! | [`old_channels`] | detects files that have not been converted |

pub mod durables;
mod messages;
pub mod old_channels;
pub(crate) mod reader;
pub mod records;
pub mod sealing;
pub mod slice;
pub(crate) mod store;

use prost::Message;
use records::{Crc, Framing, RecordError, Records};
use std::io::{self, Read, Seek};

/// The only record in `server.dat`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ServerInfo {
    #[prost(string, tag = "1")]
    pub cluster_id: String,
    /// Empty unless the server is a node of a cluster.
    #[prost(string, tag = "9")]
    pub node_id: String,
}

impl ServerInfo {
    /// Parses `server.dat`. The inner error means that the file is corrupt.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(file: impl Read + Seek, crc: &Crc) -> io::Result<Result<ServerInfo, RecordError>> {
        let mut records = Records::open(file, Framing::Plain, crc)?;
        Ok(match records.read_next()? {
            Ok(Some(record)) => record.decode(),
            Ok(None) => Err(RecordError::Truncated),
            Err(flaw) => Err(flaw),
        })
    }
}

#[cfg(test)]
mod tests;
