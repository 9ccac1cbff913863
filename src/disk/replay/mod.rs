//! Crash recovery: writes missing extents (byte ranges) from the WALs back to the segments, and
//! finds the server's Raft members. *At startup, and in the store commands.*
//!
//! | file | purpose |
//! |---|---|
//! | `wal` | reads the WALs, and the Raft logs of earlier formats |
//! | `journal`, `journal_format` | read the journal of earlier formats |
//! | `losses` | handles streams that may have lost messages with a WAL |
//! | `extents` | collects each segment's byte ranges, and writes them back |
//!
//! Invariant: a commit batch is replayed only until the WAL directory's marker is advanced past the
//! run that wrote the batch. No stream is opened before the marker is advanced, so a replay never
//! undoes a later change.

mod extents;
pub(crate) mod journal;
mod journal_format;
mod losses;
mod wal;

use crate::directory::StoreDirectory;
use crate::layers::{LogFile, Stored};
use crate::wal::directory::{WalDirectory, shorten};
use crate::wal::witness::{self, WalId};
use crate::{removal, reserve};
use extents::{Extent, Extents, sync_removal};
use losses::Loss;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use trunkline_base::log::{Level, Record};
use trunkline_log::FileNumber;
use trunkline_os::logger::Logger;
use trunkline_os::ownership;
use trunkline_wal::DIRECTORY;

/// An error, and the file that caused it.
pub(crate) type Failure = (PathBuf, io::Error);

/// The contents of the files that streams share: the WALs and the journal.
#[derive(Debug, Default)]
pub struct Replay {
    store: PathBuf,
    /// The extents to write back, in their on-disk form (encrypted if the segment is).
    extents: Extents,
    /// Segments that were removed while the WAL still had bytes for them.
    removed: Vec<PathBuf>,
    directory: WalDirectory,
    /// The result of reading the WALs. Its extents have been moved to `extents`.
    pub(crate) wal: trunkline_wal::Replay,
    /// Whether the WAL has bytes that match no segment.
    has_unused_extents: bool,
    journal_faults: Vec<String>,
    wal_faults: Vec<String>,
    /// The WALs that are expected to exist, according to the store's sentinel files.
    witnesses: Vec<WalId>,
    losses: Vec<Loss>,
    loss_reports: Vec<String>,
}

/// Writes the missing extents back to the segments, and returns the Raft members found in the WALs.
/// After an error, no stream may be opened, because it could lack acknowledged messages.
pub(crate) fn replay(
    store: &StoreDirectory,
    logger: &Logger,
) -> Result<trunkline_wal::Replay, String> {
    take_earlier_error(store.path(), logger)
        .map_err(|it| explain((store.path().to_owned(), it)))?;
    let mut replay = Replay::read(store)?;
    replay.perform(store, logger)?;
    Ok(replay.wal)
}

/// Collects any pending writeback error. The kernel reports a failed write to the file system once,
/// however old it is. The error may stem from an fsync during which the server was killed. So if
/// there is an error, the page cache is not trusted.
fn take_earlier_error(store: &Path, logger: &Logger) -> io::Result<()> {
    // A store without subdirectories holds no data.
    if !fs::read_dir(store)?.flatten().any(|it| it.path().is_dir()) {
        return Ok(());
    }
    let Err(error) = rustix::fs::syncfs(File::open(store)?) else {
        return Ok(());
    };
    let files = WalDirectory::list(store)?.files.into_iter();
    for early_log in files.filter(|it| it.is_early_log()) {
        shorten(store, early_log)?;
    }
    let error = io::Error::from(error);
    let text = format!("Store: an earlier write to its file system failed: {error}");
    logger.log(Record::new(Level::Warn, text));
    Ok(())
}

fn explain((path, error): Failure) -> String {
    let advice = ownership::advice(&path, &error);
    let way_out = if path.extension().is_some_and(|ending| ending == "seg") {
        ". To start without this stream, move its directory out of the store"
    } else {
        ""
    };
    let path = path.display();
    format!("Could not replay the write-ahead log of the store: {path}: {error}{advice}{way_out}")
}

/// Returns a segment's key in `Extents`.
fn relative<'a>(store: &Path, path: &'a Path) -> &'a [u8] {
    let relative = path.strip_prefix(store).expect("a path in the store");
    relative.as_os_str().as_bytes()
}

/// Whether the segment's stream directory exists. A log may remove a segment that still has
/// extents, but the stream's directory is removed only when no extents remain.
fn has_stream(segment: &Path) -> io::Result<bool> {
    segment.parent().map_or(Ok(false), Path::try_exists)
}

impl Replay {
    /// Reads the WALs and the files of earlier formats, without modifying anything.
    pub fn read(store: &StoreDirectory) -> Result<Replay, String> {
        let root = store.path();
        let mut journal_faults = Vec::new();
        let directory = WalDirectory::list(root);
        let mut replay = Replay {
            store: root.to_owned(),
            extents: journal::read(root, &mut journal_faults).map_err(explain)?,
            directory: directory.map_err(|error| explain((root.join(DIRECTORY), error)))?,
            journal_faults,
            witnesses: witness::list(root).map_err(|error| explain((root.to_owned(), error)))?,
            ..Replay::default()
        };
        replay.read_wal(store).map_err(explain)?;
        replay.find_losses(store).map_err(explain)?;
        Ok(replay)
    }

