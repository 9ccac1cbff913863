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
use trunkline_configuration::config::mqtt::FURTHER_STREAM_PREFIX;
use trunkline_configuration::config::{RAFT_ACCOUNT, StoreKeys};
use trunkline_log::StreamDirectory;
use trunkline_os::ownership;
use trunkline_wal::Cipher;

pub use super::foreign_stores::{foreign_writer, is_of_nats_server};
pub use super::format::is_store;
pub(super) use super::listing::segments_in;
pub use super::listing::{Found, Listed, find_files};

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
    has_further_stores: AtomicBool,
    has_early_logs: AtomicBool,
    has_unsynced_batches: AtomicBool,
    #[allow(
        clippy::disallowed_types,
        reason = "only threads that may wait raise the format"
    )]
    raising: std::sync::Mutex<()>,
    /// Shared by those who create directories, and held alone while an account's are removed.
    #[allow(clippy::disallowed_types, reason = "only threads that may wait use it")]
    pruning: std::sync::RwLock<()>,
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
    /// Opens the store of a single server in `parent`, or creates it.
    ///
    /// # Errors
    /// When it cannot be used, with a text for the operator.
    pub fn open(parent: &Path) -> Result<StoreDirectory, String> {
        StoreDirectory::open_for(parent, None, &StoreKeys::default())
    }

    /// The same for any server. `member` is its name, if it is in a cluster.
    ///
    /// # Errors
    /// When it cannot be used, with a text for the operator.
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
                "The store_dir {} has the files of a store itself. They belong into {shown}: move \
                 them there",
                parent.display()
            ));
        }
        if is_new && is_streaming_store(parent) {
            return Err(streaming_files::refusal(parent, parent));
        }
        // The operator may have named the directory that nats-server shows, or the one above it.
        let is_in_parent = is_new && is_of_nats_server(parent).unwrap_or(false);
        if !is_in_parent {
            create_directories(&path).map_err(failed)?;
        }
        if is_in_parent || is_new && is_of_nats_server(&path).map_err(failed)? {
            let shown = if is_in_parent { parent } else { &path }.display();
            return Err(format!(
                "The store directory {shown} was written by nats-server. To take its streams \
                 along, run `trunkline migrate` with the flags of this server, or `trunkline store \
                 import FROM TO`. Otherwise use another directory"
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
                return Err(format!("Another server uses the store directory {shown}"));
            }
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        }
        let file = Locked(file);
        let text = format::read(&file.0).map_err(failed)?;
        if format::is_unfinished(&text) {
            // While the format is unfinished, each start does this again.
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

    /// Checks that a server of a cluster may use the store, and notes its name.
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

    /// Gives the store the format of a single server.
    pub(super) fn end_replication(&mut self) -> io::Result<()> {
        self.is_replicated = false;
        self.format().write(&self.format_file.0)
    }

    /// Ends the feature `unsynced-batches`. Each stream must end at its end mark.
    pub(super) fn end_unsynced_batches(&mut self) -> io::Result<()> {
        *self.has_unsynced_batches.get_mut() = false;
        self.format().write(&self.format_file.0)
    }

    /// Ends the feature `written`. The store must have no write-ahead log.
    pub(super) fn end_early_logs(&mut self) -> io::Result<()> {
        *self.has_early_logs.get_mut() = false;
        self.format().write(&self.format_file.0)
    }

    /// Gives the store a format of earlier versions, and returns its number.
    pub(super) fn end_wal(&mut self) -> io::Result<u8> {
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
        match trunkline_mqtt::layout::index_of(&directory.stream) {
            Some(0) => self.raise(&self.has_sessions, |format| format.has_sessions = true),
            Some(_) => self.begin_further_stores(),
            None => Ok(()),
        }
    }

    /// Raises the format before the catalog of a cluster names a further MQTT session store. This
    /// server may have no replica of it, and still one of the first store.
    pub(super) fn admit_to_catalog(&self, pieces: &[Bytes]) -> io::Result<()> {
        let name = format!("\"name\":\"{FURTHER_STREAM_PREFIX}1\"");
        let names_it = |piece: &Bytes| piece.windows(name.len()).any(|it| it == name.as_bytes());
        if !self.has_further_stores() && pieces.iter().any(names_it) {
            self.begin_further_stores()
        } else {
            Ok(())
        }
    }

    pub(super) fn has_further_stores(&self) -> bool {
        self.has_further_stores.load(Ordering::SeqCst)
    }

    fn begin_further_stores(&self) -> io::Result<()> {
        self.raise(&self.has_further_stores, |format| {
            format.has_further_stores = true
        })
    }

    /// Raises the format before the first acknowledgement with `durability: written`.
    pub(super) fn begin_early_logs(&self) -> io::Result<()> {
        self.raise(&self.has_early_logs, |format| format.has_early_logs = true)
    }

    pub(super) fn has_unsynced_batches(&self) -> bool {
        self.has_unsynced_batches.load(Ordering::SeqCst)
    }

    /// Raises the format before the first commit batch that has no sync of its own.
    pub(super) fn begin_unsynced_batches(&self) -> io::Result<()> {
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

    /// An empty directory for streams that are then moved into this store.
    pub(super) fn annex(&self, path: &Path) -> io::Result<StoreDirectory> {
        let annex = StoreDirectory::locked(path, Arc::clone(&self.format_file), self.format())?;
        Ok(StoreDirectory {
            key: self.key.clone(),
            ..annex
        })
    }

    /// Opens the store in `parent` to look at it. Nothing is created or changed.
    ///
    /// # Errors
    /// When there is none, or a server uses it, with a text for the operator.
    pub fn inspect(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
        StoreDirectory::open_existing(parent, false, keys)
    }

    /// The same for a command that changes the store, whatever server it belongs to.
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
            io::ErrorKind::NotFound => format!("{} has no store of Trunkline", parent.display()),
            _ => format!("{shown} cannot be read: {error}"),
        };
        let file = OpenOptions::new()
            .read(true)
            .write(will_write)
            .open(path.join(format::FILE));
        let file = file.map_err(failed)?;
        // NFS gives an exclusive lock only for a file that is open for writing.
        let lock = if will_write {
            File::try_lock
        } else {
            File::try_lock_shared
        };
        match lock(&file) {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(format!("A server uses {shown}: stop it first"));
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
        let _kept = self.pruning.read().unwrap_or_else(PoisonError::into_inner);
        create_directories(stream)
    }

    /// Removes the directories above a stream that is gone, if it was its account's last one. Those
    /// of the server's own accounts stay, and so does one that is linked, mounted or not empty.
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
            // Without it, a start would call the account's directory foreign.
            let _ = create_directories(streams);
        }
    }

    /// Removes what a deletion has left under the name of a stream's directory. A replica that is
    /// repaired gets the same name again.
    pub(super) fn clear_remains(&self, stream: &Path) -> io::Result<()> {
        if self.is_replicated && stream.join(DELETED_FILE).try_exists()? {
            removal::remove_remains(stream)
        } else {
            Ok(())
        }
    }

    /// Removes a stream.
    pub(super) fn remove(&self, stream: &Path) -> io::Result<()> {
        removal::remove(stream)
    }
}

fn unlock(store: &Path, format: Format, keys: &StoreKeys) -> Result<Option<Unlocked>, String> {
    let unlocked = keys::unlock(store, format.has_layers, keys);
    unlocked.map_err(|why| format!("The store directory {} {why}", store.display()))
}

/// Names and paths of what is in a directory. A name that is no text is empty: it is not of this
/// store.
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

/// Makes the names in a new store durable, and those that lead to it: any directory above it on its
/// file system may be new, too.
fn sync_ancestors(store: &Path) -> io::Result<()> {
    let store = fs::canonicalize(store)?;
    let device = fs::metadata(&store)?.dev();
    for directory in store.ancestors() {
        let opened = match File::open(directory) {
            // The server has not created a directory that it may not read.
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
