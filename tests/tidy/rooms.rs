//! The rules about imports within a crate of `src`. Cargo checks those between crates.
//!
//! A *room* is a top-level module of a crate: a folder or a file beside its `lib.rs`. All rooms may
//! use the items that `lib.rs` itself defines.

use super::Faults;
use super::reader::{Source, paths_after};
use std::collections::{BTreeMap, BTreeSet};

/// The rooms of each crate, lowest first. A room uses only rooms of earlier strings, so the rooms
/// of one string do not know each other. Crates that are mostly a flat list of files are left
/// out.
const ORDERS: &[(&str, &[&str])] = &[
    ("accounts", &["claims", "model"]),
    ("protocols", &["protocol wire", "events"]),
    (
        "routing",
        &[
            "account auth",
            "interest links",
            "lanes",
            "router",
            "tracing",
            "services",
        ],
    ),
    (
        "log",
        &[
            "buffers format",
            "entry_parts losses messages report states",
            "files pending_loss replication",
            "tap",
            "log",
            "recovery",
            "testing",
        ],
    ),
    (
        "api",
        &[
            "errors json",
            "ledger patterns schedule",
            "config",
            "consumer_config",
            "config_readers progress",
            "portable requests",
            "advisory backup failures history",
        ],
    ),
    (
        "jetstream",
        &[
            "account_directory ids interest interest_waiters responses",
            "file_work free_space",
            "capacity consumer",
            "owners",
            "api",
            "stream",
            "catalog",
            "restored",
            "cluster recovery",
            "host",
        ],
    ),
    (
        "shards",
        &["grants message", "session", "account_loader shard"],
    ),
    (
        "migration",
        &[
            "report",
            "nats_server trunkline_store",
            "nats_mqtt streaming_server",
        ],
    ),
    (
        "live_migration",
        &[
            "failure",
            "report",
            "tasks",
            "client",
            "arguments copy",
            "steps",
        ],
    ),
    (
        "server",
        &["archive lookup peering", "system", "supervisor"],
    ),
];

/// In the crates of [`ORDERS`], each room has a place, and uses only rooms below it.
pub(crate) fn arrows(sources: &[Source]) -> Faults {
    let mut faults = Faults::new();
    for (package, order) in ORDERS {
        let level_of = |room: &str| {
            order
                .iter()
                .position(|rooms| rooms.split(' ').any(|name| name == room))
        };
        let root = format!("src/{package}/lib.rs");
        let root = sources.iter().find(|source| source.path == root);
        let mut exporters = BTreeMap::new();
        for room in order.iter().flat_map(|rooms| rooms.split(' ')) {
            for used in root.map_or_else(Vec::new, |root| paths_after(&root.code, room)) {
                exporters.extend(used.names.last().map(|name| (*name, room)));
            }
        }
        for source in sources {
            let Some(room) = room_in(package, source) else {
                continue;
            };
            let Some(level) = level_of(room) else {
                faults.push(format!(
                    "{}: `{room}` is a new room: give it a place in ORDERS of tests/tidy/rooms.rs",
                    source.path
                ));
                continue;
            };
            for used in source.crate_uses() {
                // An item that `lib.rs` re-exports counts for the room that it is from.
                let other = match level_of(used.names[0]) {
                    Some(_) => used.names[0],
                    None => exporters.get(used.names[0]).copied().unwrap_or(room),
                };
                if other != room && level_of(other) >= Some(level) {
                    faults.push(format!(
                        "{}:{}: `{room}` must not use `{other}`: arrows point down only (ORDERS \
                         of tests/tidy/rooms.rs). Pass a value, or move the code up",
                        source.path, used.line
                    ));
                }
            }
        }
    }
    faults.dedup();
    faults
}

/// The room of a file of this crate. The crate's own tests may use all rooms, so they are none.
fn room_in<'a>(package: &str, source: &'a Source) -> Option<&'a str> {
    match source.module()[..] {
        [own, room, ..] if own == package && room != "tests" => Some(room),
        _ => None,
    }
}

/// No two folders with the same parent import each other, at any depth. Files of tests do not
/// count.
pub(crate) fn folders_in_a_cycle(sources: &[Source]) -> Faults {
    let files: Vec<(Vec<&str>, &Source)> = sources
        .iter()
        .map(|source| (source.module(), source))
        .filter(|(module, _)| !module.is_empty() && !module.contains(&"tests"))
        .collect();
    let folders: BTreeSet<&[&str]> = files
        .iter()
        .flat_map(|(module, _)| (1..module.len()).map(|length| &module[..length]))
        .collect();
    // The first import from one folder into a sibling.
    let mut imports = BTreeMap::new();
    for (module, source) in &files {
        for used in source.crate_uses() {
            let target = [&module[..1], &used.names].concat();
            let Some(fork) = module.iter().zip(&target).position(|(a, b)| a != b) else {
                continue;
            };
            let from = &module[..=fork];
            let to = &target[..=fork];
            if folders.contains(from) && folders.contains(to) {
                imports
                    .entry((from.join("/"), to.join("/")))
                    .or_insert_with(|| format!("{}:{}", source.path, used.line));
            }
        }
    }
    let mut faults = Faults::new();
    for ((from, to), place) in imports.iter().filter(|((from, to), _)| from < to) {
        if let Some(back) = imports.get(&(to.clone(), from.clone())) {
            faults.push(format!(
                "{place} and {back}: `{from}` and `{to}` import each other. Move what both need \
                 into a module below them, or pass a value"
            ));
        }
    }
    faults
}

/// The table in the header of a crate's `lib.rs` describes each of its rooms.
pub(crate) fn rooms_are_explained(source: &Source) -> Faults {
    let mut faults = Faults::new();
    if source.module().len() != 1 {
        return faults;
    }
    for line in source.code.lines() {
        let declared = line
            .strip_suffix(';')
            .and_then(|line| line.split_once("mod "));
        let Some((_, room)) = declared.filter(|(_, room)| *room != "tests") else {
            continue;
        };
        let mut rows = source
            .comments
            .lines()
            .filter(|line| line.starts_with("//! |"));
        if !rows.any(|row| row.contains(&format!("`{room}`"))) {
            faults.push(format!(
                "{}: `{room}` is missing from the table in the header",
                source.path
            ));
        }
    }
    faults
}

/// Finds the rooms of [`ORDERS`] that no longer exist.
pub(crate) fn idle_rooms(sources: &[Source]) -> Faults {
    let mut faults = Faults::new();
    for (package, order) in ORDERS {
        for room in order.iter().flat_map(|rooms| rooms.split(' ')) {
            if !sources
                .iter()
                .any(|source| room_in(package, source) == Some(room))
            {
                faults.push(format!(
                    "tests/tidy/rooms.rs: `{package}` has no room `{room}`: take it off ORDERS"
                ));
            }
        }
    }
    faults
}
