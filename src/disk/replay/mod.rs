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
use crate::layers::{LogFile, RawFile};
use crate::wal::directory::{WalDirectory, truncate_early_log};
use crate::wal::sentinel::{self, WalId};
use crate::{removal, reserve};
use extents::{Extent, Extents, sync_removal};
use losses::LostTail;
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
pub(crate) type PathError = (PathBuf, io::Error);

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
    journal_problems: Vec<String>,
    wal_problems: Vec<String>,
    /// The WALs that are expected to exist, according to the store's sentinel files.
    sentinels: Vec<WalId>,
    losses: Vec<LostTail>,
    loss_reports: Vec<String>,
}

/// Writes the missing extents back to the segments, and returns the Raft members found in the WALs.
/// After an error, no stream may be opened, because it could lack acknowledged messages.
pub(crate) fn replay(
    store: &StoreDirectory,
    logger: &Logger,
) -> Result<trunkline_wal::Replay, String> {
    check_writeback_error(store.path(), logger)
        .map_err(|error| error_message((store.path().to_owned(), error)))?;
    let mut replay = Replay::read(store)?;
    replay.perform(store, logger)?;
    Ok(replay.wal)
}

/// Collects any pending writeback error. The kernel reports a failed write to the file system once,
/// however old it is. The error may stem from an fsync during which the server was killed. So if
/// there is an error, the page cache is not trusted.
fn check_writeback_error(store: &Path, logger: &Logger) -> io::Result<()> {
    // A store without subdirectories holds no data.
    if !fs::read_dir(store)?
        .flatten()
        .any(|entry| entry.path().is_dir())
    {
        return Ok(());
    }
    let Err(error) = rustix::fs::syncfs(File::open(store)?) else {
        return Ok(());
    };

    let files = WalDirectory::list(store)?.files.into_iter();
    for early_log_name in files.filter(|name| name.is_early_log()) {
        truncate_early_log(store, early_log_name)?;
    }
    let error = io::Error::from(error);
    let text = format!("Store: an earlier write to its file system failed: {error}");
    logger.log(Record::new(Level::Warn, text));
    Ok(())
}

fn error_message((path, error): PathError) -> String {
    let advice = ownership::advice(&path, &error);
    let workaround = if path.extension().is_some_and(|extension| extension == "seg") {
        ". To start without this stream, move its directory out of the store"
    } else {
        ""
    };
    let path = path.display();
    format!(
        "Could not replay the write-ahead log of the store: {path}: {error}{advice}{workaround}"
    )
}

/// Returns a segment's key in `Extents`.
fn extent_key<'a>(store: &Path, path: &'a Path) -> &'a [u8] {
    let relative = path.strip_prefix(store).expect("a path in the store");
    relative.as_os_str().as_bytes()
}

/// Whether the segment's stream directory exists. A log may remove a segment that still has
/// extents, but the stream's directory is removed only when no extents remain.
fn stream_dir_exists(segment: &Path) -> io::Result<bool> {
    segment.parent().map_or(Ok(false), Path::try_exists)
}

impl Replay {
    /// Reads the WALs and the files of earlier formats, without modifying anything.
    pub fn read(store: &StoreDirectory) -> Result<Replay, String> {
        let root = store.path();
        let mut journal_problems = Vec::new();
        let directory = WalDirectory::list(root);
        let mut replay = Replay {
            store: root.to_owned(),
            extents: journal::read(root, &mut journal_problems).map_err(error_message)?,
            directory: directory.map_err(|error| error_message((root.join(DIRECTORY), error)))?,
            journal_problems,
            sentinels: sentinel::list(root)
                .map_err(|error| error_message((root.to_owned(), error)))?,
            ..Replay::default()
        };

        replay.read_wal(store).map_err(error_message)?;
        replay.find_losses(store).map_err(error_message)?;
        Ok(replay)
    }

    /// Describes the parts that cannot be replayed.
    pub fn problems(&self) -> impl Iterator<Item = &String> {
        self.journal_problems
            .iter()
            .chain(&self.wal_problems)
            .chain(&self.loss_reports)
    }

    /// Writes the missing extents back to the segments, and then retires them so that they are not
    /// replayed again.
    pub(crate) fn perform(
        &mut self,
        store: &StoreDirectory,
        logger: &Logger,
    ) -> Result<(), String> {
        self.apply(store, logger).map_err(error_message)
    }

