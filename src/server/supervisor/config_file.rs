//! Reads configuration files and the environment on behalf of the `config` module, which does no
//! I/O.
//!
//! *Control path*, on the main thread, where it may block.

use std::io::{Error, Read};
use std::path::Path;
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::language::{ConfigError, FILES_BYTES_MAX, Surroundings};
use trunkline_os::regular_file;

/// The process's own files and environment.
#[derive(Debug)]
pub struct ProcessSurroundings;

impl Surroundings for ProcessSurroundings {
    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        let failed = |what: &str, error: &Error| format!("{what} {path}: {}", go_error(error));
        let file = regular_file::open(Path::new(path)).map_err(|error| failed("open", &error))?;
        let mut bytes = Vec::new();
        // Read one byte beyond the limit, so that an oversized file is detected.
        let most = FILES_BYTES_MAX as u64 + 1;
        file.take(most)
            .read_to_end(&mut bytes)
            .map_err(|error| failed("read", &error))?;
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
pub fn lines(faults: &[ConfigError]) -> String {
    let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
    faults.join("\n")
}

/// Formats a file's errors as a single line, for the log.
pub fn one_line(faults: &[ConfigError]) -> String {
    let faults: Vec<String> = faults.iter().map(ConfigError::headline).collect();
    faults.join("; ")
}
