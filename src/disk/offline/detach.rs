//! `trunkline store detach DIR`: converts a clustered server's store into a standalone one. *In a
//! separate process.*
//!
//! First, the server name recorded in the store is replaced with a marker, so that no server can
//! start on a half-converted store. Then each replica becomes a plain stream, the WALs and `$RAFT`
//! are removed, and the format is updated.
//!
//! Invariant: the command can be rerun after being killed at any step.

use super::copying::{failure, list_all_or_fail};
use crate::directory::{CHECKPOINT, Found, StoreDirectory};
use crate::linked;
use crate::removal::set_aside;
use crate::stream_files::DiskFiles;
use crate::wal::directory::WalDirectory;
use crate::work::{self, Syncs};
use crate::{replay, server_name};
use rustix::rand::{GetRandomFlags, getrandom};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use trunkline_base::cold::SortCold;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::{Options, RAFT_ACCOUNT, StoreKeys};
use trunkline_consensus::Saved;
use trunkline_jetstream::catalog::Entry;
use trunkline_jetstream::cluster::detach::{self, Detached};
use trunkline_jetstream::recovery::read_log;
use trunkline_jetstream::stream::has_been_in_cluster;
use trunkline_log::{FileNumber, Log, Opened, Opening};
use trunkline_os::logger::Logger;

/// Detaches the store in `parent`, passing each report line to `say`. Returns whether every stream
/// kept all the data that the server had.
///
/// # Errors
/// Returns a message for the operator if the command cannot continue.
pub fn run(parent: &Path, keys: &StoreKeys, say: &mut dyn FnMut(&str)) -> Result<bool, String> {
    let mut store = StoreDirectory::take_over(parent, keys)?;
    let root = store.path().to_owned();
    let mut is_whole = true;
    if store.is_replicated() {
        let logger = Logger::start(&Options::default()).map_err(|error| error.to_string())?;
        let result = detach_all(&store, &logger, say);
        logger.flush_and_stop();
        is_whole = result?;
        store.end_replication().map_err(failure(&root))?;
    }
    server_name::remove(&root).map_err(failure(&root))?;
    say(&format!(
        "{} is the store of a single server",
        root.display()
    ));
    Ok(is_whole)
}

fn detach_all(
    store: &StoreDirectory,
    logger: &Logger,
    say: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let root = store.path();
    let members = replay::replay(store, logger)?.members;
    let listed = list_all_or_fail(store)?;
    server_name::write(root, server_name::DETACHING).map_err(failure(root))?;
    set_left_out_copies_aside(store, listed.streams, logger, say)?;
    let listed = list_all_or_fail(store)?;
    let is_internal = |found: &Found| store.is_internal(&found.directory);
    let (logs, mut streams): (Vec<_>, Vec<_>) = listed.streams.into_iter().partition(is_internal);
    let paths: Vec<_> = logs.iter().map(|log| store.of(&log.directory)).collect();
    streams.sort_cold_by_key(|found| store.of(&found.directory));
    let mut is_whole = true;
    for found in streams {
        let account = &found.directory.account;
        let stream = &found.directory.stream;
        let name = format!("Stream {stream:?} of account {account:?}");
        let saved = members.get(&found.directory.number).and_then(Saved::of);
        let (is_good, outcome) = detach_stream(store, found, saved, logger)?;
        is_whole &= is_good;
        say(&format!("{name}: {outcome}"));
    }
    let removed = WalDirectory::list(root).and_then(|mut directory| directory.remove());
    removed.map_err(failure(root))?;
    for path in paths {
        store.remove(&path).map_err(failure(&path))?;
    }
    // `remove_dir` fails on a non-empty directory, which leaves an operator's own files in place.
    // Startup reports them.
    let internal = store.of_account(RAFT_ACCOUNT);
    let _ = fs::remove_dir(internal.join("streams")).and_then(|()| fs::remove_dir(internal));
    sync(root)?;
    Ok(is_whole)
}

