//! The file with the last claim that a store has made on its archive. *Control path.*

use super::server_name::{read_line, write_line};
use std::io;
use std::path::Path;

/// No account's directory can have this name.
pub const NAME: &str = "%archive";

/// Whether an entry of the store's directory is this file.
pub(super) fn is_file(name: &str) -> bool {
    name.strip_suffix(".new").unwrap_or(name) == NAME
}

/// `None` if the store has no such file.
pub fn read(store: &Path) -> io::Result<Option<String>> {
    read_line(store, NAME)
}

pub fn write(store: &Path, claim: &str) -> io::Result<()> {
    write_line(store, NAME, claim)
}
