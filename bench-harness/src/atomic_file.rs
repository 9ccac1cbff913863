//! Atomically written result files. They are opened before the measurement, so that a bad path
//! fails early.
//!
//! The content goes to a temporary file in the same directory, which is renamed when complete.
//! Special files, such as `/dev/stdout` or a pipe, are written directly at the end.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A result file that has not been renamed into place yet. Dropping it removes the temporary file.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    place: PathBuf,
    file: File,
    content: Content,
}

#[derive(Debug)]
enum Content {
    /// The path of the temporary file.
    Beside(PathBuf),
    /// Buffered content for a special file.
    Kept(Vec<u8>),
}

impl AtomicFile {
    /// Creates the temporary file for `path`, or opens the special file.
    ///
    /// # Errors
    /// The file or its directory is not writable.
    pub(crate) fn open(path: &Path) -> io::Result<AtomicFile> {
        let place = resolve_path(path);
        if let Ok(existing) = fs::metadata(&place) {
            // A rename could replace a read-only file, so check that the file is writable.
            let file = OpenOptions::new().append(true).open(&place)?;
            if !existing.is_file() {
                return Ok(AtomicFile {
                    place,
                    file,
                    content: Content::Kept(Vec::new()),
                });
            }
        }
        let beside = beside(&place)?;
        Ok(AtomicFile {
            file: File::create(&beside)?,
            place,
            content: Content::Beside(beside),
        })
    }

    /// The final path, with symbolic links resolved.
    pub(crate) fn place(&self) -> &Path {
        &self.place
    }

    /// Writes the content and syncs it to disk. Call it once.
    ///
    /// # Errors
    /// The disk is full, or another error of the file system.
    pub(crate) fn write(&mut self, content: &[u8]) -> io::Result<()> {
        match &mut self.content {
            Content::Beside(_) => {
                self.file.write_all(content)?;
                self.file.sync_all()
            }
            Content::Kept(kept) => {
                kept.extend_from_slice(content);
                Ok(())
            }
        }
    }

    /// Renames the temporary file into place, or writes the buffered content to the special file.
    ///
    /// # Errors
    /// The file cannot be renamed or written.
    pub(crate) fn publish(mut self) -> io::Result<()> {
        match &self.content {
            Content::Beside(beside) => fs::rename(beside, &self.place),
            Content::Kept(content) => self.file.write_all(content),
        }
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if let Content::Beside(beside) = &self.content {
            // After a successful rename, the temporary file no longer exists.
            let _ = fs::remove_file(beside);
        }
    }
}

/// Follows symbolic links, so that the target is replaced and not the link.
fn resolve_path(path: &Path) -> PathBuf {
    // If the file does not exist yet, only its directory can be canonicalized.
    let in_real_folder = || {
        let folder = match path.parent()? {
            here if here.as_os_str().is_empty() => Path::new("."),
            named => named,
        };
        Some(fs::canonicalize(folder).ok()?.join(path.file_name()?))
    };
    fs::canonicalize(path)
        .ok()
        .or_else(in_real_folder)
        .unwrap_or_else(|| path.to_owned())
}

/// Returns a temporary path in the same directory, because a rename cannot cross file systems.
fn beside(place: &Path) -> io::Result<PathBuf> {
    let name = place
        .file_name()
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let mut hidden = OsString::from(".");
    hidden.push(name);
    hidden.push(format!(".{}", std::process::id()));
    Ok(place.with_file_name(hidden))
}

#[cfg(test)]
mod tests {
    use tempfile::tempdir;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn publishing_leaves_only_the_complete_file() {
        let directory = tempdir().unwrap();
        let place = directory.path().join("result.json");
        fs::write(&place, "an older one").unwrap();
        let mut draft = AtomicFile::open(&place).unwrap();
        draft.write(b"{}").unwrap();
        assert_eq!(fs::read_to_string(&place).unwrap(), "an older one");
        draft.publish().unwrap();
        assert_eq!(fs::read_to_string(&place).unwrap(), "{}");
        assert_eq!(names(directory.path()), ["result.json"]);
    }

    #[test]
    fn a_link_stays_a_link() {
        let directory = tempdir().unwrap();
        let link = directory.path().join("link");
        let target = directory.path().join("file");
        fs::write(&target, "an older one").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        let mut draft = AtomicFile::open(&link).unwrap();
        draft.write(b"new").unwrap();
        draft.publish().unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_to_string(&target).unwrap(), "new");
    }

    #[test]
    fn a_draft_that_is_dropped_leaves_nothing() {
        let directory = tempdir().unwrap();
        let mut draft = AtomicFile::open(&directory.path().join("result.json")).unwrap();
        draft.write(b"half").unwrap();
        drop(draft);
        assert!(names(directory.path()).is_empty());
    }

    #[test]
    fn a_place_that_cannot_be_written_is_refused_at_once() {
        let directory = tempdir().unwrap();
        assert!(AtomicFile::open(&directory.path().join("missing/result.json")).is_err());
        assert!(AtomicFile::open(directory.path()).is_err());
    }
}
