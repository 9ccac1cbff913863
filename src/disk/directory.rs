//! The directory of the store: `DIR/jetstream/ACCOUNT/streams/NAME.NUMBER/`. *At the start.*
//!
//! - The file `trunkline` says which format the store has. The server locks it while it runs, so
//!   that no second server writes into the same files.
//! - nats-server uses the same names for its directories. A store that it has written is refused
//!   and not touched. So is the directory of nats-streaming-server, until it is converted.
//! - The store of a server in a cluster has the feature `replicated`, and belongs to one
//!   `server_name`.
//! - What the store does not know stays as it is.
//!
//! The directory and its files are for the user of the server only.

mod foreign;
mod listing;
mod opening;

#[cfg(test)]
pub(super) mod tests;

use super::accounts::AccountDirectories;
use super::format::Format;
use super::layers::StoreKey;
use super::names;
use super::removal::{self, DELETED_FILE};
use std::fs::{DirBuilder, File, ReadDir};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use trunkline_configuration::config::RAFT_ACCOUNT;
use trunkline_log::StreamDirectory;
use trunkline_wal::Cipher;

pub use super::format::is_store;
pub use foreign::{foreign_writer, is_of_nats_server};
pub(super) use listing::segments_in;
pub use listing::{Found, Listed, find_files};

/// The file with the checkpoint of a stream.
pub(super) const CHECKPOINT: &str = "checkpoint";

/// The directory of the store, locked.
#[derive(Debug)]
pub struct StoreDirectory {
    path: PathBuf,
    accounts: AccountDirectories,
    is_replicated: bool,
    has_wal: bool,
    has_layers: AtomicBool,
    has_sessions: AtomicBool,
    #[allow(
        clippy::disallowed_types,
        reason = "only threads that may wait raise the format"
    )]
    raising: std::sync::Mutex<()>,
    key: Option<Arc<StoreKey>>,
    format_file: Arc<Locked>,
}

/// A file whose lock ends when it is dropped, also if a child process has a copy of it.
#[derive(Debug)]
struct Locked(File);

impl Drop for Locked {
    fn drop(&mut self) {
        // If that fails, closing the file ends the lock.
        drop(self.0.unlock());
    }
}

impl StoreDirectory {
    /// Gives the store the format of a single server.
    pub(super) fn end_replication(&mut self) -> io::Result<()> {
        self.is_replicated = false;
        self.format().write(&self.format_file.0)
    }

    /// Gives the store a format of earlier versions, and returns its number.
    pub(super) fn end_wal(&mut self) -> io::Result<u8> {
        self.has_wal = false;
        self.format().write(&self.format_file.0)?;
        Ok(self.format().number())
    }

    fn format(&self) -> Format {
        Format {
            has_wal: self.has_wal,
            is_replicated: self.is_replicated,
            has_layers: self.has_layers(),
            has_sessions: self.has_sessions.load(Ordering::SeqCst),
        }
    }

    /// Whether a file that is open may be compressed or encrypted.
    pub(super) fn has_layers(&self) -> bool {
        self.has_layers.load(Ordering::SeqCst)
    }

    /// Raises the format for the first compressed file.
    pub(super) fn begin_layers(&self) -> io::Result<()> {
        self.raise(&self.has_layers, |format| format.has_layers = true)
    }

    /// Raises the format before a stream gets a file, if it is that of MQTT clients.
    pub(super) fn admit(&self, directory: &StreamDirectory) -> io::Result<()> {
        match directory.stream == trunkline_mqtt::STREAM {
            true => self.raise(&self.has_sessions, |format| format.has_sessions = true),
            false => Ok(()),
        }
    }

    fn raise(&self, is_raised: &AtomicBool, change: fn(&mut Format)) -> io::Result<()> {
        if !is_raised.load(Ordering::SeqCst) {
            let _alone = self.raising.lock();
            let mut format = self.format();
            change(&mut format);
            format.write(&self.format_file.0)?;
            is_raised.store(true, Ordering::SeqCst);
        }
        Ok(())
    }

    /// `None` unless the store is encrypted.
    pub(super) fn key(&self) -> Option<&StoreKey> {
        self.key.as_deref()
    }

    /// The cipher of the WALs. `None` unless the store is encrypted.
    pub fn wal_cipher(&self) -> Option<Arc<dyn Cipher>> {
        self.key.clone().map(|key| key as Arc<dyn Cipher>)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The size of its volume, or [`u64::MAX`] if the file system does not tell it.
    pub fn volume_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.path).ok();
        let disk = disk.filter(|disk| disk.f_blocks > 0);
        disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize))
    }

    /// Whether it is the store of a server in a cluster.
    pub fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Whether a directory has the catalog or a Raft log, and no stream.
    pub fn is_internal(&self, directory: &StreamDirectory) -> bool {
        self.is_replicated && directory.account == RAFT_ACCOUNT
    }

    pub(super) fn of_account(&self, account: &str) -> PathBuf {
        self.accounts.of(&self.path, account)
    }

    /// The directory of a stream.
    pub fn of(&self, directory: &StreamDirectory) -> PathBuf {
        let account = self.of_account(&directory.account);
        account.join("streams").join(names::of_stream(directory))
    }

    /// The directories of a stream that must be durable, from its own up to the store's.
    pub(super) fn up_from<'a>(&'a self, stream: &'a Path) -> impl Iterator<Item = &'a Path> {
        stream
            .ancestors()
            .take_while(|path| path.starts_with(&self.path))
    }

    /// Creates the directory of a stream, and those above it.
    pub(super) fn create(&self, stream: &Path) -> io::Result<()> {
        create_directories(stream)
    }

    /// Removes what a deletion has left under the name of a stream's directory. A replica that is
    /// repaired gets the same name again.
    pub(super) fn clear_remains(&self, stream: &Path) -> io::Result<()> {
        match self.is_replicated && stream.join(DELETED_FILE).try_exists()? {
            true => removal::remove_remains(stream),
            false => Ok(()),
        }
    }

    /// Removes a stream.
    pub(super) fn remove(&self, stream: &Path) -> io::Result<()> {
        removal::remove(stream)
    }
}

/// Names and paths of what is in a directory. A name that is no text is empty: it is not of this
/// store.
fn entries(listed: ReadDir) -> io::Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in listed {
        let entry = entry?;
        let name = entry.file_name().into_string().unwrap_or_default();
        entries.push((name, entry.path()));
    }
    Ok(entries)
}

fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}
