//! The index files beside the segments. They can be rebuilt, so they are never synced and get
//! nothing of the reserve.

use bytes::Bytes;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

pub(super) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    options.open(path)?.write_all(bytes).inspect_err(|_| {
        // A part of it would only take space.
        let _ = fs::remove_file(path);
    })
}

/// A file that is not there has no bytes.
pub(super) fn read(path: &Path, offset: u32, bytes: u32) -> io::Result<Bytes> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Bytes::new()),
        file => super::work::read(&file?, offset, bytes),
    }
}

pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
