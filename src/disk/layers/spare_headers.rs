//! The file `NAME.id` beside an encrypted segment, with a copy of its header. *On threads that may
//! wait.*
//!
//! The key of a file follows from its header, and one bad sector takes both copies at its start.
//!
//! Invariant: nothing rests on a spare while the segment has its own header. So a spare is not
//! synced, a failure to write it is no error, and each start writes those that are missing or
//! stale.

use super::encrypted::Header;
use super::{HEADER_BYTES, Stored};
use crate::directory::StoreDirectory;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use trunkline_log::FileNumber;

const ENDING: &str = ".id";
/// What is read at once to see whether a file has nothing but zeros.
const SLICE_BYTES: u32 = 64 << 10;

/// Whether an entry of a stream's directory is a spare.
pub(crate) fn is_file(name: &str) -> bool {
    name.strip_suffix(ENDING).is_some_and(is_segment)
}

/// Also one that is set aside.
fn is_segment(name: &str) -> bool {
    let name = name.split_once(".damaged-").map_or(name, |(name, _)| name);
    FileNumber::parse(name).is_some_and(FileNumber::is_segment)
}

/// `None` unless the file is a segment.
fn path_of(file: &Path) -> Option<PathBuf> {
    let name = file.file_name()?.to_str().filter(|name| is_segment(name))?;
    Some(file.with_file_name(format!("{name}{ENDING}")))
}

fn read(file: &Path) -> io::Result<Option<Header>> {
    match path_of(file).map(File::open) {
        None => Ok(None),
        Some(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        Some(spare) => Ok(Header::read(&spare?.read_range(0, HEADER_BYTES)?)),
    }
}

/// The header of a file that has lost its own.
pub(super) fn find(file: &Path, stored: &impl Stored) -> io::Result<Option<Header>> {
    let Some(header) = read(file)? else {
        return Ok(None);
    };
    // Zeros are what a crash leaves of a file that was never written. No key makes more of them.
    for offset in (HEADER_BYTES..u32::MAX).step_by(SLICE_BYTES as usize) {
        match stored.read_range(offset, SLICE_BYTES)? {
            slice if slice.is_empty() => break,
            slice if slice.iter().any(|byte| *byte != 0) => return Ok(Some(header)),
            _ => {}
        }
    }
    Ok(None)
}

/// Gives a segment that is new, or has replaced another one, its spare.
pub(crate) fn renew(store: &StoreDirectory, file: &Path) {
    if store.key().is_some()
        && path_of(file).is_some()
        && let Ok(start) = File::open(file).and_then(|it| it.read_range(0, HEADER_BYTES))
        && let Some(header) = Header::read(&start)
    {
        save(file, header);
    }
}

/// Writes the spare of a segment with this header, unless it has it.
pub(super) fn save(file: &Path, header: Header) {
    let is_there = || read(file).is_ok_and(|spare| spare == Some(header));
    if let Some(path) = path_of(file).filter(|_| !is_there()) {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let spare = options.open(path);
        drop(spare.and_then(|spare| spare.write_all_at(&header.to_bytes(), 0)));
    }
}

/// A segment goes, or gets the name `to`.
pub(crate) fn follow(store: &StoreDirectory, file: &Path, to: Option<&Path>) {
    if let Some(path) = store.key().and_then(|_| path_of(file)) {
        drop(match to.and_then(path_of) {
            Some(to) => fs::rename(path, to),
            None => fs::remove_file(path),
        });
    }
}
