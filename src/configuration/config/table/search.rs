//! Looks up rows by flag or key, and determines which values may be secrets.
//!
//! *Control path.* No I/O.

use super::blocks::BLOCKS;
use super::refused::REJECTED;
use super::row::{OptionKind, Row};
use super::{STREAMING, TABLE};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// All rows: supported options, unsupported options, and the fields of blocks.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    TABLE.iter().chain(REJECTED).chain(BLOCKS).chain(STREAMING)
}

/// The row of a flag, which is given without dashes.
pub fn find_flag(name: &str) -> Option<&'static Row> {
    rows().find(|row| row.flags.contains(&name))
}

/// Looks up a lowercase key, written as `section.key` inside a section or block.
pub fn find_key(path: &str) -> Option<&'static Row> {
    /// An index, because a file may have a hundred thousand keys.
    static ROWS: LazyLock<BTreeMap<&str, &Row>> = LazyLock::new(|| {
        let keys_of = |row: &'static Row| row.keys.iter().map(move |key| (*key, row));
        rows().flat_map(keys_of).collect()
    });
    ROWS.get(path).copied()
}

/// Whether an error may quote the value of `key`, which is lowercase and has no section. Returns
/// `None` for an unknown key.
///
/// Values that may hold a secret are not quoted. Neither are those of unsupported options, whose
/// contents are unknown.
pub fn may_be_quoted(key: &str) -> Option<bool> {
    static KEYS: LazyLock<BTreeMap<&str, bool>> = LazyLock::new(|| {
        let mut keys = BTreeMap::new();
        for row in rows() {
            let has_known_contents = !matches!(
                row.kind,
                OptionKind::Unsupported { .. } | OptionKind::Request(_)
            );
            for name in row.keys.iter().flat_map(|key| key.split('.')) {
                let is_secret =
                    SECRET_KEY_PARTS.iter().any(|word| name.contains(word)) || name == "ns";
                // Encryption keys are secret, and the URLs in routes, remotes and gateways may
                // contain passwords.
                let is_quotable = has_known_contents
                    && !matches!(
                        name,
                        "key" | "ek" | "prev_key" | "prev_ek" | "routes" | "remotes" | "gateways"
                    )
                    && (!is_secret || name == "account_token_position");
                keys.entry(name)
                    .and_modify(|previous| *previous &= is_quotable)
                    .or_insert(is_quotable);
            }
        }
        keys.insert("include", true);
        keys
    });
    KEYS.get(key).copied()
}

/// Substrings of the keys whose values may be or contain secrets. Public keys are included, because
/// a seed is easily pasted in place of one.
const SECRET_KEY_PARTS: &[&str] = &[
    "pass",
    "token",
    "users",
    "url",
    "route",
    "jwt",
    "seed",
    "secret",
    "nkey",
    "public_key",
    "encryption_key",
    "nats_server",
    "sql",
];

/// Whether `path` is a section: a map whose keys are options. A block is not a section, because it
/// has its own parser.
pub fn is_section(path: &str) -> bool {
    let keys = TABLE.iter().chain(REJECTED).flat_map(|row| row.keys);
    keys.filter_map(|key| key.rsplit_once('.'))
        .any(|(section, _)| section == path)
}
