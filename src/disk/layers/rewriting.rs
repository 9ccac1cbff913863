//! Rewrites a file with different layers (compression and encryption): it compresses or
//! decompresses a segment, or encrypts a plaintext file.
//!
//! Invariant: the new file has the same content and mtime as the old file, and is durable before
//! the rename. A crash therefore leaves one of the two, and a checkpoint matches either.

use super::{LogFile, RawFile, compressed, spare_headers};
use crate::directory::StoreDirectory;
use crate::removal::with_suffix;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The suffix of the temporary file during a rewrite.
pub(crate) const TEMP_SUFFIX: &str = ".rewritten";
/// Size of each read and write while copying a file.
const SLICE_BYTES: u32 = 1 << 20;

/// The path of the temporary file for `path`.
pub(crate) fn temp_path(path: &Path) -> PathBuf {
    with_suffix(path, TEMP_SUFFIX)
}

/// Encrypts a file unless it already is. Returns the number of bytes written.
pub(super) fn encrypt(store: &StoreDirectory, path: &Path) -> io::Result<u64> {
    let old = LogFile::open(store, path, false)?;
    if old.cipher.is_some() {
        return Ok(0);
    }
    replace(store, path, &old, |new| {
        copy(new, |offset| old.raw.read_range(offset, SLICE_BYTES))
    })?;
    old.raw.length()
}

/// Compresses a closed segment, if that saves enough space.
pub(crate) fn compress(store: &StoreDirectory, path: &Path) -> io::Result<()> {
    let old = LogFile::open(store, path, false)?;
    let length = u32::try_from(old.length()?).map_err(io::Error::other)?;
    if old.is_compressed() || !compressed::is_worth_compressing(&old, length)? {
        return Ok(());
    }

    store.enable_layers()?;
    replace(store, path, &old, |new| {
        compressed::write(&old, length, new)
    })
}

/// Decompresses a segment so that it can be written.
pub(crate) fn decompress(store: &StoreDirectory, path: &Path) -> io::Result<()> {
    let old = LogFile::open(store, path, false)?;
    replace(store, path, &old, |new| {
        copy(new, |offset| old.read(offset, SLICE_BYTES).map(Vec::from))
    })?;

    // Make the rename durable, or later writes could go to a file that a crash rolls back.
    let stream = path
        .parent()
        .expect("a segment is inside its stream's directory");
    File::open(stream)?.sync_all()
}

fn copy(target: &LogFile, read: impl Fn(u32) -> io::Result<Vec<u8>>) -> io::Result<()> {
    for offset in (0..u32::MAX).step_by(SLICE_BYTES as usize) {
        let mut slice = read(offset)?;
        if slice.is_empty() {
            break;
        }
        target.encrypt_and_write(offset, &mut slice)?;
    }
    Ok(())
}

/// Atomically replaces the file at `path` with a new file, whose content `fill` writes.
fn replace(
    store: &StoreDirectory,
    path: &Path,
    old: &LogFile,
    fill: impl FnOnce(&LogFile) -> io::Result<()>,
) -> io::Result<()> {
    let temp = temp_path(path);
    let replaced = LogFile::create(store.key(), &temp, false).and_then(|new| {
        fill(&new)?;
        new.raw.set_modified(old.raw.metadata()?.modified()?)?;
        new.raw.sync_all()?;
        fs::rename(&temp, path)
    });
    replaced.inspect_err(|_| drop(fs::remove_file(&temp)))?;
    spare_headers::refresh(store, path);
    Ok(())
}
