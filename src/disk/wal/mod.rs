//! The files of the write-ahead logs (WALs). The `wal` crate decides what they contain. Each WAL
//! may have an *early log*, which is written without an fsync.
//!
//! | file | purpose |
//! |---|---|
//! | `directory` | lists, reads and removes the files, and maintains the run marker |
//! | `file` | creates a file, and writes to it durably |
//! | `sentinel` | the file by which startup detects a missing WAL |
//! | `page_cache` | detects whether the kernel still has unsynced data |
//! | `jobs` | executes the background work that a WAL submits to the workers |
//! | `writer` | owns the open files of one shard's WAL, and decides who writes each batch |
//! | `thread` | writes the batches of one shard's WAL or early log |

pub(crate) mod directory;
mod file;
pub(crate) mod jobs;
mod page_cache;
pub(crate) mod sentinel;
pub(crate) mod thread;
pub(crate) mod writer;

pub use file::WalFile;
pub(crate) use file::has_direct_writes;
pub use jobs::WalJobDone;
pub use page_cache::page_cache_id;
pub use writer::WalWriter;

#[cfg(test)]
mod tests;
