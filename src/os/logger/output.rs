//! The destination of log lines.
//!
//! *Control path.* The log thread writes to it. The main thread opens it, at startup and on a
//! reload.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "files are what this is about"
)]

use super::error::LogStartError;
use super::log_file::LogFile;
use super::syslog::Syslog;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::{env, fs};
use trunkline_configuration::config::Options;

/// Target size of one batched write.
pub(super) const BLOCK_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(super) enum Output {
    Stderr,
    File(LogFile),
    Syslog(Box<Syslog>),
}

impl Output {
    /// Opens the output that the options specify. As in nats-server, the order of precedence is: a
    /// file, a remote syslog server, the local syslog, standard error.
    pub(super) fn open(options: &Options) -> Result<Output, LogStartError> {
        let server = options.remote_syslog.as_ref();
        Ok(match &options.log_file {
            Some(path) => Output::File(LogFile::open(
                path,
                options.log_size_limit,
                options.log_files_max,
            )?),
            None if server.is_some() || options.syslog => {
                Output::Syslog(Box::new(Syslog::connect(server)?))
            }
            None => Output::Stderr,
        })
    }

    /// Writes whole lines, and returns the number of bytes written. Not for syslog, which takes one
    /// line at a time.
    pub(super) fn write(&mut self, lines: &[u8]) -> usize {
        match self {
            Output::Stderr => match io::stderr().lock().write_all(lines) {
                Ok(()) => lines.len(),
                Err(_) => 0,
            },
            Output::File(log) => log.write(lines),
            Output::Syslog(_) => unreachable!("syslog gets no blocks"),
        }
    }

    /// How many bytes to batch into one write. Capped at the space left before the file rotates.
    pub(super) fn block_bytes_max(&self) -> usize {
        match self {
            Output::File(log) => log.remaining_bytes().min(BLOCK_BYTES_MAX),
            Output::Stderr | Output::Syslog(_) => BLOCK_BYTES_MAX,
        }
    }
}

/// Whether standard error is connected to systemd's journal. `JOURNAL_STREAM` may have been
/// inherited from a parent with a different standard error, so its device and inode are compared
/// with the actual file's.
pub(super) fn stderr_is_journal() -> bool {
    let Ok(stream) = env::var("JOURNAL_STREAM") else {
        return false;
    };
    fs::metadata("/proc/self/fd/2")
        .is_ok_and(|stderr| stream == format!("{}:{}", stderr.dev(), stderr.ino()))
}