/// Sets aside any copy of a stream that the cluster did not use, if a replica with the same name
/// exists. After detaching, the two would be indistinguishable.
fn set_left_out_copies_aside(
    store: &StoreDirectory,
    streams: Vec<Found>,
    logger: &Logger,
    say: &mut dyn FnMut(&str),
) -> Result<(), String> {
    let mut by_name: BTreeMap<_, Vec<Found>> = BTreeMap::new();
    for found in streams {
        let account = &found.directory.account;
        let stream = &found.directory.stream;
        if !store.is_internal(&found.directory) {
            let name = (account.clone(), stream.clone());
            by_name.entry(name).or_default().push(found);
        }
    }
    for ((account, stream), copies) in by_name.into_iter().filter(|(_, all)| all.len() > 1) {
        let mut has_replica = false;
        let mut left_out = Vec::new();
        for found in copies {
            let path = store.of(&found.directory);
            let states = open(store, found, logger)?.states;
            if has_been_in_cluster(&states) {
                // A replica that never received its first snapshot has no configuration, and
                // replaces nothing.
                has_replica |= Entry::read(&states).is_some()
            } else {
                left_out.push(path)
            }
        }
        for path in left_out.iter().filter(|_| has_replica) {
            let new = set_aside(path).map_err(failure(path))?;
            sync(store.path())?;
            say(&format!(
                "Stream {stream:?} of account {account:?}: a copy that the cluster did not use is \
                 set aside as {}",
                new.display()
            ));
        }
    }
    Ok(())
}

/// Detaches one stream. Returns whether it is complete, and its line for the report.
fn detach_stream(
    store: &StoreDirectory,
    mut found: Found,
    saved: Option<Saved>,
    logger: &Logger,
) -> Result<(bool, String), String> {
    let path = store.of(&found.directory);
    // Remove the checkpoint, because it holds the replica's configuration.
    match fs::remove_file(path.join(CHECKPOINT)) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(failure(&path)(error)),
        _ => found
            .files
            .retain(|(file, _)| *file != FileNumber::CHECKPOINT),
    }
    let mut log = open(store, found, logger)?.log;
    sync(&path)?;
    let is_damaged = log.files().has_lasting_damage();
    let detached = detach::detach(&mut log, saved, |log| run_file_ops(store, log, logger));
    let state = log.state();
    let content = format!(
        "sequences {} to {}, messages: {}",
        state.first, state.last, state.messages
    );
    Ok(match detached.ok_or_else(|| stuck(&path))? {
        Detached::Whole if is_damaged => (false, format!("DAMAGED, {content}")),
        Detached::Whole => (true, content),
        Detached::WithoutEntries => {
            let why = "Its Raft log is damaged or missing, so the newest changes may be lost";
            (false, format!("{content}. {why}"))
        }
        Detached::Unusable => {
            let new = set_aside(&path).map_err(failure(&path))?;
            (
                false,
                format!(
                    "it is not a complete copy, and is set aside as {}",
                    new.display()
                ),
            )
        }
    })
}

/// Opens a log by reading all of its segments.
pub(super) fn open(
    store: &StoreDirectory,
    found: Found,
    logger: &Logger,
) -> Result<Opened, String> {
    let path = store.of(&found.directory);
    let mut seed = [0; 8];
    getrandom(&mut seed, GetRandomFlags::empty()).map_err(|error| failure(&path)(error.into()))?;
    let mut files = DiskFiles::new(store, found.directory, logger);
    let seed = u64::from_le_bytes(seed);
    let opened = read_log(&mut files, found.files, seed, Opening::without_checkpoint);
    let opened = opened.ok_or_else(|| stuck(&path))?;
    Ok(*opened)
}

/// Executes a log's file operations until none are left. Returns whether there were any, or `None`
/// if one failed.
pub(super) fn run_file_ops(store: &StoreDirectory, log: &mut Log, logger: &Logger) -> Option<bool> {
    let syncs = Syncs::AtOnce { of_wal: None };
    let mut has_worked = false;
    let mut has_failed = false;
    loop {
        let mut orders = Vec::new();
        log.take_orders(&mut orders);
        if orders.is_empty() {
            return Some(has_worked);
        }
        for chain in linked::chains(orders) {
            let report = |path: &Path, error| {
                has_failed = true;
                logger.log(Record::new(Level::Error, failure(path)(error)));
            };
            for (ticket, result) in work::perform(store, syncs, chain, report) {
                log.completed(ticket, result);
            }
        }
        // Returns `None` if an operation has failed.
        has_worked = (!has_failed).then_some(true)?;
    }
}

/// Syncs the whole file system that contains `path`.
pub(super) fn sync(path: &Path) -> Result<(), String> {
    let synced = File::open(path).and_then(|file| Ok(rustix::fs::syncfs(file)?));
    synced.map_err(failure(path))
}

pub(super) fn stuck(path: &Path) -> String {
    format!(
        "Could not read or write {}. Remove the cause, or move this directory out of the store, and \
         run the command again",
        path.display()
    )
}
