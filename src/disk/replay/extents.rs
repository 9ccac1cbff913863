//! Collects the extents (byte ranges) that a crash may have kept from reaching their segments, and
//! writes them back. *At startup.*

use super::journal_format::{Anchor, JournalEntry};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread;
use trunkline_os::progress;

/// Length of an extent's anchor: the bytes just before the extent, which identify the file that it
/// belongs to. They are the end of a commit record, including its checksum.
pub(super) const ANCHOR_BYTES: u32 = 40;

/// Maximum number of threads that fsync segments in parallel. Each gets at least
/// `FILES_PER_THREAD_MIN` files.
const THREADS: usize = 4;
const FILES_PER_THREAD_MIN: usize = 32;

/// Extents, oldest first, keyed by the segment's path relative to the store.
#[derive(Debug, Default)]
pub(super) struct Extents(pub(super) BTreeMap<Vec<u8>, Vec<Extent>>);

/// A contiguous range of bytes in a segment.
#[derive(Debug)]
pub(super) struct Extent {
    pub(super) offset: u32,
    /// Identifies the file that the extent belongs to. Set only for extents from the journal of
    /// earlier formats.
    pub(super) anchor: Option<Anchor>,
    pub(super) data: Vec<u8>,
}

impl Extent {
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + self.data.len() as u64
    }
}

impl Extents {
    pub(super) fn add(&mut self, entry: JournalEntry<'_>) {
        let extents = match self.0.get_mut(entry.path) {
            Some(extents) => extents,
            None => self.0.entry(entry.path.to_vec()).or_default(),
        };
        match extents.last_mut() {
            Some(last) if last.end() == u64::from(entry.offset) => last.data.extend(entry.data),
            _ => extents.push(Extent {
                offset: entry.offset,
                anchor: entry.anchor,
                data: entry.data.to_vec(),
            }),
        }
    }

    /// Writes all extents to their segments, and fsyncs them. An error includes the file's path.
    pub(super) fn make_durable(&self, store: &Path) -> Result<(), (PathBuf, io::Error)> {
        let files: Vec<_> = self.0.iter().collect();
        let write_files = |files: &[(&Vec<u8>, &Vec<Extent>)]| {
            files.iter().try_for_each(|(path, extents)| {
                let path = resolve_path(store, path);
                write_extents(&path, extents).map_err(|error| (path, error))
            })
        };

        let mut batches = files.chunks(files.len().div_ceil(THREADS).max(FILES_PER_THREAD_MIN));
        let local_batch = batches.next().unwrap_or_default();
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for batch in batches {
                match thread::Builder::new().spawn_scoped(scope, move || write_files(batch)) {
                    Ok(thread) => threads.push(thread),
                    Err(_) => write_files(batch)?,
                }
            }

            write_files(local_batch)?;
            let mut threads = threads.into_iter();
            threads.try_for_each(|thread| thread.join().expect("a panic ends the process"))
        })
    }
}

/// Resolves a key of `Extents` to a path.
pub(super) fn resolve_path(store: &Path, key: &[u8]) -> PathBuf {
    store.join(OsStr::from_bytes(key))
}

/// Writes the extents and fsyncs the file, even if it appears to contain them already. After a
/// failed writeback, Linux marks the pages clean, and may have reported the error to another
/// descriptor.
fn write_extents(path: &Path, extents: &[Extent]) -> io::Result<()> {
    let file = match OpenOptions::new().write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return sync_removal(path),
        file => file?,
    };
    for extent in extents {
        file.write_all_at(&extent.data, extent.offset.into())?;
    }
    file.sync_data().inspect(|()| progress::advance())
}

/// Makes a file's removal durable, so that a power cut cannot bring it back without its extents.
pub(super) fn sync_removal(path: &Path) -> io::Result<()> {
    for directory in path.ancestors().skip(1) {
        match File::open(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            directory => return directory?.sync_all(),
        }
    }
    Ok(())
}
