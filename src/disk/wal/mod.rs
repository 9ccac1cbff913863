//! The files of the write-ahead logs (WALs). The crate `wal` decides what is in them.
//!
//! | file | what it does |
//! |---|---|
//! | `directory` | lists, reads and removes the files, and keeps the marker of the run |
//! | `file` | makes a file, and writes to it durably |
//! | `witness` | the file by which a start knows that a WAL is missing |
//! | `page_cache` | whether the kernel still has what was not flushed |
//! | `chores` | does the work that a WAL gives to the workers |
//! | `writer` | has the open files of one shard's WAL, and says who writes each batch |
//! | `thread` | writes the batches of one shard's WAL, or those of its early log |

pub(crate) mod chores;
pub(crate) mod directory;
mod file;
mod page_cache;
pub(crate) mod thread;
pub(crate) mod witness;
pub(crate) mod writer;

pub use chores::ChoreDone;
pub use file::WalFile;
pub(crate) use file::has_direct_writes;
pub use page_cache::page_cache_of;
pub use writer::WalWriter;

#[cfg(test)]
mod tests;
