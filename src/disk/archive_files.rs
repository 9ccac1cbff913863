//! The two small files that a store keeps for its archive. *Control path.*

pub use super::server_name::{read_line, write_line};

/// The store's last claim. No account's directory can have these names.
pub const CLAIM: &str = "%archive";
/// The deleted streams whose end the archive does not have yet.
pub const DELETED: &str = "%archive.deleted";

/// Whether an entry of the store's directory is one of these files.
pub(super) fn is_file(name: &str) -> bool {
    [CLAIM, DELETED].contains(&name.strip_suffix(".new").unwrap_or(name))
}
