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
pub(super) struct Unsynced {
    /// Maximum number of files kept open. Further files are fsynced immediately.
    pub(super) files_max: u64,
    waiting: Mutex<Waiting>,
    changed: Condvar,
    /// Serialises fsyncs, because only one of two concurrent calls would see an error.
    flushing: Mutex<()>,
    /// Held shared while changing a file, and exclusively while rewriting part of one.
    content: RwLock<()>,
}

/// Chunk size for rewriting a file.
const REWRITE_BYTES: u32 = 1 << 20;

/// Initial delay before retrying a failed fsync.
const RETRY_AFTER: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Waiting {
    /// Each file with the value of `write_count` at its last write. A file stays until an fsync
    /// that started after that write has completed.
    files: BTreeMap<PathBuf, (Arc<File>, u64)>,
    writes: u64,
    /// The files whose last fsync failed.
    failed: BTreeSet<PathBuf>,
    is_closed: bool,
}

impl Unsynced {
    pub(super) fn new(files_max: u64) -> Unsynced {
        Unsynced {
            files_max,
            ..Unsynced::default()
        }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // A panic ends the process.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a file was written.
    ///
    /// # Errors
    /// Fails while earlier writes of the same stream could not be fsynced.
    pub(super) fn add(&self, path: PathBuf, file: &File) -> io::Result<()> {
        let mut waiting = self.lock();
        let is_of_stream = |failed: &PathBuf| failed.parent() == path.parent();
        let has_failed = waiting.failed.iter().any(is_of_stream);
        waiting.writes += 1;
        let write = waiting.writes;
        if let Some((_, last)) = waiting.files.get_mut(&path) {
            *last = write;
        } else if (waiting.files.len() as u64) < self.files_max
            && let Ok(file) = file.try_clone()
        {
            waiting.files.insert(path, (Arc::new(file), write));
        } else {
            drop(waiting);
            file.sync_data()?;
        }
        if has_failed {
            Err(io::Error::other("earlier writes could not be synced"))
        } else {
            Ok(())
        }
    }

    /// Returns a guard that the caller must hold while changing a file.
    pub(super) fn begin_change(&self) -> RwLockReadGuard<'_, ()> {
        self.content.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the files of a removed stream, which frees their space.
    pub(super) fn forget_stream(&self, directory: &Path) {
        let is_of_other = |path: &PathBuf| path.parent() != Some(directory);
        self.lock().files.retain(|path, _| is_of_other(path));
    }

    /// Fsyncs a stream's pending files.
    pub(super) fn sync_stream(&self, directory: &Path) -> io::Result<()> {
        let of_stream = |path: &&PathBuf| path.parent() == Some(directory);
        let files: Vec<PathBuf> = self
            .lock()
            .files
            .keys()
            .filter(of_stream)
            .cloned()
            .collect();
        files.iter().try_for_each(|file| self.sync(file))
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        let _alone = self.flushing.lock().unwrap_or_else(PoisonError::into_inner);
        let (held, write) = self.lock().files.get(path).cloned().unzip();
        match self.flush(path, held.as_deref()) {
            // The file was removed in the meantime.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => result?,
        }
        let mut waiting = self.lock();
        waiting.failed.remove(path);
        if waiting.files.get(path).map(|(_, last)| *last) == write {
            waiting.files.remove(path);
        }
        Ok(())
    }

    /// Fsyncs a file, after rewriting it if its last fsync failed. `open_file` is the descriptor
    /// that was open during the write.
    fn flush(&self, path: &Path, held: Option<&File>) -> io::Result<()> {
        let has_failed = self.lock().failed.contains(path);
        let file = OpenOptions::new().read(true).write(has_failed).open(path)?;
        if has_failed {
            self.write_again(&file)?;
        }
        // A compressed or compacted copy may have replaced the file. Use the old descriptor only if
        // it still refers to the same inode.
        let inode = file.metadata()?.ino();
        let held = held.filter(|held| held.metadata().is_ok_and(|it| it.ino() == inode));
        held.unwrap_or(&file).sync_data().inspect_err(|_| {
            self.lock().failed.insert(path.to_owned());
            self.changed.notify_all();
        })
    }

    /// Rewrites a file in place, to mark all its pages dirty.
    fn write_again(&self, file: &File) -> io::Result<()> {
        for offset in (0..u32::MAX).step_by(REWRITE_BYTES as usize) {
            let _alone = self.content.write().unwrap_or_else(PoisonError::into_inner);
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

    /// Makes [`Unsynced::sync_every`] sync one last time and return.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Fsyncs the files periodically. After a failure, the fsync is retried without waiting for the
    /// interval, because the kernel may evict the pages that it failed to write.
    pub(super) fn sync_every(&self, interval: Duration, logger: &Logger) {
        let mut retry_after: Option<Duration> = None;
        loop {
            let goes_on = |waiting: &mut Waiting| {
                !waiting.is_closed && (retry_after.is_some() || waiting.failed.is_empty())
            };
            let pause = retry_after.map_or(interval, |pause| pause.min(interval));
            let waited = self.changed.wait_timeout_while(self.lock(), pause, goes_on);
            let is_closed = waited.unwrap_or_else(PoisonError::into_inner).0.is_closed;
            // Retry a single failure immediately.
            let is_synced = self.sync_all(logger) || self.sync_all(logger);
            if is_closed {
                return;
            }
            let longer = retry_after.map_or(RETRY_AFTER, |pause| RETRY_AFTER_MAX.min(2 * pause));
            retry_after = (!is_synced).then_some(longer);
        }
    }

    /// Returns whether all files could be synced.
    fn sync_all(&self, logger: &Logger) -> bool {
        let waiting = self.lock();
        let files: BTreeSet<PathBuf> = waiting
            .files
            .keys()
            .chain(&waiting.failed)
            .cloned()
            .collect();
        drop(waiting);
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
        let unsynced = Unsynced::new(4);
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
        let waiting: Vec<PathBuf> = unsynced.lock().files.keys().cloned().collect();
        assert_eq!(waiting, ["1", "removed"].map(|file| streams[1].join(file)));
    }

    #[test]
    fn files_beyond_the_limit_do_not_wait() {
        let scratch = Scratch::new("unsynced-limit");
        std::fs::create_dir_all(scratch.path()).expect("a directory");
        let unsynced = Unsynced::new(2);
        for path in ["1", "2", "3"].map(|name| scratch.path().join(name)) {
            let file = File::create(&path).expect("a file");
            unsynced.add(path, &file).expect("a flush");
        }
        assert_eq!(unsynced.count(), 2);
        unsynced.forget_stream(scratch.path());
        assert_eq!(unsynced.count(), 0);
    }
}
