//! `trunkline store detach DIR`: converts a clustered server's store into a standalone one. *In a
//! separate process.*
//!
//! First, the server name recorded in the store is replaced with a marker, so that no server can
//! start on a half-converted store. Then each replica becomes a plain stream, the WALs and `$RAFT`
//! are removed, and the format is updated.
//!
//! Invariant: the command can be rerun after being killed at any step.

use super::copying::{list_all_or_fail, path_error};
use crate::directory::{CHECKPOINT, StoreDirectory, StreamListing};
use crate::linked;
use crate::removal::set_aside;
use crate::stream_files::DiskFiles;
use crate::wal::directory::WalDirectory;
use crate::work::{self, SyncMode};
use crate::{replay, server_name};
use rustix::rand::{GetRandomFlags, getrandom};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use trunkline_base::cold::SortCold;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::{Options, RAFT_ACCOUNT, StoreKeys};
use trunkline_consensus::SavedMember;
use trunkline_jetstream::catalog::Entry;
use trunkline_jetstream::cluster::detach::{self, DetachOutcome};
use trunkline_jetstream::recovery::read_log;
use trunkline_jetstream::stream::has_been_in_cluster;
use trunkline_log::{FileNumber, Log, LogOpener, OpenedLog};
use trunkline_os::logger::Logger;

/// Detaches the store in `parent`, passing each report line to `print`. Returns whether every
/// stream kept all the data that the server had.
///
/// # Errors
/// Returns a message for the operator if the command cannot continue.
pub fn run(parent: &Path, keys: &StoreKeys, print: &mut dyn FnMut(&str)) -> Result<bool, String> {
    let mut store = StoreDirectory::open_for_update(parent, keys)?;
    let root = store.path().to_owned();
    let mut is_complete = true;
    if store.is_replicated() {
        let logger = Logger::start(&Options::default()).map_err(|error| error.to_string())?;
        let result = detach_all(&store, &logger, print);
        logger.flush_and_stop();
        is_complete = result?;
        store.disable_replication().map_err(path_error(&root))?;
    }

    server_name::remove(&root).map_err(path_error(&root))?;
    print(&format!(
        "{} is the store of a single server",
        root.display()
    ));
    Ok(is_complete)
}

fn detach_all(
    store: &StoreDirectory,
    logger: &Logger,
    print: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let root = store.path();
    let members = replay::replay(store, logger)?.members;
    let listing = list_all_or_fail(store)?;
    server_name::write(root, server_name::DETACHING).map_err(path_error(root))?;
    quarantine_unused_copies(store, listing.streams, logger, print)?;

    let listing = list_all_or_fail(store)?;
    let is_internal = |stream_listing: &StreamListing| store.is_internal(&stream_listing.directory);
    let (internal_logs, mut streams): (Vec<_>, Vec<_>) =
        listing.streams.into_iter().partition(is_internal);
    let internal_log_paths: Vec<_> = internal_logs
        .iter()
        .map(|log| store.stream_path(&log.directory))
        .collect();
    streams.sort_cold_by_key(|stream_listing| store.stream_path(&stream_listing.directory));

    let mut is_complete = true;
    for stream_listing in streams {
        let account = &stream_listing.directory.account;
        let stream = &stream_listing.directory.stream;
        let name = format!("Stream {stream:?} of account {account:?}");
        let saved_member = members
            .get(&stream_listing.directory.number)
            .and_then(SavedMember::decode);
        let (is_intact, outcome) = detach_stream(store, stream_listing, saved_member, logger)?;
        is_complete &= is_intact;
        print(&format!("{name}: {outcome}"));
    }

    let removed = WalDirectory::list(root).and_then(|mut directory| directory.remove());
    removed.map_err(path_error(root))?;
    for path in internal_log_paths {
        store.remove(&path).map_err(path_error(&path))?;
    }

    // `remove_dir` fails on a non-empty directory, which leaves an operator's own files in place.
    // Startup reports them.
    let raft_account_path = store.account_path(RAFT_ACCOUNT);
    let _ = fs::remove_dir(raft_account_path.join("streams"))
        .and_then(|()| fs::remove_dir(raft_account_path));
    sync(root)?;
    Ok(is_complete)
}

