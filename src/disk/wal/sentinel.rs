//! A WAL's *sentinel*: a small file `%needs-wal-RUN-ID` in the store. *On threads that may block.*
//!
//! A WAL whose files are missing or zeroed looks like one that was never written. The sentinel
//! distinguishes the two. It lives outside `%wal`, so that it survives the loss of that directory.
//!
//! Invariant: a WAL with a sentinel has a durable batch. The sentinel is created before the first
//! batch is reported durable, and removed before the WAL's last file is removed.

use crate::removal::remove_file;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A WAL's run (the server start that created it) and id.
pub(crate) type WalId = (u64, u64);

const PREFIX: &str = "%needs-wal-";
/// Only the file's name matters, but cleanup scripts tend to remove empty files.
const CONTENT: &[u8] =
    b"Do not remove %wal or this file: acknowledged messages may be only there.\n";

fn file_name((run, wal): WalId) -> String {
    format!("{PREFIX}{run}-{wal:016x}")
}

pub(super) fn parse(name: &str) -> Option<WalId> {
    let (run, wal) = name.strip_prefix(PREFIX)?.split_once('-')?;
    let id = (run.parse().ok()?, u64::from_str_radix(wal, 16).ok()?);
    (file_name(id) == name).then_some(id)
}

pub(crate) fn list(store: &Path) -> io::Result<Vec<WalId>> {
    let mut ids = Vec::new();
    for entry in fs::read_dir(store)? {
        ids.extend(entry?.file_name().to_str().and_then(parse));
    }
    Ok(ids)
}

pub(super) fn create(store: &Path, id: WalId) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    // A write error is ignored. On a full disk, there may be space only for the name.
    let _ = options.open(store.join(file_name(id)))?.write_all(CONTENT);
    File::open(store)?.sync_all()
}

pub(crate) fn remove(store: &Path, ids: &[WalId]) -> io::Result<()> {
    for id in ids {
        remove_file(&store.join(file_name(*id)))?;
    }
    File::open(store)?.sync_all()
}
