//! A WAL's *witness*: a small file `%needs-wal-RUN-ID` in the store. *On threads that may block.*
//!
//! A WAL whose files are missing or zeroed looks like one that was never written. The witness
//! distinguishes the two. It lives outside `%wal`, so that it survives the loss of that directory.
//!
//! Invariant: a WAL with a witness has a durable batch. The witness is created before the first
//! batch is reported durable, and removed before the last file.

use crate::removal::remove_file;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A WAL's run and id.
pub(crate) type WalId = (u64, u64);

const PREFIX: &str = "%needs-wal-";
/// Only the file's name matters, but cleanup scripts tend to remove empty files.
const CONTENT: &[u8] =
    b"Do not remove %wal or this file: acknowledged messages may be only there.\n";

fn name((run, wal): WalId) -> String {
    format!("{PREFIX}{run}-{wal:016x}")
}

pub(super) fn parse(text: &str) -> Option<WalId> {
    let (run, wal) = text.strip_prefix(PREFIX)?.split_once('-')?;
    let id = (run.parse().ok()?, u64::from_str_radix(wal, 16).ok()?);
    (name(id) == text).then_some(id)
}

pub(crate) fn list(store: &Path) -> io::Result<Vec<WalId>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(store)? {
        all.extend(entry?.file_name().to_str().and_then(parse));
    }
    Ok(all)
}

pub(super) fn create(store: &Path, id: WalId) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    // On a full disk, only the name may be stored.
    let _ = options.open(store.join(name(id)))?.write_all(CONTENT);
    File::open(store)?.sync_all()
}

pub(crate) fn remove(store: &Path, ids: &[WalId]) -> io::Result<()> {
    for id in ids {
        remove_file(&store.join(name(*id)))?;
    }
    File::open(store)?.sync_all()
}
