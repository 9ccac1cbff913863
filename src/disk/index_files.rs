//! The index files next to the segments. They can be rebuilt, so they are never fsynced and may not
//! use the disk space that is reserved for a full disk.

use super::directory::StoreDirectory;
use super::layers::LogFile;
use super::removal;
use bytes::Bytes;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

pub(super) fn write(store: &StoreDirectory, path: &Path, bytes: &Bytes) -> io::Result<()> {
    // `false`: an index file is never appended to.
    let file = LogFile::create(store.key(), path, false);
    file.and_then(|file| file.write(0, std::slice::from_ref(bytes)))
        .inspect_err(|_| {
            // A partial file would only waste space.
            let _ = fs::remove_file(path);
        })
}

/// Reads a range of an index file. A missing file reads as empty.
pub(super) fn read(
    store: &StoreDirectory,
    path: &Path,
    offset: u32,
    bytes: u32,
) -> io::Result<Bytes> {
    // `false`: open it read-only.
    match LogFile::open(store, path, false) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Bytes::new()),
        file => file?.read(offset, bytes),
    }
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    removal::remove_file(path)
}
