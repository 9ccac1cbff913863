//! The formats that a log writes: to its files, to other replicas, and to the I/O threads. Nothing
//! here depends on `Log`. *Both paths.*
//!
//! | file | contents |
//! |---|---|
//! | `file_op.rs` | file names, and file operations as values |
//! | `head.rs` | the header of a segment |
//! | `record.rs`, `checksum.rs` | the records that follow, and their CRC-32C |
//! | `ranges.rs`, `manifest.rs` | the records that list removed messages and segment files |
//! | `scan.rs` | the scan for a segment's valid records |
//! | `checkpoint.rs`, `body.rs` | the head and body of a checkpoint |
//! | `changes.rs` | the changes that one replica sends to another |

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
