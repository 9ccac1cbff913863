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
use super::layers::keys::{self, UnlockedKey};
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
pub(super) use super::listing::list_log_files;
pub use super::listing::{StoreListing, StreamListing, find_files};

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
    has_extra_session_stores: AtomicBool,
    has_early_logs: AtomicBool,
    has_unsynced_batches: AtomicBool,
    #[allow(
        clippy::disallowed_types,
        reason = "only threads that may wait raise the format"
    )]
    format_lock: std::sync::Mutex<()>,
    /// Held shared while creating directories, and exclusively while removing an account's
    /// directory.
    #[allow(clippy::disallowed_types, reason = "only threads that may wait use it")]
    prune_lock: std::sync::RwLock<()>,
    key: Option<Arc<StoreKey>>,
    format_file: Arc<LockedFile>,
}

/// A file that is unlocked on drop, even if a child process has inherited its descriptor.
#[derive(Debug)]
struct LockedFile(File);

impl Drop for LockedFile {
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

    /// Like `open`, for any server. `server_name_in_cluster` is the server's name, if it is
    /// clustered.
    ///
    /// # Errors
    /// Returns a message for the operator if the store is unusable.
    pub fn open_for(
        parent: &Path,
        server_name_in_cluster: Option<&str>,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let path_display = path.display();
        let format_path = path.join(format::FILE);
        let to_message = |error: io::Error| {
            let advice = ownership::advice(&format_path, &error);
            format!("Could not use the store directory {path_display}: {error}{advice}")
        };

        // Do not create a store where the files of another store or server are.
        let is_new = !format_path.try_exists().map_err(to_message)?;
        if is_new && is_store(parent) {
            return Err(format!(
                "The store_dir {} directly contains the files of a store. They belong in {path_display}: \
                 move them there",
                parent.display()
            ));
        }
        if is_new && is_streaming_store(parent) {
            return Err(streaming_files::rejection_message(parent, parent));
        }
        // The operator may have set `store_dir` either to the `jetstream` directory that
        // nats-server reports, or to its parent, so check both.
        let is_in_parent = is_new && is_nats_server_store(parent).unwrap_or(false);
        if !is_in_parent {
            create_directories(&path).map_err(to_message)?;
        }
        if is_in_parent || is_new && is_nats_server_store(&path).map_err(to_message)? {
            let path_display = if is_in_parent { parent } else { &path }.display();
            return Err(format!(
                "The store directory {path_display} was written by nats-server. To migrate its streams, \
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
            .open(&format_path)
            .map_err(to_message)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!(
                    "Another server is using the store directory {path_display}"
                ));
            }
            Err(TryLockError::Error(error)) => return Err(to_message(error)),
        }
        let file = LockedFile(file);

        let text = format::read(&file.0).map_err(to_message)?;
        if format::is_unfinished(&text) {
            // Every start repeats this until the format file is complete.
            sync_ancestors(&path).map_err(to_message)?;
        }
        let stored_format = Format::parse(&text, &path)?;
        let unlocked = unlock(&path, stored_format, keys)?;
        let mut store = StoreDirectory::from_locked(&path, Arc::new(file), stored_format)
            .map_err(to_message)?;

        match server_name_in_cluster {
            Some(name) => store.claim_for_server(name)?,
            None if store.is_replicated => {
                return Err(format!(
                    "The store directory {path_display} belongs to a server of a cluster. Configure the \
                     cluster again, or run `trunkline store detach {}` to use its streams on a \
                     single server",
                    parent.display()
                ));
            }
            None => {}
        }

        // Upgrade the format before anything that needs the new features is written.
        store.is_replicated = server_name_in_cluster.is_some();
        *store.has_layers.get_mut() |= keys.key.is_some();
        store.has_wal = true;
        store.write_format().map_err(to_message)?;

        if let Some(key) = &keys.key {
            let unlocked = unlocked
                .map_or_else(|| UnlockedKey::create(&path), Ok)
                .map_err(to_message)?;
            unlocked.save(&path, key).map_err(to_message)?;
            store.key = Some(Arc::new(unlocked.to_store_key(keys).map_err(to_message)?));
        }
        Ok(store)
    }

    /// Checks that the clustered server `name` may use the store, and records its name.
    fn claim_for_server(&self, name: &str) -> Result<(), String> {
        let path_display = self.path.display();
        let to_message =
            |error| format!("Could not use the store directory {path_display}: {error}");

        if self.is_replicated {
            match server_name::read(&self.path).map_err(to_message)? {
                Some(owner) if owner == name => return Ok(()),
                Some(owner) if owner == server_name::DETACHING => {
                    return Err(format!(
                        "`trunkline store detach` has not finished with the store directory \
                         {path_display}: run it again"
                    ));
                }
                Some(owner) => {
                    return Err(format!(
                        "The store directory {path_display} belongs to the server {owner:?}, and this \
                         server_name is {name:?}. Servers of a cluster cannot share or copy a \
                         store: set the name back, or give this server an empty store_dir"
                    ));
                }
                None => {}
            }
        } else if (self.list_account(RAFT_ACCOUNT)).is_ok_and(|listing| !listing.streams.is_empty())
        {
            return Err(format!(
                "The store directory {path_display} has streams of an account {RAFT_ACCOUNT}, and a \
                 cluster needs this name: delete them first"
            ));
        }
        server_name::write(&self.path, name).map_err(to_message)
    }

