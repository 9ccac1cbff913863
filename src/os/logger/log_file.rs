//! The log file. As in nats-server, it is rotated at a size limit, and the number of old files is
//! bounded.
//!
//! *Control path.* Used by the log thread, and once by the main thread at startup.
//!
//! Only files with names that a rotation would produce are ever removed.
//!
//! A rotated file is named `<name>.YYYY.MM.DD.hh.mm.ss.nnnnnnnnn`, in local time.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "files are what this is about"
)]

use super::error::LogStartError;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_base::go_text::{go_error, go_quote};
use trunkline_base::log::Level;

/// A log file that tracks its size, and rotates when it exceeds its limit.
#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    size_bytes: u64,
    /// 0 for no limit.
    size_limit: u64,
    /// The size limit, or a multiple of it after a rotation has failed.
    rotate_above: u64,
    /// Maximum number of files, including this one. 0 for no limit.
    files_max: u32,
    /// Why the last write was incomplete.
    failure: Option<io::Error>,
}

/// The outcome of a rotation.
#[derive(Debug)]
pub(super) enum Rotation {
    NotDue,
    /// The new name of the old file, in quotes.
    Done(String),
    Failed(io::Error),
}

impl LogFile {
    pub(super) fn open(
        path: &Path,
        size_limit: u64,
        files_max: u32,
    ) -> Result<LogFile, LogStartError> {
        // Without this flag, opening a pipe would wait for a reader.
        let opened = LogFile::open_with(path, size_limit, files_max, libc::O_NONBLOCK);
        opened
            .and_then(|opened| {
                // Switch to blocking mode: writes happen on the log thread, which may wait for a
                // reader.
                rustix::io::ioctl_fionbio(&opened.file, false)?;
                Ok(opened)
            })
            .map_err(|error| LogStartError::Open(path.to_owned(), error))
    }

