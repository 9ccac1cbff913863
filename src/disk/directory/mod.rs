//! The store's directory: `DIR/jetstream/ACCOUNT/streams/NAME.NUMBER/`. *At startup.*
//!
//! - The file `trunkline` records the store's format. The server keeps it locked while running, so
//!   that no second server writes to the same files.
//! - nats-server uses the same directory names. A store written by nats-server is rejected and left
//!   untouched. So is a nats-streaming-server directory, until it is converted.
//! - A clustered server's store has the feature `replicated`, and belongs to one `server_name`.
//! - Unrecognised files are left alone.
//!
//! Only the server's user has access to the directory and its files.

#[cfg(test)]
pub(super) mod tests;

use super::accounts::AccountDirectories;
use super::format::{self, Format};
use super::layers::StoreKey;
use super::layers::keys::{self, Unlocked};
use super::removal::{self, DELETED_FILE};
use super::streaming_files::{self, is_streaming_store};
use super::{names, server_name};
use bytes::Bytes;
use std::fs::{self, DirBuilder, File, OpenOptions, ReadDir, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use trunkline_configuration::config::mqtt::EXTRA_STREAM_PREFIX;
use trunkline_configuration::config::{RAFT_ACCOUNT, StoreKeys};
use trunkline_log::StreamDirectory;
use trunkline_os::ownership;
use trunkline_wal::Cipher;

pub use super::foreign_stores::{foreign_writer, is_nats_server_store};
pub use super::format::is_store;
pub(super) use super::listing::segments_in;
pub use super::listing::{Found, Listed, find_files};

/// The name of a stream's checkpoint file.
pub(super) const CHECKPOINT: &str = "checkpoint";

/// An open, locked store directory.
#[derive(Debug)]
pub struct StoreDirectory {
    path: PathBuf,
    accounts: AccountDirectories,
    is_replicated: bool,
    has_wal: bool,
    has_layers: AtomicBool,
    has_sessions: AtomicBool,
    has_further_stores: AtomicBool,
    has_early_logs: AtomicBool,
    has_unsynced_batches: AtomicBool,
    #[allow(
        clippy::disallowed_types,
        reason = "only threads that may wait raise the format"
    )]
    raising: std::sync::Mutex<()>,
    /// Held shared while creating directories, and exclusively while removing an account's
    /// directory.
    #[allow(clippy::disallowed_types, reason = "only threads that may wait use it")]
    pruning: std::sync::RwLock<()>,
    key: Option<Arc<StoreKey>>,
    format_file: Arc<Locked>,
}

/// A file that is unlocked on drop, even if a child process has inherited its descriptor.
#[derive(Debug)]
struct Locked(File);

impl Drop for Locked {
    fn drop(&mut self) {
        // If this fails, closing the file releases the lock.
        drop(self.0.unlock());
    }
}

impl StoreDirectory {
    /// Opens or creates the store of a standalone server in `parent`.
    ///
    /// # Errors
    /// Returns a message for the operator if the store is unusable.
    pub fn open(parent: &Path) -> Result<StoreDirectory, String> {
        StoreDirectory::open_for(parent, None, &StoreKeys::default())
    }

