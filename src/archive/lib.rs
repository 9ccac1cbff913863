//! The continuous archive of streams in an S3 bucket, and the way back from it. *Control path*, on
//! threads beside the shards.
//!
//! The crate does no I/O of its own. It calls a [`Bucket`] and a [`Host`], which may block, so the
//! simulator runs the same code. `docs/internals/archive-format.md` describes the objects.
//!
//! | module | what it does |
//! |---|---|
//! | [`archiver`] | decides which work a server does next |
//! | `upload` | makes the restore points of a stream |
//! | [`collector`] | deletes what no kept point needs |
//! | [`survey`] | says by the checkpoints up to when each stream is whole |
//! | [`verify`], [`reader`] | check all objects; find the point of a stream at some time |
//! | [`losses`] | finds the last point before a stream lost messages |
//! | [`claims`] | reveals two copies of one store |
//! | [`deployment`] | reads and writes the objects of one server or cluster |
//! | `format` | has the names and the contents of objects, and their encryption |
//! | `bucket`, `host` | are the two interfaces to the outside |
//!
//! Invariants
//! - Each restore point equals a committed state of its stream.
//! - No name is ever written with two contents, so nothing needs a conditional write.
//! - Only the collector deletes data, and none that a kept point or an uploader needs.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod archiver;
mod bucket;
pub mod claims;
pub mod collector;
pub mod deployment;
pub mod format;
mod host;
pub mod losses;
pub mod reader;
pub mod survey;
mod upload;
pub mod verify;

pub use bucket::{Bucket, Error, Listed, content_md5};
pub use host::{Census, Host, Settings};

#[cfg(test)]
mod tests;
