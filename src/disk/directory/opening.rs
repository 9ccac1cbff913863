//! Opens and locks the directory of the store, for a server or for a command. *At the start.*

use super::{Locked, StoreDirectory, create_directories, entries, is_of_nats_server, is_store};
use crate::accounts::AccountDirectories;
use crate::format::{self, Format};
use crate::layers::keys::{self, Unlocked};
use crate::server_name;
use crate::streaming_files::{self, is_streaming_store};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use trunkline_configuration::config::{RAFT_ACCOUNT, StoreKeys};
use trunkline_os::ownership;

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

    fn locked(path: &Path, format_file: Arc<Locked>, format: Format) -> io::Result<StoreDirectory> {
        Ok(StoreDirectory {
            path: path.to_owned(),
            accounts: AccountDirectories::new(&entries(fs::read_dir(path)?)?),
            is_replicated: format.is_replicated,
            has_wal: format.has_wal,
            has_layers: AtomicBool::new(format.has_layers),
            has_sessions: AtomicBool::new(format.has_sessions),
            raising: ().into(),
            key: None,
            format_file,
        })
    }

    /// An empty directory for streams that are then moved into this store.
    pub(crate) fn annex(&self, path: &Path) -> io::Result<StoreDirectory> {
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
    pub(crate) fn take_over(parent: &Path, keys: &StoreKeys) -> Result<StoreDirectory, String> {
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
}

fn unlock(store: &Path, format: Format, keys: &StoreKeys) -> Result<Option<Unlocked>, String> {
    let unlocked = keys::unlock(store, format.has_layers, keys);
    unlocked.map_err(|why| format!("The store directory {} {why}", store.display()))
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
