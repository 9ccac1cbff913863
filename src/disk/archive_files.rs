//! The two small files that a store keeps for its archive (the continuous copy in an object store).
//! *Control path.*

pub use super::server_name::{read_line, write_line};

/// The file with the store's last claim on the archive. Names that start with `%` cannot collide
/// with an account's directory.
pub const CLAIM_FILE: &str = "%archive";
/// The file that lists deleted streams whose end marker is not yet in the archive.
pub const DELETED_LIST_FILE: &str = "%archive.deleted";

/// Whether an entry of the store's directory is one of these files.
pub(super) fn is_archive_file(name: &str) -> bool {
    [CLAIM_FILE, DELETED_LIST_FILE].contains(&name.strip_suffix(".new").unwrap_or(name))
}