    fn apply(&mut self, store: &StoreDirectory, logger: &Logger) -> Result<(), PathError> {
        let root = store.path();
        self.directory.clear_leftovers();
        if !self.wal.unneeded_files.is_empty() && reserve::is_low(root) {
            // Free some space. An error is ignored, because the next steps may succeed without that
            // space.
            let _ = self.directory.vacate(&self.wal.unneeded_files);
            let listing = WalDirectory::list(root);
            self.directory = listing.map_err(|error| (root.join(DIRECTORY), error))?;
        }

        self.extents.make_durable(root)?;
        for path in &self.removed {
            sync_removal(path).map_err(|error| (path.clone(), error))?;
        }
        self.losses.iter().try_for_each(LostTail::make_durable)?;

        // Only what is durable in the segments may be retired.
        let retired = self.retire_journal(logger);
        retired.map_err(|error| (root.join(journal::NAME), error))?;
        let retired = self.retire_extents(store, logger);
        retired.map_err(|error| (root.join(DIRECTORY), error))
    }

    fn retire_journal(&self, logger: &Logger) -> io::Result<()> {
        let path = self.store.join(journal::NAME);
        if !self.journal_problems.is_empty() {
            let aside_path = removal::set_aside(&path)?;
            log_problems(&self.journal_problems, Some(&aside_path), logger);
        }
        removal::remove_file(&path)?;
        // Sync even if there was no journal, so that a power cut cannot undo an earlier removal.
        File::open(&self.store)?.sync_all()
    }

    /// Prevents later starts from replaying the extents again. After that, only Raft members need
    /// the WAL files.
    fn retire_extents(&mut self, store: &StoreDirectory, logger: &Logger) -> io::Result<()> {
        let should_preserve = if store.is_replicated() {
            // The other servers still have whatever a member lost.
            self.has_unused_extents
        } else {
            !self.wal_problems.is_empty()
        };
        let is_preserved = should_preserve && !self.directory.files.is_empty();
        let aside_path = is_preserved.then(|| self.directory.preserve_aside().ok());
        log_problems(&self.wal_problems, aside_path.flatten().as_deref(), logger);
        log_problems(&self.loss_reports, None, logger);

        if !self.sentinels.is_empty() {
            sentinel::remove(&self.store, &self.sentinels)?;
        }
        if store.is_replicated() {
            self.directory.set_marker(self.wal.run)
        } else {
            self.directory.remove()
        }
    }

    fn extents_of(&self, segment: &Path) -> &[Extent] {
        let extents = self.extents.0.get(extent_key(&self.store, segment));
        extents.map_or(&[], Vec::as_slice)
    }

    /// Opens a view of a file as it will be after the replay.
    pub(crate) fn open(
        &self,
        store: &StoreDirectory,
        path: &Path,
    ) -> io::Result<LogFile<ReplayedFile<'_>>> {
        let file = ReplayedFile {
            file: File::open(path)?,
            extents: self.extents_of(path),
        };
        LogFile::detect(store, path, file)
    }

    /// Updates `files` to the lengths that they will have after the replay.
    pub(crate) fn update_lengths(
        &self,
        store: &StoreDirectory,
        stream: &Path,
        files: &mut [(FileNumber, u64)],
    ) {
        for (file, length) in files {
            let path = stream.join(file.name());
            // A file that cannot be opened is reported by its first read.
            if !self.extents_of(&path).is_empty()
                && let Ok(replayed) = self.open(store, &path).and_then(|file| file.length())
            {
                *length = replayed;
            }
        }
    }
}

/// A file with the replay's extents overlaid.
#[derive(Debug)]
pub(crate) struct ReplayedFile<'a> {
    file: File,
    extents: &'a [Extent],
}

impl RawFile for ReplayedFile<'_> {
    fn length(&self) -> io::Result<u64> {
        let ends = self.extents.iter().map(Extent::end);
        Ok(ends.fold(self.file.length()?, u64::max))
    }

    fn read_range(&self, offset: u32, bytes: u32) -> io::Result<Vec<u8>> {
        let mut content = self.file.read_range(offset, bytes)?;
        let offset = offset as usize;
        let bytes = bytes as usize;

        for extent in self.extents {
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

fn log_problems(problems: &[String], aside_path: Option<&Path>, logger: &Logger) {
    let aside =
        aside_path.map_or_default(|path| format!(". It is set aside as {}", path.display()));
    for problem in problems {
        let text = format!("Store: {problem}{aside}");
        logger.log(Record::new(Level::Error, text));
    }
}
