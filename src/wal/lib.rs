//! The write-ahead log (WAL) of a shard: all that must be durable soon shares one write.
//!
//! It has the entries and votes of the shard's Raft members, and the small commit batches of its
//! streams without replicas. It does no I/O: [`Wal`] gives out orders, and [`Reader`] gets bytes.
#![allow(clippy::todo, unused, reason = "the bodies follow")]

mod member;
mod names;
mod orders;
mod replay;
mod settings;
mod wal;

pub use member::{Change, Entry, Member, Receipt, State, Update};
pub use names::{DIRECTORY, FileName};
pub use orders::{BLOCK, Chore, ChoreId, News, Note, Output, Write, eligible};
pub use replay::{ANCHOR_BYTES, Anchor, Damage, Extent, Inheritance, Reader, Replay, WrongKey};
pub use settings::{Cipher, Figures, Settings};
pub use wal::Wal;
