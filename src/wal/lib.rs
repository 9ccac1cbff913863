//! A shard's write-ahead log (WAL). Everything that must become durable soon shares one write.
//!
//! The WAL holds the entries and votes of the shard's Raft members (its replicas of streams), and
//! the small commit batches (appends to segment files) of its unreplicated streams. It is sans-IO:
//! [`Wal`] emits I/O requests, and [`ReplayReader`] is given bytes. A running WAL never reads its
//! files. It keeps all live data in memory, so it can rewrite anything to free its oldest file,
//! regardless of what the owners (the streams and members that submit data) do.
//!
//! In this crate, a *segment* always means a stream's file, and never one of the WAL's. A plain
//! *batch* is one write of the WAL. A *run* is one execution of the server process.
//!
//! | file | what it does |
//! |---|---|
//! | `wal` | connects the parts, and writes one batch at a time |
//! | `member_table`, `member_log` | all Raft members, and a single member |
//! | `write_behind`, `deferred_stream` | the route of each commit batch, and one deferring stream |
//! | `stream_write_buffer` | a stream's bytes that are only in the WAL |
//! | `early_log` | a page cache copy of the records that are acknowledged before their fsync |
//! | `unflushed` | the streams with such batches in the cached pages of their own segments |
//! | `file_ring` | the files: their rotation, sizes and erasure |
//! | `replay` | reads the files of earlier runs |
//! | `format`, `file_name` | the on-disk format of a batch, and the file names |
//! | `raft_update`, `outputs`, `output_queue`, `settings` | the inputs and outputs |
//! | `testing` | an in-memory disk |
//!
//! Invariants
//! - A batch never overwrites a block of a batch that is still needed.
//! - After a crash, a member is in the state that one of its updates left it in, and no older than
//!   the last update that was reported as durable. After corruption, either the same is true, or
//!   the member is reported as lost or suspect.
//! - Anything reported as written survives a crash of the process. If it may have been lost with
//!   the kernel, its stream is reported as suspect.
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
pub use early_log::NORMAL_HALF_BYTES as EARLY_LOG_NORMAL_HALF_BYTES;
pub use file_name::{DIRECTORY, FileName};
pub use format::{ANCHOR_BYTES, Anchor, BLANK_FILE_HEAD, WrongKey};
pub use outputs::{
    BLOCK, BatchWrite, MemberEvent, Output, WalJob, WalJobId, WalMessage, eligible_sync_result,
};
pub use raft_update::{Entry, Member, MemberChange, MemberState, MemberUpdate, Receipt, Suspicion};
pub use replay::{Damage, Extent, RecoveredState, Replay, ReplayReader};
pub use settings::{Cipher, WalMetrics, WalSettings};
pub use wal::Wal;
pub use write_behind::Deferral;
