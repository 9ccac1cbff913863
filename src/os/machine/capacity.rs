//! Measures the disk space available to the broker's streams. *Start-up.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "called before the shards start"
)]

use rustix::fs::statvfs;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The free space of the file system that contains `directory`, which need not exist yet.
pub fn free_disk_bytes(directory: &Path) -> Option<u64> {
    // Make the path absolute, because the last ancestor of a relative path is the empty path, which
    // does not exist.
    let directory = std::path::absolute(directory).ok()?;
    let existing = directory.ancestors().find(|path| path.exists())?;
    let disk = statvfs(existing).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The disk space used by the files below `directory`.
pub fn used_disk_bytes(directory: &Path) -> u64 {
    let mut pending: Vec<PathBuf> = vec![directory.to_owned()];
    let mut bytes = 0;
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => bytes += metadata.blocks() * BLOCK_BYTES,
                Err(_) => {}
            }
        }
    }
    bytes
}

/// The unit of `st_blocks` on Linux.
const BLOCK_BYTES: u64 = 512;
