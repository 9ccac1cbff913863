//! nats-server options that Trunkline rejects by name, or accepts but ignores.
//!
//! *Control path.* No I/O. When a rejected option becomes supported, its row moves to the main
//! table.

use super::row::{Effect, Expected, Group, OptionKind, Reload, Row, of_kind};

pub(super) static REFUSED: &[Row] = &[
    Row {
        flags: &["profile"],
        ..ignored(&["prof_port"], Expected::Integer, NO_PROFILER)
    },
    switch(&["ocsp"]),
    switch(&["ocsp_cache"]),
    ignored(
        &["connect_error_reports"],
        Expected::Integer,
        "the log reports once a minute that another server cannot be reached",
    ),
    ignored(
        &["reconnect_error_reports"],
        Expected::Integer,
        "the log reports once a minute that another server cannot be reached",
    ),
    ignored(
        &["disable_sublist_cache", "no_sublist_cache"],
        Expected::Boolean,
        "it turns off a cache of nats-server; messages go the same way with and without it",
    ),
    ignored(&["prof_block_rate"], Expected::Integer, NO_PROFILER),
];

const NO_PROFILER: &str = "it is for the profiler of Go; profile this server with `perf`";

/// A key that is always rejected.
pub(super) const fn key(keys: &'static [&'static str]) -> Row {
    Row {
        keys,
        ..of_kind(OptionKind::Unsupported { takes_value: true })
    }
}

/// A key that is rejected unless its value is `false`.
pub(super) const fn switch(keys: &'static [&'static str]) -> Row {
    Row {
        keys,
        ..of_kind(OptionKind::Unsupported { takes_value: false })
    }
}

/// A key that is accepted with a note (a warning that leaves the file valid). `reason` is appended
/// to "has no effect".
pub(super) const fn ignored(
    keys: &'static [&'static str],
    expected: Expected,
    why: &'static str,
) -> Row {
    Row {
        group: Group::Ignored,
        keys,
        help: why,
        reload: Reload::Elsewhere(Effect::Applied),
        ..of_kind(OptionKind::Ignored(expected))
    }
}