    /// Like `open`, for any server. `member` is the server's name, if it is clustered.
    ///
    /// # Errors
    /// Returns a message for the operator if the store is unusable.
    pub fn open_for(
        parent: &Path,
        member: Option<&str>,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let shown = path.display();
        let format_file = path.join(format::FILE);
        let failed = |error: io::Error| {
            let advice = ownership::advice(&format_file, &error);
            format!("Could not use the store directory {shown}: {error}{advice}")
        };
        let is_new = !format_file.try_exists().map_err(failed)?;
        if is_new && is_store(parent) {
            return Err(format!(
                "The store_dir {} directly contains the files of a store. They belong in {shown}: \
                 move them there",
                parent.display()
            ));
        }
        if is_new && is_streaming_store(parent) {
            return Err(streaming_files::refusal(parent, parent));
        }
        // The operator may have set `store_dir` either to the `jetstream` directory that
        // nats-server reports, or to its parent, so check both.
        let is_in_parent = is_new && is_nats_server_store(parent).unwrap_or(false);
        if !is_in_parent {
            create_directories(&path).map_err(failed)?;
        }
        if is_in_parent || is_new && is_nats_server_store(&path).map_err(failed)? {
            let shown = if is_in_parent { parent } else { &path }.display();
            return Err(format!(
                "The store directory {shown} was written by nats-server. To migrate its streams, \
                 run `trunkline migrate` with the flags of this server, or `trunkline store import \
                 FROM TO`. Otherwise use another directory"
            ));
        }
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&format_file)
            .map_err(failed)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!(
                    "Another server is using the store directory {shown}"
                ));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let file = Locked(file);
        let text = format::read(&file.0).map_err(failed)?;
        if format::is_unfinished(&text) {
            // Every start repeats this until the format file is complete.
            sync_ancestors(&path).map_err(failed)?;
        }
        let found = Format::parse(&text, &path)?;
        let unlocked = unlock(&path, found, keys)?;
        let mut store = StoreDirectory::locked(&path, Arc::new(file), found).map_err(failed)?;
        match member {
            Some(name) => store.claim(name)?,
            None if store.is_replicated => {
                return Err(format!(
                    "The store directory {shown} belongs to a server of a cluster. Configure the \
                     cluster again, or run `trunkline store detach {}` to use its streams on a \
                     single server",
                    parent.display()
                ));
            }
            None => {}
        }
        store.is_replicated = member.is_some();
        *store.has_layers.get_mut() |= keys.key.is_some();
        store.has_wal = true;
        store.format().write(&store.format_file.0).map_err(failed)?;
        if let Some(key) = &keys.key {
            let unlocked = unlocked
                .map_or_else(|| Unlocked::create(&path), Ok)
                .map_err(failed)?;
            unlocked.save(&path, key).map_err(failed)?;
            store.key = Some(Arc::new(unlocked.key(keys).map_err(failed)?));
        }
        Ok(store)
    }

    /// Checks that the clustered server `name` may use the store, and records its name.
    fn claim(&self, name: &str) -> Result<(), String> {
        let shown = self.path.display();
        let failed = |error| format!("Could not use the store directory {shown}: {error}");
        if self.is_replicated {
            match server_name::read(&self.path).map_err(failed)? {
                Some(owner) if owner == name => return Ok(()),
                Some(owner) if owner == server_name::DETACHING => {
                    return Err(format!(
                        "`trunkline store detach` has not finished with the store directory \
                         {shown}: run it again"
                    ));
                }
                Some(owner) => {
                    return Err(format!(
                        "The store directory {shown} belongs to the server {owner:?}, and this \
                         server_name is {name:?}. Servers of a cluster cannot share or copy a \
                         store: set the name back, or give this server an empty store_dir"
                    ));
                }
                None => {}
            }
        } else if (self.list_account(RAFT_ACCOUNT)).is_ok_and(|own| !own.streams.is_empty()) {
            return Err(format!(
                "The store directory {shown} has streams of an account {RAFT_ACCOUNT}, and a \
                 cluster needs this name: delete them first"
            ));
        }
        server_name::write(&self.path, name).map_err(failed)
    }

    /// Converts the store's format to that of a standalone server.
    pub(super) fn end_replication(&mut self) -> io::Result<()> {
        self.is_replicated = false;
        self.format().write(&self.format_file.0)
    }

    /// Removes the feature `unsynced-batches`. Every stream must have been stopped cleanly, so that
    /// its log ends at its end mark.
    pub(super) fn disable_unsynced_batches(&mut self) -> io::Result<()> {
        *self.has_unsynced_batches.get_mut() = false;
        self.format().write(&self.format_file.0)
    }

    /// Removes the feature `written`. The store must have no write-ahead log.
    pub(super) fn disable_early_logs(&mut self) -> io::Result<()> {
        *self.has_early_logs.get_mut() = false;
        self.format().write(&self.format_file.0)
    }

    /// Downgrades the store to a numbered format of earlier versions, and returns the number.
    pub(super) fn disable_wal(&mut self) -> io::Result<u8> {
        self.has_wal = false;
        *self.has_further_stores.get_mut() = false;
        *self.has_early_logs.get_mut() = false;
        self.format().write(&self.format_file.0)?;
        Ok(self.format().number())
    }

    fn format(&self) -> Format {
        Format {
            has_wal: self.has_wal,
            is_replicated: self.is_replicated,
            has_layers: self.has_layers(),
            has_sessions: self.has_sessions.load(Ordering::SeqCst),
            has_further_stores: self.has_further_stores(),
            has_early_logs: self.has_early_logs.load(Ordering::SeqCst),
            has_unsynced_batches: self.has_unsynced_batches(),
        }
    }

    /// Whether the store's files may be compressed or encrypted.
    pub(super) fn has_layers(&self) -> bool {
        self.has_layers.load(Ordering::SeqCst)
    }

    /// Upgrades the format before the first compressed file.
    pub(super) fn enable_layers(&self) -> io::Result<()> {
        self.raise(&self.has_layers, |format| format.has_layers = true)
    }

    /// Upgrades the format before an MQTT session store's stream gets a file.
    pub(super) fn admit(&self, directory: &StreamDirectory) -> io::Result<()> {
        match trunkline_mqtt::layout::index_of(&directory.stream) {
            Some(0) => self.raise(&self.has_sessions, |format| format.has_sessions = true),
            Some(_) => self.enable_further_stores(),
            None => Ok(()),
        }
    }

    /// Upgrades the format before a cluster's catalog names an additional MQTT session store. This
    /// server may have a replica of the first session store even if it has no replica of the new
    /// one.
    pub(super) fn admit_to_catalog(&self, pieces: &[Bytes]) -> io::Result<()> {
        let name = format!("\"name\":\"{EXTRA_STREAM_PREFIX}1\"");
        let names_it = |piece: &Bytes| piece.windows(name.len()).any(|it| it == name.as_bytes());
        if !self.has_further_stores() && pieces.iter().any(names_it) {
            self.enable_further_stores()
        } else {
            Ok(())
        }
    }

    pub(super) fn has_further_stores(&self) -> bool {
        self.has_further_stores.load(Ordering::SeqCst)
    }

    fn enable_further_stores(&self) -> io::Result<()> {
        self.raise(&self.has_further_stores, |format| {
            format.has_further_stores = true
        })
    }

    /// Upgrades the format before the first ack with `durability: written`.
    pub(super) fn enable_early_logs(&self) -> io::Result<()> {
        self.raise(&self.has_early_logs, |format| format.has_early_logs = true)
    }

    pub(super) fn has_unsynced_batches(&self) -> bool {
        self.has_unsynced_batches.load(Ordering::SeqCst)
    }

    /// Upgrades the format before the first commit batch without its own fsync.
    pub(super) fn enable_unsynced_batches(&self) -> io::Result<()> {
        self.raise(&self.has_unsynced_batches, |format| {
            format.has_unsynced_batches = true;
        })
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

    fn locked(path: &Path, format_file: Arc<Locked>, format: Format) -> io::Result<StoreDirectory> {
        Ok(StoreDirectory {
            path: path.to_owned(),
            accounts: AccountDirectories::new(&entries(fs::read_dir(path)?)?),
            is_replicated: format.is_replicated,
            has_wal: format.has_wal,
            has_layers: AtomicBool::new(format.has_layers),
            has_sessions: AtomicBool::new(format.has_sessions),
            has_further_stores: AtomicBool::new(format.has_further_stores),
            has_early_logs: AtomicBool::new(format.has_early_logs),
            has_unsynced_batches: AtomicBool::new(format.has_unsynced_batches),
            raising: ().into(),
            pruning: ().into(),
            key: None,
            format_file,
        })
    }

    /// Opens an empty staging directory for streams that will be moved into this store.
    pub(super) fn annex(&self, path: &Path) -> io::Result<StoreDirectory> {
        let annex = StoreDirectory::locked(path, Arc::clone(&self.format_file), self.format())?;
        Ok(StoreDirectory {
            key: self.key.clone(),
            ..annex
        })
    }

    /// Opens the store in `parent` read-only. Nothing is created or changed.
    ///
    /// # Errors
    /// Returns a message for the operator if there is no store, or a server is using it.
    pub fn inspect(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
        // `false`: without write access.
        StoreDirectory::open_existing(parent, false, keys)
    }

    /// Like `inspect`, for a command that modifies the store, whichever server it belongs to.
    pub(super) fn take_over(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
        StoreDirectory::open_existing(parent, true, keys)
    }

    fn open_existing(
        parent: &Path,
        will_write: bool,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let shown = path.display();
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => format!("{} contains no Trunkline store", parent.display()),
            _ => format!("{shown} cannot be read: {error}"),
        };
        let file = OpenOptions::new()
            .read(true)
            .write(will_write)
            .open(path.join(format::FILE));
        let file = file.map_err(failed)?;
        // NFS grants an exclusive lock only on a file that is open for writing.
        let lock = if will_write {
            File::try_lock
        } else {
            File::try_lock_shared
        };
        match lock(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("A server is using {shown}: stop it first"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let file = Locked(file);
        let found = Format::parse(&format::read(&file.0).map_err(failed)?, &path)?;
        let key = unlock(&path, found, keys)?.map(|unlocked| unlocked.key(keys));
        let key = key.transpose().map_err(failed)?.map(Arc::new);
        let store = StoreDirectory::locked(&path, Arc::new(file), found).map_err(failed)?;
        Ok(StoreDirectory { key, ..store })
    }

    pub fn history_file(&self) -> super::history_file::HistoryFile {
        super::history_file::HistoryFile {
            store: self.path().to_owned(),
            key: self.key.clone(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The size of the store's volume, or [`u64::MAX`] if the file system does not report it.
    pub fn volume_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.path).ok();
        let disk = disk.filter(|disk| disk.f_blocks > 0);
        disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize))
    }

    /// Whether the store belongs to a clustered server.
    pub fn is_replicated(&self) -> bool {
        self.is_replicated
    }

    /// Whether `directory` holds the catalog or a Raft log rather than a stream.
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

    /// The directories to fsync for a stream, from its own up to the store's.
    pub(super) fn directories_to_sync<'a>(
        &'a self,
        stream: &'a Path,
    ) -> impl Iterator<Item = &'a Path> {
        stream
            .ancestors()
            .take_while(|path| path.starts_with(&self.path))
    }

    /// Creates a stream's directory and any missing parents.
    pub(super) fn create(&self, stream: &Path) -> io::Result<()> {
        let _kept = self.pruning.read().unwrap_or_else(PoisonError::into_inner);
        create_directories(stream)
    }

    /// Removes a deleted stream's parent directories, if it was the account's last stream. The
    /// directories of the server's own accounts are kept, as are symlinks, mount points and
    /// non-empty directories.
    pub(super) fn prune(&self, stream: &Path) {
        let Some((streams, account)) = stream.parent().zip(stream.ancestors().nth(2)) else {
            return;
        };
        let name = account.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b"$") || account.is_symlink() {
            return;
        }
        let _alone = self.pruning.write().unwrap_or_else(PoisonError::into_inner);
        if fs::remove_dir(streams).is_ok() && fs::remove_dir(account).is_err() {
            // Without `streams`, the next start would report the account's directory as foreign.
            let _ = create_directories(streams);
        }
    }

    /// Removes anything that a deletion left in a stream's directory, because a repaired replica
    /// reuses the directory's name.
    pub(super) fn clear_remains(&self, stream: &Path) -> io::Result<()> {
        if self.is_replicated && stream.join(DELETED_FILE).try_exists()? {
            removal::remove_remains(stream)
        } else {
            Ok(())
        }
    }

    pub(super) fn remove(&self, stream: &Path) -> io::Result<()> {
        removal::remove(stream)
    }
}

fn unlock(store: &Path, format: Format, keys: &StoreKeys) -> Result<Option<Unlocked>, String> {
    let unlocked = keys::unlock(store, format.has_layers, keys);
    unlocked.map_err(|why| format!("The store directory {} {why}", store.display()))
}

/// Collects the names and paths in a directory. A name that is not UTF-8 cannot belong to the
/// store, and is returned as empty.
pub(super) fn entries(listed: ReadDir) -> io::Result<Vec<(String, PathBuf)>> {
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

/// Fsyncs a new store's directory and its ancestors on the same file system, any of which may also
/// be new.
fn sync_ancestors(store: &Path) -> io::Result<()> {
    let store = fs::canonicalize(store)?;
    let device = fs::metadata(&store)?.dev();
    for directory in store.ancestors() {
        let opened = match File::open(directory) {
            // The server cannot have created a directory that it may not read.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => break,
            opened => opened?,
        };
        if opened.metadata()?.dev() != device {
            break;
        }
        opened.sync_all()?;
    }
    Ok(())
}
