//! The place that log lines go to.
//!
//! *Control path.* The log's thread writes to it. The main thread opens it, at the start and on a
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

/// Bytes of one write.
pub(super) const BLOCK_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(super) enum Output {
    Stderr,
    File(LogFile),
    Syslog(Box<Syslog>),
}

impl Output {
    /// Opens the output that the options ask for. As in nats-server, they are tried in this order:
    /// a file, a remote syslog server, the syslog of the system, standard error.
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

    /// Writes whole lines. Returns how many bytes were taken. Not for syslog, which takes one line
    /// at a time.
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

    /// How many bytes to gather for one write: no more than the file has room for.
    pub(super) fn block_bytes_max(&self) -> usize {
        match self {
            Output::File(log) => log.room().min(BLOCK_BYTES_MAX),
            Output::Stderr | Output::Syslog(_) => BLOCK_BYTES_MAX,
        }
    }
}

/// Whether standard error goes to systemd's journal. An environment variable says so. But the
/// process may have it from a parent with another standard error, so the file behind standard error
/// is compared.
pub(super) fn stderr_is_journal() -> bool {
    let Ok(stream) = env::var("JOURNAL_STREAM") else {
        return false;
    };
    fs::metadata("/proc/self/fd/2")
        .is_ok_and(|stderr| stream == format!("{}:{}", stderr.dev(), stderr.ino()))
}
