//! A WAL's *sentinel*: a small file `%needs-wal-RUN-ID` in the store. *On threads that may block.*
//!
//! A WAL whose files are missing or zeroed looks like one that was never written. The sentinel
//! distinguishes the two. It lives outside `%wal`, so that it survives the loss of that directory.
//!
//! The sentinel is empty while the WAL's last write has failed. Such a write may have reached the
//! file in part, which startup would otherwise take for damage. Truncating needs no free space, and
//! no fsync either, because after a reboot any incomplete write counts as torn.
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
/// Any content would do, except none.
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

/// Records that a write has failed, until `create` is called again.
pub(super) fn mark_failed_write(store: &Path, id: WalId) -> io::Result<()> {
    let file = OpenOptions::new()
        .write(true)
        .open(store.join(file_name(id)));
    file?.set_len(0)
}

/// Whether the WAL's last write may have failed. Without a sentinel, that would be its first.
pub(crate) fn may_have_failed_write(store: &Path, id: WalId) -> bool {
    !fs::metadata(store.join(file_name(id))).is_ok_and(|metadata| metadata.len() > 0)
}

pub(crate) fn remove(store: &Path, ids: &[WalId]) -> io::Result<()> {
    for id in ids {
        remove_file(&store.join(file_name(*id)))?;
    }
    File::open(store)?.sync_all()
}
