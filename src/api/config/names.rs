//! The names and subjects that a configuration may have.

use trunkline_base::subject::{Pattern, has_white_space, intersection};

/// Whether streams and consumers may have this name. It becomes a token of subjects.
pub fn is_asset_name(name: &str) -> bool {
    !name.is_empty() && !name.contains([' ', '\t', '\r', '\n', '\u{c}', '.', '*', '>', '\\', '/'])
}

/// Whether a message can match both.
pub fn overlap(left: &str, right: &str) -> bool {
    intersection(left.as_bytes(), right.as_bytes()).is_some()
}

pub(super) fn is_valid(subject: &str) -> bool {
    !has_white_space(subject.as_bytes()) && Pattern::new(subject.as_bytes()).is_some()
}
