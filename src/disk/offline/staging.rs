//! The staging directory in which a new store is written, and the rename that installs it.
//!
//! Invariant: `jetstream.unfinished` never holds the only copy of anything. It is therefore removed
//! after a failure, or by the next run after a kill.

use super::copying::path_error;
use crate::directory;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;
use trunkline_os::clock::unix_seconds;

/// The store's directory within a `store_dir`, for both Trunkline and nats-server.
pub const STORE: &str = "jetstream";

const STAGING_DIR: &str = "jetstream.unfinished";
const EXCHANGE_SUFFIX: &str = ".exchanging";
const LOCK: &str = "lock";
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum directory depth to walk. No store file lies deeper, and symlinks may form a loop.
const DEPTH_MAX: usize = 6;

/// The `store_dir` of an unfinished store, nested inside the final `store_dir`.
#[derive(Debug)]
pub struct Staging {
    parent: PathBuf,
    path: PathBuf,
    lock: Option<File>,
}

/// Checks that `to` has no store.
pub fn check_empty(to: &Path) -> Result<(), String> {
    let root = to.join(STORE);
    match fs::read_dir(&root).map(|mut entries| entries.next()) {
        Ok(Some(_)) => Err(format!("{} exists, and is not empty", root.display())),
        Ok(None) => check_movable(to),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(path_error(&root)(error)),
    }
}

/// Checks that `to` has no store, and that writing there does not touch the store `source`.
pub fn check_target(source: &Path, to: &Path) -> Result<(), String> {
    check_empty(to)?;

    let source = source.canonicalize().map_err(path_error(source))?;
    let absolute = std::path::absolute(to).map_err(path_error(to))?;
    let existing = absolute
        .ancestors()
        .find_map(|ancestor| ancestor.canonicalize().ok());
    if let Some(real) = existing
        && (real.starts_with(&source) || source.starts_with(real.join(STAGING_DIR)))
    {
        return Err(format!("{} overlaps with the source", to.display()));
    }
    Ok(())
}

/// Checks that the store in `parent` can be renamed.
pub fn check_movable(parent: &Path) -> Result<(), String> {
    let root = parent.join(STORE);
    let metadata = fs::symlink_metadata(&root).map_err(path_error(&root))?;
    let parent_metadata = fs::metadata(parent).map_err(path_error(parent))?;
    if metadata.is_dir() && metadata.dev() == parent_metadata.dev() {
        Ok(())
    } else {
        Err(format!(
            "{} is a link or a mount point, and cannot be replaced. Use `trunkline store import` \
             or `store export` with another directory",
            root.display()
        ))
    }
}

/// Cleans up after a killed command. A leftover `.exchanging` directory holds one of two things. If
/// it is the old store, it is renamed to its backup name. If it is a new store that no server has
/// used, it is removed.
pub fn clean_up_leftovers(parent: &Path) -> Result<(), String> {
    if parent.join(STAGING_DIR).is_dir() {
        // Dropping a `Staging` removes its directory.
        drop(Staging::create(parent)?);
    }

    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let path = entry.path();
        let Some(backup) = name
            .to_str()
            .and_then(|name_str| name_str.strip_suffix(EXCHANGE_SUFFIX))
        else {
            continue;
        };
        let old_store_is_trunkline = match backup.split_once('-') {
            Some(("jetstream.trunkline", _)) => true,
            Some(("jetstream.nats", _)) => false,
            _ => continue,
        };

        let _lock = Staging::create(parent)?;
        let is_new_store = if old_store_is_trunkline {
            directory::is_nats_server_store(&path).map_err(path_error(&path))?
        } else {
            directory::is_store(&path)
        };
        let result = if is_new_store {
            // Move the store into the staging directory, which is removed on drop. The rename is
            // atomic, so another kill cannot leave a partial store under this name.
            fs::rename(&path, parent.join(STAGING_DIR).join(STORE))
        } else {
            fs::rename(&path, parent.join(backup))
        };
        result.map_err(path_error(&path))?;
    }
    Ok(())
}

impl Staging {
    /// Creates and locks the staging directory in `parent`, and removes any store that an earlier
    /// run left in it.
    pub fn create(parent: &Path) -> Result<Staging, String> {
        let path = parent.join(STAGING_DIR);
        let to_message = path_error(&path);
        create_directories(&path).map_err(&to_message)?;
        if path.is_symlink() {
            return Err(format!("{} is a link: remove it", path.display()));
        }

        let mut options = File::options();
        let lock = options.write(true).create(true).truncate(false);
        let lock = lock.open(path.join(LOCK)).map_err(&to_message)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(to_message(error)),
            Err(TryLockError::WouldBlock) => {
                return Err(format!("Another command is writing to {}", path.display()));
            }
        }

        match fs::remove_dir_all(path.join(STORE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(to_message(error)),
            _ => Ok(Staging {
                parent: parent.to_owned(),
                path: path.clone(),
                lock: Some(lock),
            }),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the empty directory of the new store.
    pub fn create_store(&self) -> Result<PathBuf, String> {
        let root = self.path.join(STORE);
        create_directories(&root).map_err(path_error(&root))?;
        Ok(root)
    }

    /// Runs `work` while syncing the file system periodically, so that little is left for the final
    /// sync.
    ///
    /// # Errors
    /// Fails if a sync failed. The kernel may not report the error a second time.
    pub fn sync_during<T>(&self, work: impl FnOnce() -> T) -> Result<T, String> {
        let directory = File::open(&self.path).map_err(path_error(&self.path))?;
        let (stop_sender, stop_receiver) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let flusher = scope.spawn(move || -> io::Result<()> {
                while stop_receiver.recv_timeout(FLUSH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    rustix::fs::syncfs(&directory)?;
                }
                Ok(())
            });

            let result = work();
            drop(stop_sender);
            let flushed = flusher.join().expect("the sync thread does not panic");
            flushed.map(|()| result).map_err(path_error(&self.path))
        })
    }

