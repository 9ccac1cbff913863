//! nats-server options that Trunkline rejects by name, or accepts but ignores.
//!
//! *Control path.* No I/O. When a rejected option becomes supported, its row moves to the main
//! table.

use super::row::{Group, IgnoredType, OptionKind, Reload, ReloadEffect, Row, blank_row};

pub(super) static REJECTED: &[Row] = &[
    Row {
        flags: &["profile"],
        ..ignored(&["prof_port"], IgnoredType::Integer, NO_PROFILER)
    },
    switch(&["ocsp"]),
    switch(&["ocsp_cache"]),
    ignored(
        &["connect_error_reports"],
        IgnoredType::Integer,
        "the log reports once a minute that another server cannot be reached",
    ),
    ignored(
        &["reconnect_error_reports"],
        IgnoredType::Integer,
        "the log reports once a minute that another server cannot be reached",
    ),
    ignored(
        &["disable_sublist_cache", "no_sublist_cache"],
        IgnoredType::Boolean,
        "it turns off a cache of nats-server; messages go the same way with and without it",
    ),
    ignored(&["prof_block_rate"], IgnoredType::Integer, NO_PROFILER),
];

const NO_PROFILER: &str = "it is for the profiler of Go; profile this server with `perf`";

/// A key that is always rejected.
pub(super) const fn key(keys: &'static [&'static str]) -> Row {
    Row {
        keys,
        ..blank_row(OptionKind::Unsupported { takes_value: true })
    }
}

/// A key that is rejected unless its value is `false`.
pub(super) const fn switch(keys: &'static [&'static str]) -> Row {
    Row {
        keys,
        ..blank_row(OptionKind::Unsupported { takes_value: false })
    }
}

/// A key that is accepted with a note (a warning that leaves the file valid). `reason` is appended
/// to "has no effect".
pub(super) const fn ignored(
    keys: &'static [&'static str],
    expected: IgnoredType,
    reason: &'static str,
) -> Row {
    Row {
        group: Group::Ignored,
        keys,
        help: reason,
        reload: Reload::Delegated(ReloadEffect::Applied),
        ..blank_row(OptionKind::Ignored(expected))
    }
}
