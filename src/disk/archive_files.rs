//! The two small files that a store keeps for its archive (the continuous copy in an object store).
//! *Control path.*

pub use super::server_name::{read_line, write_line};

/// The file with the store's last claim on the archive. Names that start with `%` cannot collide
/// with an account's directory.
pub const CLAIM: &str = "%archive";
/// The file that lists deleted streams whose end marker is not yet in the archive.
pub const DELETED: &str = "%archive.deleted";

/// Whether an entry of the store's directory is one of these files.
pub(super) fn is_file(name: &str) -> bool {
    [CLAIM, DELETED].contains(&name.strip_suffix(".new").unwrap_or(name))
}
