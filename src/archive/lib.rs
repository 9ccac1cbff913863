//! Continuous archiving of streams to an S3 bucket, and restoring from it. *Control path*, on
//! threads separate from the shards.
//!
//! The crate does no I/O itself. It calls a [`Bucket`] and a [`Host`] (the server), both of which
//! may block. The simulator can therefore run the same code. `docs/internals/archive-format.md`
//! describes the objects.
//!
//! | module | purpose |
//! |---|---|
//! | [`archiver`] | schedules a server's archive work |
//! | `upload` | creates a stream's restore points |
//! | [`collector`] | deletes objects that no retained point needs |
//! | [`checkpoint_scan`] | derives from the checkpoints how current each stream's archive is |
//! | [`verify`], [`reader`] | check all objects; find a stream's point at a given time |
//! | [`losses`] | finds the last point before a stream lost messages |
//! | [`claims`] | detects two copies of one store |
//! | [`deployment`] | reads and writes the objects of one server or cluster |
//! | `format` | object names, contents and encryption |
//! | `bucket`, `host` | the two external interfaces |
//!
//! Invariants:
//!
//! - Each restore point equals a committed state of its stream.
//! - No name is ever written with two different contents, so conditional writes are not needed.
//! - Only the collector deletes data, and never data that a retained point or an uploader needs.
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

pub mod archiver;
mod bucket;
pub mod checkpoint_scan;
pub mod claims;
pub mod collector;
pub mod deployment;
pub mod format;
mod host;
pub mod losses;
pub mod reader;
mod upload;
pub mod verify;

pub use bucket::{Bucket, Error, ListedObject, content_md5};
pub use host::{Host, Settings, StreamListing};

#[cfg(test)]
mod tests;