    /// Describes the parts that cannot be replayed.
    pub fn faults(&self) -> impl Iterator<Item = &String> {
        self.journal_faults
            .iter()
            .chain(&self.wal_faults)
            .chain(&self.loss_reports)
    }

    /// Writes the missing extents back to the segments, and then retires them so that they are not
    /// replayed again.
    pub(crate) fn perform(
        &mut self,
        store: &StoreDirectory,
        logger: &Logger,
    ) -> Result<(), String> {
        self.apply(store, logger).map_err(explain)
    }

    fn apply(&mut self, store: &StoreDirectory, logger: &Logger) -> Result<(), Failure> {
        let root = store.path();
        self.directory.clear_remains();
        if !self.wal.spare.is_empty() && reserve::is_low(root) {
            // Free some space. An error is ignored, because the next steps may succeed without that
            // space.
            let _ = self.directory.vacate(&self.wal.spare);
            let listed = WalDirectory::list(root);
            self.directory = listed.map_err(|error| (root.join(DIRECTORY), error))?;
        }
        self.extents.make_durable(root)?;
        for path in &self.removed {
            sync_removal(path).map_err(|error| (path.clone(), error))?;
        }
        self.losses.iter().try_for_each(Loss::make_durable)?;
        let retired = self.retire_journal(logger);
        retired.map_err(|error| (root.join(journal::NAME), error))?;
        let retired = self.retire_extents(store, logger);
        retired.map_err(|error| (root.join(DIRECTORY), error))
    }

    fn retire_journal(&self, logger: &Logger) -> io::Result<()> {
        let path = self.store.join(journal::NAME);
        if !self.journal_faults.is_empty() {
            let kept = removal::set_aside(&path)?;
            log_faults(&self.journal_faults, Some(&kept), logger);
        }
        removal::remove_file(&path)?;
        // Sync even if there was no journal, so that a power cut cannot undo an earlier removal.
        File::open(&self.store)?.sync_all()
    }

    /// Prevents later starts from replaying the extents again. After that, only Raft members need
    /// the WAL files.
    fn retire_extents(&mut self, store: &StoreDirectory, logger: &Logger) -> io::Result<()> {
        let is_wanted = if store.is_replicated() {
            // The other servers still have whatever a member lost.
            self.has_unused_extents
        } else {
            !self.wal_faults.is_empty()
        };
        let is_kept = is_wanted && !self.directory.files.is_empty();
        let kept = is_kept.then(|| self.directory.keep_aside().ok());
        log_faults(&self.wal_faults, kept.flatten().as_deref(), logger);
        log_faults(&self.loss_reports, None, logger);
        if !self.witnesses.is_empty() {
            witness::remove(&self.store, &self.witnesses)?;
        }
        if store.is_replicated() {
            self.directory.mark(self.wal.run)
        } else {
            self.directory.remove()
        }
    }

    fn of(&self, segment: &Path) -> &[Extent] {
        let extents = self.extents.0.get(relative(&self.store, segment));
        extents.map_or(&[], Vec::as_slice)
    }

    /// Opens a view of a file as it will be after the replay.
    pub(crate) fn open(
        &self,
        store: &StoreDirectory,
        path: &Path,
    ) -> io::Result<LogFile<Replayed<'_>>> {
        LogFile::of(store, path, Replayed(File::open(path)?, self.of(path)))
    }

    /// Updates `files` to the lengths that they will have after the replay.
    pub(crate) fn lengthen(
        &self,
        store: &StoreDirectory,
        stream: &Path,
        files: &mut [(FileNumber, u64)],
    ) {
        for (file, length) in files {
            let path = stream.join(file.name());
            if !self.of(&path).is_empty() {
                // A file that cannot be opened is reported by its first read.
                *length = self
                    .open(store, &path)
                    .and_then(|file| file.length())
                    .unwrap_or(*length);
            }
        }
    }
}

/// A file with the replay's extents overlaid.
#[derive(Debug)]
pub(crate) struct Replayed<'a>(File, &'a [Extent]);

impl Stored for Replayed<'_> {
    fn length(&self) -> io::Result<u64> {
        Ok(self
            .1
            .iter()
            .map(Extent::end)
            .fold(self.0.length()?, u64::max))
    }

    fn read_range(&self, offset: u32, bytes: u32) -> io::Result<Vec<u8>> {
        let mut content = self.0.read_range(offset, bytes)?;
        let offset = offset as usize;
        let bytes = bytes as usize;
        for extent in self.1 {
            let start = extent.offset as usize;
            let end = (start + extent.data.len()).min(offset + bytes);
            if end > offset {
                content.resize(content.len().max(end - offset), 0);
                let from = start.max(offset);
                if from < end {
                    let data = &extent.data[from - start..end - start];
                    content[from - offset..end - offset].copy_from_slice(data);
                }
            }
        }
        Ok(content)
    }
}

fn log_faults(faults: &[String], kept: Option<&Path>, logger: &Logger) {
    let kept = kept.map(|kept| format!(". It is set aside as {}", kept.display()));
    for fault in faults {
        let text = format!("Store: {fault}{}", kept.as_deref().unwrap_or_default());
        logger.log(Record::new(Level::Error, text));
    }
}