    /// Syncs the new store. When running as root, first gives the store to the server's user. That
    /// user is taken to be the owner of the store that is being replaced, or else of the parent
    /// directory.
    pub fn make_durable(&self) -> Result<(), String> {
        let root = self.path.join(STORE);
        let durable = || -> io::Result<()> {
            let owner_source = fs::metadata(self.parent.join(STORE));
            let owner_source = owner_source.or_else(|_| fs::metadata(&self.parent))?;
            if rustix::process::geteuid().is_root() && owner_source.uid() != 0 {
                chown_recursive(&root, owner_source.uid(), owner_source.gid())?;
            }
            Ok(rustix::fs::syncfs(File::open(&root)?)?)
        };
        durable().map_err(path_error(&root))
    }

    /// Moves the new store into place, where no store exists. Returns its directory.
    pub fn publish(&self) -> Result<PathBuf, String> {
        let root = self.parent.join(STORE);
        let moved = fs::rename(self.path.join(STORE), &root).and_then(|()| self.sync_parent());
        moved.map_err(path_error(&root))?;
        Ok(root)
    }

    /// Replaces the old store with the new one, and returns the old store's backup path.
    /// `old_server_kind` names the program that wrote the old store, and becomes part of that path.
    pub fn swap(&self, old_server_kind: &str) -> Result<PathBuf, String> {
        let root = self.parent.join(STORE);
        let new = self.path.join(STORE);
        let now = jiff::Timestamp::from_second(unix_seconds()).unwrap_or_default();
        let time = now.strftime("%Y%m%dT%H%M%SZ");
        let mut name = format!("{STORE}.{old_server_kind}-{time}");
        while fs::symlink_metadata(self.parent.join(&name)).is_ok() {
            name.push('+');
        }

        let backup = self.parent.join(name);
        let swapped = exchange(&new, &root, &backup).and_then(|()| self.sync_parent());
        swapped.map_err(path_error(&root))?;
        Ok(backup)
    }

    fn sync_parent(&self) -> io::Result<()> {
        File::open(&self.parent)?.sync_all()
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.path.join(STORE));
        let _ = fs::remove_file(self.path.join(LOCK));
        // Close the file first, because NFS keeps a name for an open file.
        self.lock = None;
        let _ = fs::remove_dir(&self.path);
    }
}

/// Replaces the directory `old` with `new`, and renames the old one to the unused name `backup`.
pub fn exchange(new: &Path, old: &Path, backup: &Path) -> io::Result<()> {
    // Exchange through a third name. The old files must never be in the staging directory, and a
    // kill must not leave the wrong files under `backup`.
    let mut temp_path = backup.as_os_str().to_owned();
    temp_path.push(EXCHANGE_SUFFIX);
    fs::rename(new, &temp_path)?;
    let Err(error) = renameat_with(CWD, &temp_path, CWD, old, RenameFlags::EXCHANGE) else {
        return fs::rename(temp_path, backup);
    };

    fs::rename(temp_path, new)?;
    if ![Errno::INVAL, Errno::NOSYS].contains(&error) {
        return Err(io::Error::from(error));
    }
    // Network file systems do not support an atomic exchange.
    fs::rename(old, backup)?;
    fs::rename(new, old).inspect_err(|_| drop(fs::rename(backup, old)))
}

pub fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Changes ownership recursively. A directory is changed after its contents, so that its new owner
/// cannot plant symlinks during the walk.
pub(super) fn chown_recursive(path: &Path, user: u32, group: u32) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            chown_recursive(&entry?.path(), user, group)?;
        }
    }
    lchown(path, Some(user), Some(group))
}

/// A digest of the names, lengths and mtimes of the files under a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint {
    pub bytes: u64,
    digest: u64,
}

impl Fingerprint {
    pub fn compute(directory: &Path) -> Fingerprint {
        let mut fingerprint = Fingerprint::default();
        fingerprint.add(directory, DEPTH_MAX);
        fingerprint
    }

    /// Adds the files under `directory`, descending at most `depth` levels. Skips unreadable
    /// entries, which are reported later, when the store is read.
    fn add(&mut self, directory: &Path, depth: usize) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() && depth > 0 => self.add(&path, depth - 1),
                Ok(metadata) if metadata.is_file() => {
                    let numbers = [
                        metadata.len().cast_signed(),
                        metadata.mtime(),
                        metadata.mtime_nsec(),
                    ];
                    let path_checksum = crc32c::crc32c(path.as_os_str().as_bytes());
                    let numbers = numbers.map(i64::to_le_bytes);
                    let checksum = crc32c::crc32c_append(path_checksum, numbers.as_flattened());
                    self.digest = self.digest.wrapping_add(checksum.into());
                    self.bytes = self.bytes.saturating_add(metadata.len());
                }
                _ => {}
            }
        }
    }
}
