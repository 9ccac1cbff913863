//! Validation of the names and subjects in a configuration.

use trunkline_base::subject::{Pattern, has_white_space, intersection};

/// Whether `name` is a valid stream or consumer name. Names are used as subject tokens.
pub fn is_asset_name(name: &str) -> bool {
    !name.is_empty() && !name.contains([' ', '\t', '\r', '\n', '\u{c}', '.', '*', '>', '\\', '/'])
}

/// Whether some subject matches both patterns.
pub fn overlap(left: &str, right: &str) -> bool {
    intersection(left.as_bytes(), right.as_bytes()).is_some()
}

pub(super) fn is_valid(subject: &str) -> bool {
    !has_white_space(subject.as_bytes()) && Pattern::new(subject.as_bytes()).is_some()
}
