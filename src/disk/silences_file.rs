//! The file in which the monitor persists the alerts that users have silenced. *Control path.*

use super::server_name::{read_line, write_line};
use std::io;
use std::path::Path;

/// This name cannot collide with an account's directory.
const NAME: &str = "%silences";

/// Whether an entry of the store's directory is the silences file, or the temporary file that
/// replaces it.
pub(super) fn is_silences_file(name: &str) -> bool {
    name.strip_suffix(".new").unwrap_or(name) == NAME
}

/// Reads the silences. Returns `None` if the store has no such file.
pub fn read(store: &Path) -> io::Result<Option<String>> {
    read_line(store, NAME)
}

pub fn write(store: &Path, line: &str) -> io::Result<()> {
    write_line(store, NAME, line)
}
