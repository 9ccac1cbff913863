//! The staging directory in which a new store is written, and the rename that installs it.
//!
//! Invariant: `jetstream.unfinished` never holds the only copy of anything. It is therefore removed
//! after a failure, or by the next run after a kill.

use super::copying::failure;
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

const UNFINISHED: &str = "jetstream.unfinished";
const EXCHANGING: &str = ".exchanging";
const LOCK: &str = "lock";
const FLUSH_EVERY: Duration = Duration::from_millis(100);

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
        Err(error) => Err(failure(&root)(error)),
    }
}

/// Checks that `to` has no store, and that writing there does not touch the store `source`.
pub fn check_free(source: &Path, to: &Path) -> Result<(), String> {
    check_empty(to)?;
    let source = source.canonicalize().map_err(failure(source))?;
    let absolute = std::path::absolute(to).map_err(failure(to))?;
    let existing = absolute.ancestors().find_map(|up| up.canonicalize().ok());
    let is_inside =
        |real: PathBuf| real.starts_with(&source) || source.starts_with(real.join(UNFINISHED));
    if existing.is_some_and(is_inside) {
        Err(format!("{} overlaps with the source", to.display()))
    } else {
        Ok(())
    }
}

/// Checks that the store in `parent` can be renamed.
pub fn check_movable(parent: &Path) -> Result<(), String> {
    let root = parent.join(STORE);
    let own = fs::symlink_metadata(&root).map_err(failure(&root))?;
    let around = fs::metadata(parent).map_err(failure(parent))?;
    if own.is_dir() && own.dev() == around.dev() {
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
pub fn settle(parent: &Path) -> Result<(), String> {
    if parent.join(UNFINISHED).is_dir() {
        // Dropping a `Staging` removes its directory.
        drop(Staging::create(parent)?);
    }
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let path = entry.path();
        let Some(kept) = name.to_str().and_then(|it| it.strip_suffix(EXCHANGING)) else {
            continue;
        };
        let was_ours = match kept.split_once('-') {
            Some(("jetstream.trunkline", _)) => true,
            Some(("jetstream.nats", _)) => false,
            _ => continue,
        };
        let _lock = Staging::create(parent)?;
        let is_unused = if was_ours {
            directory::is_nats_server_store(&path).map_err(failure(&path))?
        } else {
            directory::is_store(&path)
        };
        let settled = if is_unused {
            // Move the store into the staging directory, which is removed on drop. The rename is
            // atomic, so another kill cannot leave a partial store under this name.
            fs::rename(&path, parent.join(UNFINISHED).join(STORE))
        } else {
            fs::rename(&path, parent.join(kept))
        };
        settled.map_err(failure(&path))?;
    }
    Ok(())
}

impl Staging {
    /// Creates and locks the staging directory in `parent`, and removes any store that an earlier
    /// run left in it.
    pub fn create(parent: &Path) -> Result<Staging, String> {
        let path = parent.join(UNFINISHED);
        let failed = failure(&path);
        create_directories(&path).map_err(&failed)?;
        if path.is_symlink() {
            return Err(format!("{} is a link: remove it", path.display()));
        }
        let mut options = File::options();
        let lock = options.write(true).create(true).truncate(false);
        let lock = lock.open(path.join(LOCK)).map_err(&failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::Error(error)) => return Err(failed(error)),
            Err(TryLockError::WouldBlock) => {
                return Err(format!("Another command is writing to {}", path.display()));
            }
        }
        match fs::remove_dir_all(path.join(STORE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(error)),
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
        create_directories(&root).map_err(failure(&root))?;
        Ok(root)
    }

    /// Runs `work` while syncing the file system periodically, so that little is left for the final
    /// sync.
    ///
    /// # Errors
    /// Fails if a sync failed. The kernel may not report the error a second time.
    pub fn flush_during<T>(&self, work: impl FnOnce() -> T) -> Result<T, String> {
        let directory = File::open(&self.path).map_err(failure(&self.path))?;
        let (is_running, end) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let flusher = scope.spawn(move || -> io::Result<()> {
                while end.recv_timeout(FLUSH_EVERY) == Err(RecvTimeoutError::Timeout) {
                    rustix::fs::syncfs(&directory)?;
                }
                Ok(())
            });
            let result = work();
            drop(is_running);
            let flushed = flusher.join().expect("the sync thread does not panic");
            flushed.map(|()| result).map_err(failure(&self.path))
        })
    }

    /// Syncs the new store. When running as root, first gives the store to the server's user. That
    /// user is taken to be the owner of the store that is being replaced, or else of the parent
    /// directory.
    pub fn make_durable(&self) -> Result<(), String> {
        let root = self.path.join(STORE);
        let durable = || -> io::Result<()> {
            let model = fs::metadata(self.parent.join(STORE));
            let model = model.or_else(|_| fs::metadata(&self.parent))?;
            if rustix::process::geteuid().is_root() && model.uid() != 0 {
                hand_over(&root, model.uid(), model.gid())?;
            }
            Ok(rustix::fs::syncfs(File::open(&root)?)?)
        };
        durable().map_err(failure(&root))
    }

    /// Moves the new store into place, where no store exists. Returns its directory.
    pub fn publish(&self) -> Result<PathBuf, String> {
        let root = self.parent.join(STORE);
        let moved = fs::rename(self.path.join(STORE), &root).and_then(|()| self.sync_parent());
        moved.map_err(failure(&root))?;
        Ok(root)
    }

    /// Replaces the old store with the new one, and returns the old store's backup path.
    /// `old_server_kind` names the program that wrote the old store, and becomes part of that path.
    pub fn swap(&self, brand: &str) -> Result<PathBuf, String> {
        let root = self.parent.join(STORE);
        let new = self.path.join(STORE);
        let now = jiff::Timestamp::from_second(unix_seconds()).unwrap_or_default();
        let mut name = format!("{STORE}.{brand}-{}", now.strftime("%Y%m%dT%H%M%SZ"));
        while fs::symlink_metadata(self.parent.join(&name)).is_ok() {
            name.push('+');
        }
        let kept = self.parent.join(name);
        let swapped = exchange(&new, &root, &kept).and_then(|()| self.sync_parent());
        swapped.map_err(failure(&root))?;
        Ok(kept)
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

/// Replaces the directory `old` with `new`, and renames the old one to the unused name `kept`.
pub fn exchange(new: &Path, old: &Path, kept: &Path) -> io::Result<()> {
    // Exchange through a third name. The old files must never be in the staging directory, and a
    // kill must not leave the wrong files under `kept`.
    let mut between = kept.as_os_str().to_owned();
    between.push(EXCHANGING);
    fs::rename(new, &between)?;
    let Err(error) = renameat_with(CWD, &between, CWD, old, RenameFlags::EXCHANGE) else {
        return fs::rename(between, kept);
    };
    fs::rename(between, new)?;
    if ![Errno::INVAL, Errno::NOSYS].contains(&error) {
        return Err(io::Error::from(error));
    }
    // Network file systems do not support an atomic exchange.
    fs::rename(old, kept)?;
    fs::rename(new, old).inspect_err(|_| drop(fs::rename(kept, old)))
}

pub fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Changes ownership recursively. A directory is changed after its contents, so that its new owner
/// cannot plant symlinks during the walk.
pub(super) fn hand_over(path: &Path, user: u32, group: u32) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            hand_over(&entry?.path(), user, group)?;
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
    pub fn of(directory: &Path) -> Fingerprint {
        let mut all = Fingerprint::default();
        all.add(directory, DEPTH_MAX);
        all
    }

    /// Adds the files under `directory`, descending at most `depth` levels. Skips unreadable
    /// entries, which are reported later, when the store is read.
    fn add(&mut self, directory: &Path, depth: usize) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let path = entry.path();
            match fs::metadata(&path) {
                Ok(found) if found.is_dir() && depth > 0 => self.add(&path, depth - 1),
                Ok(found) if found.is_file() => {
                    let numbers = [found.len().cast_signed(), found.mtime(), found.mtime_nsec()];
                    let name = crc32c::crc32c(path.as_os_str().as_bytes());
                    let numbers = numbers.map(i64::to_le_bytes);
                    let own = crc32c::crc32c_append(name, numbers.as_flattened());
                    self.digest = self.digest.wrapping_add(own.into());
                    self.bytes = self.bytes.saturating_add(found.len());
                }
                _ => {}
            }
        }
    }
}
