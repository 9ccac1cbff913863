//! The file `NAME.id` next to an encrypted segment, which holds a spare copy of the segment's
//! encryption header. *On threads that may block.*
//!
//! A file's key is derived from its header. The file starts with two copies of the header, but one
//! bad sector would destroy both.
//!
//! Invariant: nothing depends on a spare while the segment's own header is intact. A spare is
//! therefore not fsynced, and failing to write it is not an error. Every start rewrites missing or
//! stale spares.

use super::encrypted::Header;
use super::{HEADER_BYTES, RawFile};
use crate::directory::StoreDirectory;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use trunkline_log::FileNumber;

const SUFFIX: &str = ".id";
/// Read size when checking whether a file contains only zeros.
const SLICE_BYTES: u32 = 64 << 10;

/// Whether an entry of a stream's directory is a spare.
pub(crate) fn is_spare_file(name: &str) -> bool {
    name.strip_suffix(SUFFIX).is_some_and(is_segment)
}

/// Whether `name` is a segment, including one that was renamed because it is damaged.
fn is_segment(name: &str) -> bool {
    let name = name.split_once(".damaged-").map_or(name, |(name, _)| name);
    FileNumber::parse(name).is_some_and(FileNumber::is_segment)
}

/// The path of a file's spare. `None` unless the file is a segment.
fn path_of(file: &Path) -> Option<PathBuf> {
    let name = file.file_name()?.to_str().filter(|name| is_segment(name))?;
    Some(file.with_file_name(format!("{name}{SUFFIX}")))
}

fn read(file: &Path) -> io::Result<Option<Header>> {
    match path_of(file).map(File::open) {
        None => Ok(None),
        Some(Err(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        Some(spare) => Ok(Header::parse(&spare?.read_range(0, HEADER_BYTES)?)),
    }
}

/// Returns the spare header for a file that has lost its own.
pub(super) fn find(file: &Path, raw_file: &impl RawFile) -> io::Result<Option<Header>> {
    let Some(header) = read(file)? else {
        return Ok(None);
    };

    // A crash can leave a file that was never written full of zeros. Such a file has nothing to
    // decrypt, so the spare is returned only if some byte is nonzero.
    for offset in (HEADER_BYTES..u32::MAX).step_by(SLICE_BYTES as usize) {
        match raw_file.read_range(offset, SLICE_BYTES)? {
            slice if slice.is_empty() => break,
            slice if slice.iter().any(|byte| *byte != 0) => return Ok(Some(header)),
            _ => {}
        }
    }
    Ok(None)
}

/// Writes the spare for a new or rewritten segment.
pub(crate) fn refresh(store: &StoreDirectory, file: &Path) {
    if store.key().is_some()
        && path_of(file).is_some()
        && let Ok(start) = File::open(file).and_then(|opened| opened.read_range(0, HEADER_BYTES))
        && let Some(header) = Header::parse(&start)
    {
        save(file, header);
    }
}

/// Writes a segment's spare, unless it already matches `header`.
pub(super) fn save(file: &Path, header: Header) {
    if let Some(path) = path_of(file)
        && !read(file).is_ok_and(|spare| spare == Some(header))
    {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let spare = options.open(path);
        drop(spare.and_then(|spare| spare.write_all_at(&header.to_bytes(), 0)));
    }
}

/// Renames the spare along with its segment, or removes it if `to` is `None`.
pub(crate) fn move_with_segment(store: &StoreDirectory, file: &Path, to: Option<&Path>) {
    if store.key().is_some()
        && let Some(path) = path_of(file)
    {
        drop(match to.and_then(path_of) {
            Some(to) => fs::rename(path, to),
            None => fs::remove_file(path),
        });
    }
}