    /// Converts the store's format to that of a standalone server.
    pub(super) fn disable_replication(&mut self) -> io::Result<()> {
        self.is_replicated = false;
        self.write_format()
    }

    /// Removes the feature `unsynced-batches`. Every stream must have been stopped cleanly, so that
    /// its log ends at its end mark.
    pub(super) fn disable_unsynced_batches(&mut self) -> io::Result<()> {
        *self.has_unsynced_batches.get_mut() = false;
        self.write_format()
    }

    /// Removes the feature `written`. The store must have no write-ahead log.
    pub(super) fn disable_early_logs(&mut self) -> io::Result<()> {
        *self.has_early_logs.get_mut() = false;
        self.write_format()
    }

    /// Downgrades the store to a numbered format of earlier versions, and returns the number.
    pub(super) fn disable_wal(&mut self) -> io::Result<u8> {
        self.has_wal = false;
        *self.has_extra_session_stores.get_mut() = false;
        *self.has_early_logs.get_mut() = false;
        self.write_format()?;
        Ok(self.format().number())
    }

    fn write_format(&self) -> io::Result<()> {
        self.format().write(&self.format_file.0)
    }

    fn format(&self) -> Format {
        Format {
            has_wal: self.has_wal,
            is_replicated: self.is_replicated,
            has_layers: self.has_layers(),
            has_mqtt_sessions: self.has_sessions.load(Ordering::SeqCst),
            has_extra_session_stores: self.has_extra_session_stores(),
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
        self.enable_feature(&self.has_layers, |format| format.has_layers = true)
    }

    /// Upgrades the format before an MQTT session store's stream gets a file.
    pub(super) fn prepare_for_stream(&self, directory: &StreamDirectory) -> io::Result<()> {
        match trunkline_mqtt::layout::store_index(&directory.stream) {
            Some(0) => {
                self.enable_feature(&self.has_sessions, |format| format.has_mqtt_sessions = true)
            }
            Some(_) => self.enable_extra_session_stores(),
            None => Ok(()),
        }
    }

    /// Upgrades the format before a cluster's catalog names an additional MQTT session store. This
    /// server may have a replica of the first session store even if it has no replica of the new
    /// one.
    pub(super) fn prepare_for_catalog(&self, chunks: &[Bytes]) -> io::Result<()> {
        let name = format!("\"name\":\"{EXTRA_STREAM_PREFIX}1\"");
        let has_name = |chunk: &Bytes| {
            chunk
                .windows(name.len())
                .any(|part| part == name.as_bytes())
        };
        if !self.has_extra_session_stores() && chunks.iter().any(has_name) {
            self.enable_extra_session_stores()?;
        }
        Ok(())
    }

    pub(super) fn has_extra_session_stores(&self) -> bool {
        self.has_extra_session_stores.load(Ordering::SeqCst)
    }

    fn enable_extra_session_stores(&self) -> io::Result<()> {
        self.enable_feature(&self.has_extra_session_stores, |format| {
            format.has_extra_session_stores = true
        })
    }

    /// Upgrades the format before the first ack with `durability: written`.
    pub(super) fn enable_early_logs(&self) -> io::Result<()> {
        self.enable_feature(&self.has_early_logs, |format| format.has_early_logs = true)
    }

    pub(super) fn has_unsynced_batches(&self) -> bool {
        self.has_unsynced_batches.load(Ordering::SeqCst)
    }

    /// Upgrades the format before the first commit batch without its own fsync.
    pub(super) fn enable_unsynced_batches(&self) -> io::Result<()> {
        self.enable_feature(&self.has_unsynced_batches, |format| {
            format.has_unsynced_batches = true;
        })
    }

    fn enable_feature(&self, is_enabled: &AtomicBool, change: fn(&mut Format)) -> io::Result<()> {
        if !is_enabled.load(Ordering::SeqCst) {
            let _alone = self.format_lock.lock();
            let mut format = self.format();
            change(&mut format);
            format.write(&self.format_file.0)?;
            is_enabled.store(true, Ordering::SeqCst);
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

    fn from_locked(
        path: &Path,
        format_file: Arc<LockedFile>,
        format: Format,
    ) -> io::Result<StoreDirectory> {
        Ok(StoreDirectory {
            path: path.to_owned(),
            accounts: AccountDirectories::new(&entries(fs::read_dir(path)?)?),
            is_replicated: format.is_replicated,
            has_wal: format.has_wal,
            has_layers: AtomicBool::new(format.has_layers),
            has_sessions: AtomicBool::new(format.has_mqtt_sessions),
            has_extra_session_stores: AtomicBool::new(format.has_extra_session_stores),
            has_early_logs: AtomicBool::new(format.has_early_logs),
            has_unsynced_batches: AtomicBool::new(format.has_unsynced_batches),
            format_lock: ().into(),
            prune_lock: ().into(),
            key: None,
            format_file,
        })
    }

    /// Opens an empty staging directory for streams that will be moved into this store.
    pub(super) fn staging(&self, path: &Path) -> io::Result<StoreDirectory> {
        let staging =
            StoreDirectory::from_locked(path, Arc::clone(&self.format_file), self.format())?;
        Ok(StoreDirectory {
            key: self.key.clone(),
            ..staging
        })
    }

    /// Opens the store in `parent` read-only. Nothing is created or changed.
    ///
    /// # Errors
    /// Returns a message for the operator if there is no store, or a server is using it.
    pub fn open_read_only(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
        // `false`: without write access.
        StoreDirectory::open_existing(parent, false, keys)
    }

    /// Like `open_read_only`, for a command that modifies the store, whichever server it belongs
    /// to.
    pub(super) fn open_for_update(
        parent: &Path,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        StoreDirectory::open_existing(parent, true, keys)
    }

    fn open_existing(
        parent: &Path,
        will_write: bool,
        keys: &StoreKeys,
    ) -> Result<StoreDirectory, String> {
        let path = parent.join("jetstream");
        let path_display = path.display();
        let to_message = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => format!("{} contains no Trunkline store", parent.display()),
            _ => format!("{path_display} cannot be read: {error}"),
        };

        let file = OpenOptions::new()
            .read(true)
            .write(will_write)
            .open(path.join(format::FILE))
            .map_err(to_message)?;

        // NFS grants an exclusive lock only on a file that is open for writing.
        let lock = if will_write {
            File::try_lock
        } else {
            File::try_lock_shared
        };
        match lock(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("A server is using {path_display}: stop it first"));
            }
            Err(TryLockError::Error(error)) => return Err(to_message(error)),
        }

        let file = LockedFile(file);
        let stored_format = Format::parse(&format::read(&file.0).map_err(to_message)?, &path)?;
        let key = unlock(&path, stored_format, keys)?.map(|unlocked| unlocked.to_store_key(keys));
        let key = key.transpose().map_err(to_message)?.map(Arc::new);
        let store = StoreDirectory::from_locked(&path, Arc::new(file), stored_format)
            .map_err(to_message)?;
        Ok(StoreDirectory { key, ..store })
    }