/// Sets aside any copy of a stream that the cluster did not use, if a replica with the same name
/// exists. After detaching, the two would be indistinguishable.
fn quarantine_unused_copies(
    store: &StoreDirectory,
    streams: Vec<StreamListing>,
    logger: &Logger,
    print: &mut dyn FnMut(&str),
) -> Result<(), String> {
    let mut by_name: BTreeMap<_, Vec<StreamListing>> = BTreeMap::new();
    for stream_listing in streams {
        let account = &stream_listing.directory.account;
        let stream = &stream_listing.directory.stream;
        if !store.is_internal(&stream_listing.directory) {
            let name = (account.clone(), stream.clone());
            by_name.entry(name).or_default().push(stream_listing);
        }
    }

    for ((account, stream), copies) in by_name.into_iter().filter(|(_, group)| group.len() > 1) {
        let mut has_replica = false;
        let mut unused = Vec::new();
        for stream_listing in copies {
            let path = store.stream_path(&stream_listing.directory);
            let states = open_log(store, stream_listing, logger)?.states;
            if has_been_in_cluster(&states) {
                // A replica that never received its first snapshot has no configuration, and
                // replaces nothing.
                has_replica |= Entry::read(&states).is_some()
            } else {
                unused.push(path)
            }
        }
        if !has_replica {
            continue;
        }

        for path in &unused {
            let new_path = set_aside(path).map_err(path_error(path))?;
            sync(store.path())?;
            print(&format!(
                "Stream {stream:?} of account {account:?}: a copy that the cluster did not use is \
                 set aside as {}",
                new_path.display()
            ));
        }
    }
    Ok(())
}

/// Detaches one stream. Returns whether it is complete, and its line for the report.
fn detach_stream(
    store: &StoreDirectory,
    mut stream_listing: StreamListing,
    saved_member: Option<SavedMember>,
    logger: &Logger,
) -> Result<(bool, String), String> {
    let path = store.stream_path(&stream_listing.directory);
    // Remove the checkpoint, because it holds the replica's configuration.
    match fs::remove_file(path.join(CHECKPOINT)) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(path_error(&path)(error)),
        _ => stream_listing
            .files
            .retain(|(file, _)| *file != FileNumber::CHECKPOINT),
    }

    let mut log = open_log(store, stream_listing, logger)?.log;
    sync(&path)?;
    let is_damaged = log.files().has_persistent_damage();
    let detached = detach::detach(&mut log, saved_member, |log| {
        run_file_ops(store, log, logger)
    });

    let state = log.state();
    let content = super::describe_content(state.first, state.last, state.messages);
    Ok(match detached.ok_or_else(|| stuck_message(&path))? {
        DetachOutcome::Complete if is_damaged => (false, format!("DAMAGED, {content}")),
        DetachOutcome::Complete => (true, content),
        DetachOutcome::MissingEntries => {
            let reason = "Its Raft log is damaged or missing, so the newest changes may be lost";
            (false, format!("{content}. {reason}"))
        }
        DetachOutcome::Unusable => {
            let new_path = set_aside(&path).map_err(path_error(&path))?;
            let new_path = new_path.display();
            let line = format!("it is not a complete copy, and is set aside as {new_path}");
            (false, line)
        }
    })
}

/// Opens a log by reading all of its segments.
pub(super) fn open_log(
    store: &StoreDirectory,
    stream_listing: StreamListing,
    logger: &Logger,
) -> Result<OpenedLog, String> {
    let path = store.stream_path(&stream_listing.directory);
    let mut seed = [0; 8];
    getrandom(&mut seed, GetRandomFlags::empty())
        .map_err(|error| path_error(&path)(error.into()))?;

    let mut files = DiskFiles::new(store, stream_listing.directory, logger);
    let seed = u64::from_le_bytes(seed);
    let configure = LogOpener::without_checkpoint;
    let opened = read_log(&mut files, stream_listing.files, seed, configure);
    Ok(*opened.ok_or_else(|| stuck_message(&path))?)
}

/// Executes a log's file operations until none are left. Returns whether there were any, or `None`
/// if one failed.
pub(super) fn run_file_ops(store: &StoreDirectory, log: &mut Log, logger: &Logger) -> Option<bool> {
    let syncs = SyncMode::Immediate { wal_device: None };
    let mut did_work = false;
    let mut has_failed = false;
    loop {
        let mut requests = Vec::new();
        log.take_requests(&mut requests);
        if requests.is_empty() {
            return Some(did_work);
        }

        for chain in linked::chains(requests) {
            let report = |path: &Path, error| {
                has_failed = true;
                logger.log(Record::new(Level::Error, path_error(path)(error)));
            };
            for (ticket, result) in work::perform(store, syncs, chain, report) {
                log.handle_completion(ticket, result);
            }
        }
        if has_failed {
            return None;
        }
        did_work = true;
    }
}

/// Syncs the whole file system that contains `path`.
pub(super) fn sync(path: &Path) -> Result<(), String> {
    let synced = File::open(path).and_then(|file| Ok(rustix::fs::syncfs(file)?));
    synced.map_err(path_error(path))
}

pub(super) fn stuck_message(path: &Path) -> String {
    format!(
        "Could not read or write {}. Remove the cause, or move this directory out of the store, and \
         run the command again",
        path.display()
    )
}
