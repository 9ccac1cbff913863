//! The bytes that each segment may lack, and how they get there. *At the start.*

use super::journal_format::{Anchor, Entry};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread;
use trunkline_os::progress;

/// The bytes before an extent that tell its file from any other: the end of a commit record, with
/// its checksum.
pub(super) const ANCHOR_BYTES: u32 = 40;

/// Threads that flush segments at once, and the files that are worth a thread.
const THREADS: usize = 4;
const FILES_A_THREAD_MIN: usize = 32;

/// By the path of the segment in the store, oldest first.
#[derive(Debug, Default)]
pub(super) struct Extents(pub(super) BTreeMap<Vec<u8>, Vec<Extent>>);

/// Entries that follow one another in their segment.
#[derive(Debug)]
pub(super) struct Extent {
    pub(super) offset: u32,
    /// Only those of a journal have one.
    pub(super) anchor: Option<Anchor>,
    pub(super) data: Vec<u8>,
}

impl Extent {
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + self.data.len() as u64
    }
}

impl Extents {
    pub(super) fn add(&mut self, entry: Entry<'_>) {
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

    /// Writes all extents to their segments, and flushes these. An error comes with its file.
    pub(super) fn make_durable(&self, store: &Path) -> Result<(), (PathBuf, io::Error)> {
        let files: Vec<_> = self.0.iter().collect();
        let apply_all = |files: &[(&Vec<u8>, &Vec<Extent>)]| {
            files.iter().try_for_each(|(path, extents)| {
                let path = path_in(store, path);
                apply(&path, extents).map_err(|error| (path, error))
            })
        };
        let mut shares = files.chunks(files.len().div_ceil(THREADS).max(FILES_A_THREAD_MIN));
        let own = shares.next().unwrap_or_default();
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for share in shares {
                match thread::Builder::new().spawn_scoped(scope, move || apply_all(share)) {
                    Ok(thread) => threads.push(thread),
                    Err(_) => apply_all(share)?,
                }
            }
            apply_all(own)?;
            let mut threads = threads.into_iter();
            threads.try_for_each(|thread| thread.join().expect("a panic ends the process"))
        })
    }
}

/// The file that has this name among the extents.
pub(super) fn path_in(store: &Path, name: &[u8]) -> PathBuf {
    store.join(OsStr::from_bytes(name))
}

/// The bytes are written even if the file seems to have them: after a failed writeback, Linux takes
/// its pages for written, and may have told the error to another descriptor.
fn apply(path: &Path, extents: &[Extent]) -> io::Result<()> {
    let file = match OpenOptions::new().write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return sync_removal(path),
        file => file?,
    };
    for extent in extents {
        file.write_all_at(&extent.data, extent.offset.into())?;
    }
    file.sync_data().inspect(|()| progress::advance())
}

/// A power cut must not bring a removed file back without its extents.
pub(super) fn sync_removal(path: &Path) -> io::Result<()> {
    for directory in path.ancestors().skip(1) {
        match File::open(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            directory => return directory?.sync_all(),
        }
    }
    Ok(())
}
