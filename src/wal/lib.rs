//! The write-ahead log (WAL) of a shard: all that must be durable soon shares one write.
//!
//! It has the entries and votes of the shard's Raft members, and the small commit batches of its
//! streams without replicas. It does no I/O: [`Wal`] gives out orders, and [`Reader`] gets bytes.
//! A running WAL never reads its files. It has all that is needed in memory, so it can write
//! anything again to free its oldest file, whatever the owners do.
//!
//! A *segment* is always a file of a stream here, and never one of the WAL.
//!
//! | file | what it does |
//! |---|---|
//! | `wal` | joins the parts, and writes one batch at a time |
//! | `member_table`, `member_log` | the Raft members, and one of them |
//! | `write_behind`, `deferred_stream` | the write-behind, and one of its streams |
//! | `stream_write_buffer` | the bytes of a stream that only the WAL has |
//! | `early_log` | a copy in the page cache of what is acknowledged before its flush |
//! | `unflushed` | the streams with such batches in the cached pages of their own segments |
//! | `file_ring` | the files: their turns, sizes and erasure |
//! | `replay` | reads the files of earlier runs |
//! | `format`, `file_name` | the bytes of a batch, and the names of files |
//! | `raft_update`, `outputs`, `output_queue`, `settings` | the values that come in and go out |
//! | `testing` | a disk in memory |
//!
//! Invariants
//! - A batch never overwrites a block of a batch that is needed.
//! - After a crash, a member is as one of its updates has left it, and not older than the last one
//!   that was reported durable. After damage it is that, or it is named as lost or as suspect.
//! - What was reported as written outlives the process. If it may have gone with the kernel, its
//!   stream is named as suspect.
#![forbid(unsafe_code)]

mod deferred_stream;
mod early_log;
mod file_name;
mod file_ring;
mod format;
mod member_log;
mod member_table;
mod output_queue;
mod outputs;
mod raft_update;
mod replay;
mod settings;
mod stream_write_buffer;
pub mod testing;
#[cfg(test)]
mod tests;
mod unflushed;
mod wal;
mod write_behind;

pub use deferred_stream::DEFERRED_MESSAGES_MAX;
pub use early_log::USUAL_HALF_BYTES as EARLY_LOG_USUAL_HALF_BYTES;
pub use file_name::{DIRECTORY, FileName};
pub use format::BLANK_FILE_HEAD;
pub use outputs::{BLOCK, Chore, ChoreId, News, Note, Output, Write, eligible};
pub use raft_update::{Change, Entry, Member, Receipt, State, Suspicion, Update};
pub use replay::{ANCHOR_BYTES, Anchor, Damage, Extent, Inheritance, Reader, Replay, WrongKey};
pub use settings::{Cipher, Figures, Settings};
pub use wal::Wal;
pub use write_behind::Deferral;
