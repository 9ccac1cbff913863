//! Takes the directory of a stream out of the store: for good, or for an operator to look at. *On
//! threads that may wait.*
//!
//! One step makes a stream deleted, so that a crash leaves all of it or nothing that a start takes
//! for a stream. That step is a new name for the directory. Where a directory cannot be renamed, as
//! in a lower layer of overlayfs, it is a file in the directory, which goes last.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The end of the name of a stream's directory that is being removed.
pub(super) const DELETED: &str = ".deleted";

/// The file that says the same of the directory that it is in.
pub(super) const DELETED_FILE: &str = "deleted";

/// The end of the name of a stream's directory that has given way to another one.
pub(super) const SET_ASIDE: &str = ".set-aside";

/// Removes a stream. It succeeds when no crash can bring the stream back.
pub(super) fn remove(stream: &Path) -> io::Result<()> {
    let renamed = with_ending(stream, DELETED);
    let remains = match fs::rename(stream, &renamed) {
        Ok(()) => &*renamed,
        Err(error) => match error.kind() {
            // An earlier attempt may have failed after the rename, so the rest is still to do.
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
    // The next start removes what is left.
    let _ = remove_remains(remains);
    Ok(())
}

/// Removes the directory of a deleted stream.
pub(super) fn remove_remains(directory: &Path) -> io::Result<()> {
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

/// Gives the directory of a stream a name that no start takes for a stream's, and returns it. It
/// replaces nothing.
pub(super) fn set_aside(stream: &Path) -> io::Result<PathBuf> {
    let free = name_aside(stream)?;
    fs::rename(stream, &free)?;
    Ok(free)
}

/// A free name for a file or directory that is set aside.
pub(super) fn name_aside(stream: &Path) -> io::Result<PathBuf> {
    let mut free = with_ending(stream, SET_ASIDE);
    let mut count = 1;
    while free.try_exists()? {
        count += 1;
        free = with_ending(stream, &format!("{SET_ASIDE}-{count}"));
    }
    Ok(free)
}

/// Removes a file, unless it is gone already.
pub(super) fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

pub(super) fn with_ending(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}