    pub fn history_file(&self) -> super::history_file::HistoryFile {
        super::history_file::HistoryFile::new(self.path().to_owned(), self.key.clone())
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

    pub(super) fn account_path(&self, account: &str) -> PathBuf {
        self.accounts.path_for(&self.path, account)
    }

    /// The directory of a stream.
    pub fn stream_path(&self, directory: &StreamDirectory) -> PathBuf {
        let account = self.account_path(&directory.account);
        account
            .join("streams")
            .join(names::stream_dir_name(directory))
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
        let _kept = self
            .prune_lock
            .read()
            .unwrap_or_else(PoisonError::into_inner);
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
        let _alone = self
            .prune_lock
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        if fs::remove_dir(streams).is_ok() && fs::remove_dir(account).is_err() {
            // Without `streams`, the next start would report the account's directory as foreign.
            let _ = create_directories(streams);
        }
    }

    /// Removes anything that a deletion left in a stream's directory, because a repaired replica
    /// reuses the directory's name.
    pub(super) fn clear_leftovers(&self, stream: &Path) -> io::Result<()> {
        if self.is_replicated && stream.join(DELETED_FILE).try_exists()? {
            removal::remove_leftovers(stream)
        } else {
            Ok(())
        }
    }

    pub(super) fn remove(&self, stream: &Path) -> io::Result<()> {
        removal::remove(stream)
    }
}

fn unlock(store: &Path, format: Format, keys: &StoreKeys) -> Result<Option<UnlockedKey>, String> {
    let unlocked = keys::unlock(store, format.has_layers, keys);
    unlocked.map_err(|reason| format!("The store directory {} {reason}", store.display()))
}

/// Collects the names and paths in a directory. A name that is not UTF-8 cannot belong to the
/// store, and is returned as empty.
pub(super) fn entries(read_dir: ReadDir) -> io::Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in read_dir {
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