    fn open_with(path: &Path, size_limit: u64, files_max: u32, flags: i32) -> io::Result<LogFile> {
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(LOG_FILE_MODE)
            .custom_flags(flags)
            .open(path)?;
        let size_bytes = file.metadata()?.len();
        Ok(LogFile {
            path: path.to_owned(),
            file,
            size_bytes,
            size_limit,
            rotate_above: size_limit,
            files_max,
            failure: None,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Why the last write was incomplete, if it was.
    pub(super) fn failure(&self) -> Option<&io::Error> {
        self.failure.as_ref()
    }

    /// Reopens the path, which may now refer to a different file.
    pub(super) fn reopened(&self) -> Result<LogFile, LogStartError> {
        LogFile::open(&self.path, self.size_limit, self.files_max)
    }

    /// Writes whole lines, and returns the number of bytes written. If the disk fills up, a partial
    /// line is truncated away, so that the next write starts at a line boundary.
    pub(super) fn write(&mut self, lines: &[u8]) -> usize {
        let mut written = 0;
        self.failure = None;
        while written < lines.len() {
            match self.file.write(&lines[written..]) {
                Ok(0) => {
                    self.failure = Some(io::ErrorKind::StorageFull.into());
                    break;
                }
                // The file holds only these bytes, so another program truncated it since the
                // previous write. It would now start in the middle of a line, so undo this write
                // and resume at the start of that line.
                Ok(count) if written > 0 && self.has_size(count) => {
                    self.truncate_by(count);
                    written = complete_lines_len(&lines[..written]);
                }
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.failure = Some(error);
                    break;
                }
            }
        }

        // After a failure, remove the incomplete last line.
        let complete_len = if written == lines.len() {
            written
        } else {
            complete_lines_len(&lines[..written])
        };
        if complete_len < written {
            self.truncate_by(written - complete_len);
        }
        self.size_bytes += complete_len as u64;
        complete_len
    }

    fn has_size(&self, bytes: usize) -> bool {
        (self.file.metadata())
            .is_ok_and(|metadata| metadata.is_file() && metadata.len() == bytes as u64)
    }

    /// Truncates `bytes` bytes from the end. Queries the file's size, because another program may
    /// have truncated it.
    fn truncate_by(&self, bytes: usize) {
        if let Ok(metadata) = self.file.metadata() {
            // A pipe cannot be truncated, so it keeps the partial line.
            let _ = self
                .file
                .set_len(metadata.len().saturating_sub(bytes as u64));
        }
    }

    /// Number of bytes left before the file reaches its limit.
    pub(super) fn remaining_bytes(&self) -> usize {
        if self.size_limit == 0 {
            return usize::MAX;
        }
        let remaining = self.rotate_above.saturating_sub(self.size_bytes);
        usize::try_from(remaining).unwrap_or(usize::MAX)
    }

    /// Whether the file is over its limit.
    pub(super) fn is_rotation_due(&self) -> bool {
        self.size_limit > 0 && self.size_bytes > self.rotate_above
    }

    /// Rotates the file if it is over its limit.
    pub(super) fn rotate_if_due(&mut self) -> Rotation {
        if !self.is_rotation_due() {
            return Rotation::NotDue;
        }
        match self.rotate() {
            Ok(backup) => Rotation::Done(backup),
            Err(error) => {
                self.rotate_above = self.rotate_above.saturating_mul(2);
                Rotation::Failed(error)
            }
        }
    }

    /// Renames the file following nats-server's scheme, and starts a new one. Returns the backup's
    /// name, in quotes.
    fn rotate(&mut self) -> io::Result<String> {
        let now = TimeZone::system().to_datetime(Timestamp::now());
        let mut backup = self.path.clone().into_os_string();
        let _ = write!(
            backup,
            ".{:04}.{:02}.{:02}.{:02}.{:02}.{:02}.{:09}",
            now.year(),
            now.month(),
            now.day(),
            now.hour(),
            now.minute(),
            now.second(),
            now.subsec_nanosecond()
        );

        std::fs::rename(&self.path, &backup)?;
        // The rename has just freed the path, so a symlink there was planted by another program. Do
        // not follow it.
        match LogFile::open_with(
            &self.path,
            self.size_limit,
            self.files_max,
            libc::O_NOFOLLOW,
        ) {
            Ok(opened) => *self = opened,
            Err(error) => {
                // Undo the rename, so that the open file keeps the log's path. If that fails too,
                // the next rotation tries again.
                let _ = std::fs::rename(&backup, &self.path);
                return Err(error);
            }
        }
        Ok(go_quote(&backup.to_string_lossy()))
    }

    /// Removes the oldest backups in excess of the limit, and returns lines for the log. If a file
    /// cannot be removed, the next rotation retries.
    pub(super) fn purge_backups(&self) -> Vec<(Level, String)> {
        let Some(backups_max) = self.files_max.checked_sub(1) else {
            return Vec::new();
        };

        let dir = match self.path.parent() {
            Some(dir) if !dir.as_os_str().is_empty() => dir,
            _ => Path::new("."),
        };
        let backups = match self.backups(dir) {
            Ok(backups) => backups,
            Err(error) => {
                let dir = go_quote(&dir.to_string_lossy());
                let reason = go_error(&error);
                let text = format!(
                    "Unable to read directory {dir} for log purge ({reason}), will attempt next rotation"
                );
                return vec![(Level::Error, text)];
            }
        };

        let surplus = backups.len().saturating_sub(backups_max as usize);
        let mut lines = Vec::new();
        for name in &backups[..surplus] {
            let quoted = go_quote(name);
            if let Err(error) = std::fs::remove_file(dir.join(name)) {
                let reason = go_error(&error);
                let text = format!(
                    "Unable to remove backup log file {quoted} ({reason}), will attempt next rotation"
                );
                lines.push((Level::Error, text));
                break;
            }
            lines.push((Level::Info, format!("Purged log file {quoted}")));
        }
        lines
    }

    /// The names of the backup files, oldest first.
    fn backups(&self, dir: &Path) -> io::Result<Vec<String>> {
        let prefix = self.path.file_name().unwrap_or_default();
        let prefix = format!("{}.", prefix.to_string_lossy());

        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            let is_backup = name
                .strip_prefix(&prefix)
                .is_some_and(is_rotation_timestamp);
            if is_backup && !entry.file_type()?.is_dir() {
                names.push(name);
            }
        }

        names.sort_cold();
        Ok(names)
    }
}

/// Whether `text` is a rotation timestamp: `2006.01.02.15.04.05`, optionally with a fraction.
fn is_rotation_timestamp(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    let is_number =
        |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !(6..=7).contains(&parts.len()) || !parts.iter().all(is_number) {
        return false;
    }

    let number = |index: usize, digits: usize| {
        let part = parts[index];
        (part.len() == digits).then(|| part.parse::<i16>().ok())?
    };
    let two_digits = |index: usize| number(index, 2).and_then(|value| i8::try_from(value).ok());
    let (Some(year), Some(month), Some(day)) = (number(0, 4), two_digits(1), two_digits(2)) else {
        return false;
    };
    let (Some(hour), Some(minute), Some(second)) = (two_digits(3), two_digits(4), two_digits(5))
    else {
        return false;
    };
    DateTime::new(year, month, day, hour, minute, second, 0).is_ok()
}

/// The mode of nats-server's log files.
const LOG_FILE_MODE: u32 = 0o640;

/// The length of `text` up to and including its last newline.
fn complete_lines_len(text: &[u8]) -> usize {
    memchr::memrchr(b'\n', text).map_or(0, |end| end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_distinguished_from_other_endings() {
        for text in [
            "2026.01.02.15.04.05.123456789",
            "2026.01.02.15.04.05",
            "0001.12.31.23.59.59.0",
        ] {
            assert!(is_rotation_timestamp(text), "{text}");
        }
        for text in [
            "",
            "1",
            "gz",
            "2026.01.02.15.04",
            "2026.01.02.15.04.05.",
            "2026.01.02.15.04.05.1.2",
            "2026.01.02.15.04.05.123.gz",
            "2026.13.02.15.04.05.1",
            "2026.02.30.15.04.05.1",
            "2026.1.02.15.04.05.1",
            "2026.01.02.15.04.60.1",
            "2026.01.02.15.04.+5.1",
            "99999.01.02.15.04.05.1",
        ] {
            assert!(!is_rotation_timestamp(text), "{text}");
        }
    }
}
