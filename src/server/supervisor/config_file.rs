//! Reads configuration files and the environment on behalf of the `config` module, which does no
//! I/O.
//!
//! *Control path*, on the main thread, where it may block.

use std::io::{Error, Read};
use std::path::Path;
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::language::{ConfigEnv, ConfigError, FILES_BYTES_MAX};
use trunkline_os::regular_file;

/// The process's own files and environment.
#[derive(Debug)]
pub struct ProcessConfigEnv;

impl ConfigEnv for ProcessConfigEnv {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let to_error =
            |operation: &str, error: &Error| format!("{operation} {path}: {}", go_error(error));
        let file = regular_file::open(Path::new(path)).map_err(|error| to_error("open", &error))?;

        let mut bytes = Vec::new();
        // Read one byte beyond the limit, so that an oversized file is detected.
        let max_bytes = FILES_BYTES_MAX as u64 + 1;
        file.take(max_bytes)
            .read_to_end(&mut bytes)
            .map_err(|error| to_error("read", &error))?;
        Ok(bytes)
    }

    fn link_target(&self, path: &str) -> Option<String> {
        // Return `None` unless `path` is a symbolic link.
        std::fs::read_link(path).ok()?;
        let target = std::fs::canonicalize(path).ok()?;
        target.into_os_string().into_string().ok()
    }

    fn variable(&self, name: &str) -> Option<String> {
        // `std` would panic on these names, and the environment cannot contain them.
        if name.is_empty() || name.contains(['=', '\0']) {
            return None;
        }
        std::env::var(name).ok()
    }
}

/// Formats a file's errors, one after the other on separate lines.
pub fn format_lines(errors: &[ConfigError]) -> String {
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    errors.join("\n")
}

/// Formats a file's errors as a single line, for the log.
pub fn format_one_line(errors: &[ConfigError]) -> String {
    let errors: Vec<String> = errors.iter().map(ConfigError::headline).collect();
    errors.join("; ")
}
