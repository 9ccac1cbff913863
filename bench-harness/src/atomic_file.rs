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
    final_path: PathBuf,
    file: File,
    staging: Staging,
}

#[derive(Debug)]
enum Staging {
    /// The path of the temporary file.
    TempFile(PathBuf),
    /// Buffered content for a special file.
    Buffer(Vec<u8>),
}

impl AtomicFile {
    /// Creates the temporary file for `path`, or opens the special file.
    ///
    /// # Errors
    /// The file or its directory is not writable.
    pub(crate) fn open(path: &Path) -> io::Result<AtomicFile> {
        let final_path = resolve_path(path);
        if let Ok(existing) = fs::metadata(&final_path) {
            // A rename could replace a read-only file, so check that the file is writable.
            let file = OpenOptions::new().append(true).open(&final_path)?;
            if !existing.is_file() {
                return Ok(AtomicFile {
                    final_path,
                    file,
                    staging: Staging::Buffer(Vec::new()),
                });
            }
        }
        let temp_path = temp_path_for(&final_path)?;
        Ok(AtomicFile {
            file: File::create(&temp_path)?,
            final_path,
            staging: Staging::TempFile(temp_path),
        })
    }

    /// The final path, with symbolic links resolved.
    pub(crate) fn final_path(&self) -> &Path {
        &self.final_path
    }

    /// Removes an older file at the final path, unless it is a special file.
    ///
    /// # Errors
    /// The file exists, and cannot be removed.
    pub(crate) fn remove_older(&self) -> io::Result<()> {
        if matches!(self.staging, Staging::TempFile(_)) && self.final_path.exists() {
            fs::remove_file(&self.final_path)?;
        }
        Ok(())
    }

    /// Writes the content and syncs it to disk. Call it once.
    ///
    /// # Errors
    /// The disk is full, or another error of the file system.
    pub(crate) fn write(&mut self, content: &[u8]) -> io::Result<()> {
        match &mut self.staging {
            Staging::TempFile(_) => {
                self.file.write_all(content)?;
                self.file.sync_all()
            }
            Staging::Buffer(buffer) => {
                buffer.extend_from_slice(content);
                Ok(())
            }
        }
    }

    /// Renames the temporary file into place, or writes the buffered content to the special file.
    ///
    /// # Errors
    /// The file cannot be renamed or written.
    pub(crate) fn commit(mut self) -> io::Result<()> {
        match &self.staging {
            Staging::TempFile(temp_path) => fs::rename(temp_path, &self.final_path),
            Staging::Buffer(content) => self.file.write_all(content),
        }
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if let Staging::TempFile(temp_path) = &self.staging {
            // After a successful rename, the temporary file no longer exists.
            let _ = fs::remove_file(temp_path);
        }
    }
}

/// Follows symbolic links, so that the target is replaced and not the link.
fn resolve_path(path: &Path) -> PathBuf {
    // If the file does not exist yet, only its directory can be canonicalized.
    let in_canonical_dir = || {
        // The path may be a link whose target was removed.
        let target = fs::read_link(path).map(|target| path.with_file_name(target));
        let path = match &target {
            Ok(target) if !path.exists() => target.as_path(),
            _ => path,
        };

        let dir = match path.parent()? {
            parent if parent.as_os_str().is_empty() => Path::new("."),
            parent => parent,
        };
        Some(fs::canonicalize(dir).ok()?.join(path.file_name()?))
    };
    fs::canonicalize(path)
        .ok()
        .or_else(in_canonical_dir)
        .unwrap_or_else(|| path.to_owned())
}

/// Returns a temporary path in the same directory, because a rename cannot cross file systems.
fn temp_path_for(final_path: &Path) -> io::Result<PathBuf> {
    let name = final_path
        .file_name()
        .ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
    let mut temp_name = OsString::from(".");
    temp_name.push(name);
    temp_name.push(format!(".{}", std::process::id()));
    Ok(final_path.with_file_name(temp_name))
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
        let final_path = directory.path().join("result.json");
        fs::write(&final_path, "an older one").unwrap();
        let mut draft = AtomicFile::open(&final_path).unwrap();
        draft.write(b"{}").unwrap();
        assert_eq!(fs::read_to_string(&final_path).unwrap(), "an older one");
        draft.commit().unwrap();
        assert_eq!(fs::read_to_string(&final_path).unwrap(), "{}");
        assert_eq!(names(directory.path()), ["result.json"]);
    }

    #[test]
    fn a_link_stays_a_link() {
        let directory = tempdir().unwrap();
        let link = directory.path().join("link");
        let target = directory.path().join("file");
        fs::write(&target, "an older one").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        AtomicFile::open(&link).unwrap().remove_older().unwrap();
        assert!(!target.exists());

        let mut draft = AtomicFile::open(&link).unwrap();
        draft.write(b"new").unwrap();
        draft.commit().unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_to_string(&target).unwrap(), "new");
    }

    #[test]
    fn a_builder_that_is_dropped_leaves_nothing() {
        let directory = tempdir().unwrap();
        let mut draft = AtomicFile::open(&directory.path().join("result.json")).unwrap();
        draft.write(b"half").unwrap();
        drop(draft);
        assert!(names(directory.path()).is_empty());
    }

    #[test]
    fn a_place_that_cannot_be_written_is_rejected_at_once() {
        let directory = tempdir().unwrap();
        assert!(AtomicFile::open(&directory.path().join("missing/result.json")).is_err());
        assert!(AtomicFile::open(directory.path()).is_err());
    }
}
