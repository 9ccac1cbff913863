//! The directory `%wal`. *At startup, and on threads that may block.*
//!
//! Besides the WAL files, it contains the *marker*, an empty file named `run-RUN-IDENTITY`. A run
//! is one lifetime of the server process. All commit batches of runs before `RUN` are in the
//! segments. `IDENTITY` is the marker's own file identity, which distinguishes a store from its
//! copies. The marker is updated by a rename, which needs no free space.

use super::sentinel;
use crate::removal::{self, DELETED_SUFFIX};
use crate::work::{self, file_identity};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_os::progress;
use trunkline_wal::{BLOCK, DIRECTORY, FileName};

/// The suffix of a file that is still being created.
pub(super) const TEMP_SUFFIX: &str = "unfinished";

const READ_BYTES: u32 = 1 << 20;
/// Number of failed reads after which a block counts as lost.
const READ_ATTEMPTS: usize = 8;

/// A snapshot of the directory's contents.
#[derive(Debug, Default)]
pub(crate) struct WalDirectory {
    pub(crate) path: PathBuf,
    pub(crate) files: Vec<FileName>,
    marker: Option<Marker>,
    exists: bool,
    /// Whether the marker or a WAL file is a copy of the one that the server created.
    has_copies: bool,
    temp_files: Vec<PathBuf>,
}

/// The parts of the marker's name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Marker {
    run: u64,
    identity: u32,
}

fn marker_name(marker: Marker) -> String {
    format!("run-{}-{:08x}", marker.run, marker.identity)
}

fn parse_marker(name: &str) -> Option<Marker> {
    let (run, identity) = name.strip_prefix("run-")?.split_once('-')?;
    let marker = Marker {
        run: run.parse().ok()?,
        identity: u32::from_str_radix(identity, 16).ok()?,
    };
    (marker_name(marker) == name).then_some(marker)
}

pub(crate) fn path_of(store: &Path, file: FileName) -> PathBuf {
    store.join(DIRECTORY).join(file.to_string())
}

/// Executes a `WalJob::TruncateEarlyLog`, by cutting off the file's last block.
pub(crate) fn truncate_early_log(store: &Path, early_log: FileName) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .open(path_of(store, early_log))?;
    file.set_len(early_log.bytes() - BLOCK as u64)
}

/// Whether an entry of the store is the WAL directory, its remains after a removal, or a WAL's
/// sentinel file.
pub(crate) fn is_wal_entry(name: &str) -> bool {
    name.strip_suffix(DELETED_SUFFIX).unwrap_or(name) == DIRECTORY
        || sentinel::parse(name).is_some()
}

/// Detects copies made by `tar` and `rsync`, which preserve the original's mtime.
fn is_mtime_before_birth(metadata: &fs::Metadata) -> bool {
    let times = metadata.modified().ok().zip(metadata.created().ok());
    times.is_some_and(|(modified, birth)| modified < birth)
}

impl WalDirectory {
    pub(crate) fn list(store: &Path) -> io::Result<WalDirectory> {
        let mut directory = WalDirectory {
            path: store.join(DIRECTORY),
            ..WalDirectory::default()
        };
        let entries = match fs::read_dir(&directory.path) {
            Err(error) if error.kind() == ErrorKind::NotFound && !directory.path.is_symlink() => {
                return Ok(directory);
            }
            entries => entries?,
        };

        directory.exists = true;
        for entry in entries {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            directory.files.extend(FileName::parse(&name));
            let marker = parse_marker(&name);
            directory.marker = directory.marker.max(marker);
            if let Ok(metadata) = fs::metadata(&path) {
                directory.has_copies |= is_mtime_before_birth(&metadata)
                    || marker.is_some_and(|marker| marker.identity != file_identity(&metadata));
            }
            if name.ends_with(TEMP_SUFFIX) {
                directory.temp_files.push(path);
            }
        }
        directory.files.sort_cold();
        Ok(directory)
    }

    /// Creates the directory and its marker, unless they exist.
    pub(super) fn create(store: &Path) -> io::Result<()> {
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(store.join(DIRECTORY))?;
        let mut directory = WalDirectory::list(store)?;
        directory.set_marker(directory.run())?;
        File::open(store)?.sync_all()
    }

    /// The run in the marker, or 0.
    pub(crate) fn run(&self) -> u64 {
        self.marker.map_or(0, |marker| marker.run)
    }

    /// Whether this is the store that wrote the files, rather than a copy.
    pub(crate) fn is_original(&self) -> bool {
        self.marker.is_some() && !self.has_copies
    }

