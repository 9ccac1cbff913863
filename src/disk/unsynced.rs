//! Files whose fsync is deferred by `sync_interval`. *On threads that may block.*
//!
//! A server crash loses nothing, because the kernel has the data. A power cut may lose everything
//! written since the last fsync.
//!
//! Invariants:
//!
//! - Before one of a stream's files is removed, its other files are fsynced. They may hold the data
//!   that supersedes the removed file, such as the stream's configuration.
//! - A file is fsynced through a descriptor that was open before the write. A newer descriptor
//!   would miss a writeback error that another program has already seen, or that was evicted with
//!   the inode.
//! - After a failed fsync, the whole file is rewritten before another fsync counts. Linux reports
//!   the error once, and then marks the pages clean. Until the rewrite, the stream's writes fail.
#![allow(clippy::disallowed_types, reason = "only threads that may wait use it")]

use super::work::read;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;
use trunkline_base::log::{Level, Record};
use trunkline_os::logger::Logger;
use trunkline_os::progress;

/// The files awaiting an fsync.
#[derive(Debug, Default)]
pub(super) struct UnsyncedFiles {
    /// Maximum number of files kept open. Further files are fsynced immediately.
    pub(super) files_max: u64,
    pending: Mutex<PendingFiles>,
    changed: Condvar,
    /// Serialises fsyncs, because only one of two concurrent calls would see an error.
    sync_lock: Mutex<()>,
    /// Held shared while changing a file, and exclusively while rewriting part of one.
    content_lock: RwLock<()>,
}

/// Chunk size for rewriting a file.
const REWRITE_BYTES: u32 = 1 << 20;

/// Initial delay before retrying a failed fsync.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct PendingFiles {
    /// Each file with the value of `write_count` at its last write. A file stays until an fsync
    /// that started after that write has completed.
    files: BTreeMap<PathBuf, (Arc<File>, u64)>,
    write_count: u64,
    /// The files whose last fsync failed.
    failed: BTreeSet<PathBuf>,
    is_closed: bool,
}

