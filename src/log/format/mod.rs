//! The forms in which a log writes: to its files, to other replicas, and to the threads that work
//! on files. Nothing here knows a log. *Both paths.*
//!
//! | file | what it has |
//! |---|---|
//! | `file_op.rs` | the names of files, and work on files as values |
//! | `head.rs` | the first bytes of a segment |
//! | `record.rs`, `checksum.rs` | the records that follow, and their CRC-32C |
//! | `ranges.rs`, `manifest.rs` | the records about removed messages, and about files |
//! | `scan.rs` | the search for the valid records of a segment |
//! | `checkpoint.rs`, `body.rs` | the head and the body of a checkpoint |
//! | `changes.rs` | the changes that one replica tells another |

pub(crate) mod body;
pub(crate) mod changes;
pub(crate) mod checkpoint;
pub(crate) mod checksum;
pub(crate) mod file_op;
pub(crate) mod head;
pub(crate) mod manifest;
pub(crate) mod ranges;
pub(crate) mod record;
pub(crate) mod scan;