    /// Durably sets the marker to `run`.
    pub(crate) fn set_marker(&mut self, run: u64) -> io::Result<()> {
        if !self.exists {
            return Ok(());
        }

        let old_path = self.path.join(marker_name(self.marker.unwrap_or_default()));
        let mut options = OpenOptions::new();
        // Truncating updates the mtime of a copied marker.
        options.write(true).create(true).truncate(true).mode(0o600);
        let identity = file_identity(&options.open(&old_path)?.metadata()?);

        let marker = Marker { run, identity };
        fs::rename(old_path, self.path.join(marker_name(marker)))?;
        self.marker = Some(marker);
        self.sync()
    }

    /// Reads a file, substituting zeros for unreadable blocks.
    pub(crate) fn read(&self, name: FileName) -> io::Result<Vec<u8>> {
        let file = File::open(self.path.join(name.to_string()))?;
        let length = file.metadata()?.len().min(name.bytes());
        let length = u32::try_from(length).map_err(io::Error::other)?;
        let block_bytes = u32::try_from(BLOCK).expect("the block size fits in a u32");

        let mut content = Vec::with_capacity(length as usize);
        for start in (0..length).step_by(READ_BYTES as usize) {
            let bytes = READ_BYTES.min(length - start);
            if let Ok(slice) = work::read(&file, start, bytes) {
                content.extend_from_slice(&slice);
                continue;
            }

            // The large read failed, so read block by block to lose as little as possible.
            for offset in (start..start + bytes).step_by(BLOCK) {
                let read = || work::read(&file, offset, block_bytes);
                // Retry until a read succeeds, up to `READ_ATTEMPTS` in total.
                match (1..READ_ATTEMPTS).fold(read(), |last, _| last.or_else(|_| read())) {
                    Ok(slice) => content.extend_from_slice(&slice),
                    Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                        content.resize(content.len() + BLOCK, 0);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        progress::advance();
        Ok(content)
    }

    /// Fsyncs a file. Returns whether everything readable from it is durable.
    pub(crate) fn sync_file(&self, name: FileName) -> bool {
        let file = File::open(self.path.join(name.to_string()));
        // A file that cannot be opened is reported by its read.
        let error = file.ok().and_then(|file| file.sync_data().err());
        // A file system that is read-only or does not support fsync does not count as a failure.
        let unsupported = [ErrorKind::ReadOnlyFilesystem, ErrorKind::InvalidInput];
        error.is_none_or(|error| unsupported.contains(&error.kind()))
    }

    /// Frees the space of the `unneeded` files in two steps: renames each one to its vacated name,
    /// and then truncates it to zero.
    pub(crate) fn vacate(&self, unneeded: &[FileName]) -> io::Result<()> {
        let path = |name: FileName| self.path.join(name.to_string());
        for name in unneeded {
            fs::rename(path(*name), path(name.vacated()))?;
        }
        self.sync()?;

        // An earlier start may have been interrupted between the two steps.
        let already_vacated = self.files.iter().filter(|name| name.bytes() == 0);
        unneeded.iter().chain(already_vacated).try_for_each(|name| {
            let file = OpenOptions::new().write(true).open(path(name.vacated()));
            file?.set_len(0)
        })
    }

    /// Removes what a crash left of files that were being created or removed.
    pub(crate) fn clear_leftovers(&self) {
        for path in &self.temp_files {
            let _ = fs::remove_file(path);
        }
        let _ = removal::remove_leftovers(&removal::with_suffix(&self.path, DELETED_SUFFIX));
    }

    /// Preserves the files in another directory for the operator, and returns its path.
    pub(crate) fn preserve_aside(&self) -> io::Result<PathBuf> {
        let aside_path = removal::unused_aside_path(&self.path)?;
        DirBuilder::new().mode(0o700).create(&aside_path)?;
        for name in self.files.iter().map(FileName::to_string) {
            let from = self.path.join(&name);
            let to = aside_path.join(&name);
            // The directory may be on another volume.
            fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))?;
        }
        Ok(aside_path)
    }

    /// Removes all files atomically, because a subset would look like damage.
    pub(crate) fn remove(&mut self) -> io::Result<()> {
        if !self.exists {
            return Ok(());
        }

        let store = self
            .path
            .parent()
            .expect("the WAL directory has the store as its parent");
        if !self.path.is_symlink() && self.path.metadata()?.dev() == store.metadata()?.dev() {
            return removal::remove(&self.path);
        }

        // The directory is an operator's symlink or mount point, so it must stay. Advancing the
        // marker past all files serves as the atomic step instead.
        let next_runs = self.files.iter().map(|name| name.run.saturating_add(1));
        self.set_marker(next_runs.fold(self.run(), u64::max))?;
        for name in &self.files {
            removal::remove_file(&self.path.join(name.to_string()))?;
        }
        self.sync()
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        if self.exists {
            File::open(&self.path)?.sync_all()?;
        }
        Ok(())
    }
}