impl UnsyncedFiles {
    pub(super) fn new(files_max: u64) -> UnsyncedFiles {
        UnsyncedFiles {
            files_max,
            ..UnsyncedFiles::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingFiles> {
        // A panic ends the process.
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a file was written.
    ///
    /// # Errors
    /// Fails while earlier writes of the same stream could not be fsynced.
    pub(super) fn add(&self, path: PathBuf, file: &File) -> io::Result<()> {
        let mut pending = self.lock();
        let is_same_stream = |failed: &PathBuf| failed.parent() == path.parent();
        let has_failed = pending.failed.iter().any(is_same_stream);

        pending.write_count += 1;
        let write_number = pending.write_count;
        if let Some((_, last_write)) = pending.files.get_mut(&path) {
            *last_write = write_number;
        } else if (pending.files.len() as u64) < self.files_max
            && let Ok(file) = file.try_clone()
        {
            pending.files.insert(path, (Arc::new(file), write_number));
        } else {
            drop(pending);
            file.sync_data()?;
        }

        if has_failed {
            Err(io::Error::other("earlier writes could not be synced"))
        } else {
            Ok(())
        }
    }

    /// Returns a guard that the caller must hold while changing a file.
    pub(super) fn change_guard(&self) -> RwLockReadGuard<'_, ()> {
        self.content_lock
            .read()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the files of a removed stream, which frees their space.
    pub(super) fn remove_stream(&self, directory: &Path) {
        let is_other_stream = |path: &PathBuf| path.parent() != Some(directory);
        self.lock().files.retain(|path, _| is_other_stream(path));
    }

    /// Fsyncs a stream's pending files.
    pub(super) fn sync_stream(&self, directory: &Path) -> io::Result<()> {
        let files: Vec<PathBuf> = (self.lock().files.keys())
            .filter(|path| path.parent() == Some(directory))
            .cloned()
            .collect();
        files.iter().try_for_each(|file| self.sync(file))
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        let _alone = self
            .sync_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (open_file, write_number) = self.lock().files.get(path).cloned().unzip();
        match self.rewrite_and_sync(path, open_file.as_deref()) {
            // The file was removed in the meantime.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => result?,
        }

        let mut pending = self.lock();
        pending.failed.remove(path);
        if pending.files.get(path).map(|(_, last_write)| *last_write) == write_number {
            pending.files.remove(path);
        }
        Ok(())
    }

    /// Fsyncs a file, after rewriting it if its last fsync failed. `open_file` is the descriptor
    /// that was open during the write.
    fn rewrite_and_sync(&self, path: &Path, open_file: Option<&File>) -> io::Result<()> {
        let has_failed = self.lock().failed.contains(path);
        let file = OpenOptions::new().read(true).write(has_failed).open(path)?;
        if has_failed {
            self.rewrite(&file)?;
        }

        // A compressed or compacted copy may have replaced the file. Use the old descriptor only if
        // it still refers to the same inode.
        let inode = file.metadata()?.ino();
        let open_file = open_file.filter(|open_file| {
            open_file
                .metadata()
                .is_ok_and(|metadata| metadata.ino() == inode)
        });

        open_file.unwrap_or(&file).sync_data().inspect_err(|_| {
            self.lock().failed.insert(path.to_owned());
            self.changed.notify_all();
        })
    }

    /// Rewrites a file in place, to mark all its pages dirty.
    fn rewrite(&self, file: &File) -> io::Result<()> {
        for offset in (0..u32::MAX).step_by(REWRITE_BYTES as usize) {
            let _alone = self
                .content_lock
                .write()
                .unwrap_or_else(PoisonError::into_inner);
            let bytes = read(file, offset, REWRITE_BYTES)?;
            if bytes.is_empty() {
                break;
            }
            file.write_all_at(&bytes, offset.into())?;
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.lock().files.len()
    }

    /// Makes [`UnsyncedFiles::sync_every`] sync one last time and return.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Fsyncs the files periodically. After a failure, the fsync is retried without waiting for the
    /// interval, because the kernel may evict the pages that it failed to write.
    pub(super) fn sync_every(&self, interval: Duration, logger: &Logger) {
        let mut retry_after: Option<Duration> = None;
        loop {
            let should_wait = |pending: &mut PendingFiles| {
                !pending.is_closed && (retry_after.is_some() || pending.failed.is_empty())
            };
            let delay = retry_after.map_or(interval, |delay| delay.min(interval));
            let waited = self
                .changed
                .wait_timeout_while(self.lock(), delay, should_wait);
            let is_closed = waited.unwrap_or_else(PoisonError::into_inner).0.is_closed;

            // Retry a single failure immediately.
            let is_synced = self.sync_all(logger) || self.sync_all(logger);
            if is_closed {
                return;
            }
            let next_delay =
                retry_after.map_or(RETRY_AFTER, |delay| RETRY_AFTER_MAX.min(2 * delay));
            retry_after = (!is_synced).then_some(next_delay);
        }
    }

    /// Returns whether all files could be synced.
    fn sync_all(&self, logger: &Logger) -> bool {
        let pending = self.lock();
        let files: BTreeSet<PathBuf> = pending
            .files
            .keys()
            .chain(&pending.failed)
            .cloned()
            .collect();
        drop(pending);

        let mut is_synced = true;
        for path in files {
            if let Err(error) = self.sync(&path) {
                let path = path.display();
                let text = format!("Store: {path} may lose data in a power failure: {error}");
                logger.log(Record::new(Level::Error, text));
                is_synced = false;
            }
            progress::advance();
        }
        is_synced
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::Scratch;

    #[test]
    fn the_files_of_one_stream_are_synced() {
        let scratch = Scratch::new("unsynced");
        let unsynced = UnsyncedFiles::new(4);
        let streams = ["a", "b"].map(|name| scratch.path().join(name));
        for stream in &streams {
            std::fs::create_dir_all(stream).expect("a directory");
            let file = File::create(stream.join("1")).expect("a file");
            unsynced.add(stream.join("1"), &file).expect("it waits");
            unsynced
                .add(stream.join("removed"), &file)
                .expect("it waits");
        }
        unsynced.sync_stream(&streams[0]).expect("it is synced");
        let pending: Vec<PathBuf> = unsynced.lock().files.keys().cloned().collect();
        assert_eq!(pending, ["1", "removed"].map(|file| streams[1].join(file)));
    }

    #[test]
    fn files_beyond_the_limit_do_not_wait() {
        let scratch = Scratch::new("unsynced-limit");
        std::fs::create_dir_all(scratch.path()).expect("a directory");
        let unsynced = UnsyncedFiles::new(2);
        for path in ["1", "2", "3"].map(|name| scratch.path().join(name)) {
            let file = File::create(&path).expect("a file");
            unsynced.add(path, &file).expect("a flush");
        }
        assert_eq!(unsynced.count(), 2);
        unsynced.remove_stream(scratch.path());
        assert_eq!(unsynced.count(), 0);
    }
}
