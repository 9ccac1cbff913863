//! Errors from starting the log, worded as in nats-server.

use crate::ownership;
use std::fmt;
use std::io;
use std::path::PathBuf;
use trunkline_base::go_text::{go_error, go_quote};

/// Why the log could not be started.
#[derive(Debug)]
pub enum LogStartError {
    Open(PathBuf, io::Error),
    Thread(io::Error),
    /// Syslog is unreachable at the given address. The text matches Go's.
    Syslog(String),
}

impl fmt::Display for LogStartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogStartError::Open(path, error) => {
                write!(
                    f,
                    "error opening file: open {}: {}{}",
                    path.display(),
                    go_error(error),
                    ownership::advice(path, error)
                )
            }
            LogStartError::Thread(error) => {
                write!(f, "error starting the log thread: {}", go_error(error))
            }
            LogStartError::Syslog(reason) => {
                write!(f, "error connecting to syslog: {}", go_quote(reason))
            }
        }
    }
}

impl std::error::Error for LogStartError {}
