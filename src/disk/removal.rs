//! Takes a stream's directory out of the store, either permanently or for an operator to inspect.
//! *On threads that may block.*
//!
//! A single atomic step marks a stream as deleted, so a crash leaves either the whole stream or
//! nothing that startup would recover. Normally that step is a rename of the directory. Where
//! renaming is impossible, as in a lower layer of overlayfs, a marker file is created in the
//! directory instead. The marker is removed after all other files.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The suffix of a stream directory that is being removed.
pub(super) const DELETED_SUFFIX: &str = ".deleted";

/// The file that marks a stream directory as being removed, if the directory cannot be renamed.
pub(super) const DELETED_FILE: &str = "deleted";

/// The suffix of a stream directory that another one has superseded.
pub(super) const SET_ASIDE_SUFFIX: &str = ".set-aside";

/// Removes a stream. Succeeds once no crash can bring it back.
pub(super) fn remove(stream: &Path) -> io::Result<()> {
    let renamed = with_suffix(stream, DELETED_SUFFIX);
    let leftover_dir = match fs::rename(stream, &renamed) {
        Ok(()) => &*renamed,
        Err(error) => match error.kind() {
            // An earlier attempt may have failed after the rename, so finish the remaining steps.
            ErrorKind::NotFound => &*renamed,
            ErrorKind::CrossesDevices | ErrorKind::DirectoryNotEmpty | ErrorKind::ResourceBusy => {
                File::create(stream.join(DELETED_FILE))?.sync_all()?;
                File::open(stream)?.sync_all()?;
                stream
            }
            _ => return Err(error),
        },
    };

    match stream.parent().map(File::open) {
        Some(Err(error)) if error.kind() == ErrorKind::NotFound => {}
        Some(parent) => parent?.sync_all()?,
        None => {}
    }
    // Errors are ignored, because the next start removes any leftovers.
    let _ = remove_leftovers(leftover_dir);
    Ok(())
}

/// Removes the directory of a deleted stream. If it has a marker file, the removal of all other
/// entries is made durable first.
pub(super) fn remove_leftovers(directory: &Path) -> io::Result<()> {
    if directory.join(DELETED_FILE).try_exists()? {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else if entry.file_name() != DELETED_FILE {
                fs::remove_file(entry.path())?;
            }
        }
        File::open(directory)?.sync_all()?;
    }
    fs::remove_dir_all(directory)
}

/// Renames a stream's directory so that startup ignores it, and returns the new path. Never
/// overwrites anything.
pub(super) fn set_aside(stream: &Path) -> io::Result<PathBuf> {
    let new_path = unused_aside_path(stream)?;
    fs::rename(stream, &new_path)?;
    Ok(new_path)
}

/// Finds an unused name for a file or directory that is set aside.
pub(super) fn unused_aside_path(stream: &Path) -> io::Result<PathBuf> {
    let mut candidate = with_suffix(stream, SET_ASIDE_SUFFIX);
    let mut count = 1;
    while candidate.try_exists()? {
        count += 1;
        candidate = with_suffix(stream, &format!("{SET_ASIDE_SUFFIX}-{count}"));
    }
    Ok(candidate)
}

/// Removes a file, succeeding if it does not exist.
pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
