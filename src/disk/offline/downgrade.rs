//! `trunkline store downgrade DIR`: converts a store for an earlier release. *In a separate
//! process.*
//!
//! First, the commit batches in the WALs are written to their segments, and each member (this
//! server's state in one Raft group) gets its own Raft log. Then the WALs are removed atomically,
//! and each stream gets an end mark (a file that records where its log ends), as in a clean
//! shutdown. Finally, the store's format drops the features that the target release does not know.
//!
//! Invariant: a Raft log is replaced only while a WAL still holds the same member's state. After a
//! kill at any step, this version can therefore still start, and the command can be rerun.

use super::check::{LogFiles, check_log};
use super::copying::{list_all_or_fail, path_error, random};
use super::detach::{open_log, run_file_ops, stuck_message, sync};
use super::staging;
use crate::directory::StoreDirectory;
use crate::raft_logs;
use crate::replay::Replay;
use crate::wal::directory::WalDirectory;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use trunkline_configuration::config::mqtt::extra_store_index;
use trunkline_configuration::config::{Options, RAFT_ACCOUNT, StoreKeys};
use trunkline_consensus::legacy_logs;
use trunkline_jetstream::ids::{CATALOG_NAME, LogId, StreamId};
use trunkline_jetstream::stream::read_portable;
use trunkline_log::{FileNumber, Log, ends_at_mark};
use trunkline_os::logger::Logger;
use trunkline_wal::Member;

/// The release that must be able to open the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetRelease {
    /// Release 0.3.
    WithoutWal,
    /// Release 0.4.
    WithoutEarlyLogs,
    /// Releases 0.5 and 0.6.
    WithoutUnsyncedBatches,
}

/// Downgrades the store in `parent`, passing each report line to `print`. Returns whether the store
/// kept all the data that the server had.
///
/// # Errors
/// Returns a message for the operator if the command cannot continue.
pub fn run(
    parent: &Path,
    keys: &StoreKeys,
    target: TargetRelease,
    print: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let mut store = StoreDirectory::open_for_update(parent, keys)?;
    let root = store.path().to_owned();
    if target == TargetRelease::WithoutWal {
        reject_extra_session_stores(&store)?;
        reject_key_order(&store)?;
    }

    let logger = Logger::start(&Options::default()).map_err(|error| error.to_string())?;
    let result = drain_wals(&store, &logger)
        .and_then(|is_complete| write_end_marks(&store, &logger).map(|()| is_complete));
    logger.flush_and_stop();
    let is_complete = result?;

    // Each earlier release needs one more feature dropped.
    store
        .disable_unsynced_batches()
        .map_err(path_error(&root))?;
    if target == TargetRelease::WithoutUnsyncedBatches {
        let root = root.display();
        print(&format!("Releases 0.5 and 0.6 can use {root} now"));
        return Ok(is_complete);
    }
    if target == TargetRelease::WithoutEarlyLogs {
        store.disable_early_logs().map_err(path_error(&root))?;
        print(&format!("Release 0.4 can use {} now", root.display()));
        return Ok(is_complete);
    }
    let format_number = store.disable_wal().map_err(path_error(&root))?;
    print(&format!(
        "{} now has the format {format_number}, without a write-ahead log. A version that knows the \
         formats 1 to 10 can use it",
        root.display()
    ));
    Ok(is_complete)
}

/// Rejects a store in which an account may have several MQTT session stores.
fn reject_extra_session_stores(store: &StoreDirectory) -> Result<(), String> {
    if !store.has_extra_session_stores() {
        return Ok(());
    }

    let root = store.path();
    let streams = store.list().map_err(path_error(root))?.streams;
    let mut names = streams.iter().map(|listing| &listing.directory.stream);
    if store.is_replicated() || names.any(|name| extra_store_index(name).is_some()) {
        return Err(format!(
            "{} cannot be downgraded: an account has had several MQTT session stores, which \
             release 0.3 cannot use. For 0.4, add --to 0.4",
            root.display()
        ));
    }
    Ok(())
}

/// Rejects a store with a consumer that orders by key, because release 0.3 cannot read such a
/// consumer's state.
fn reject_key_order(store: &StoreDirectory) -> Result<(), String> {
    let root = store.path();
    let replay = &Replay::read(store)?;
    for stream_listing in store.list().map_err(path_error(root))?.streams {
        if store.is_internal(&stream_listing.directory) {
            continue;
        }

        let account = stream_listing.directory.account.clone();
        let path = &store.stream_path(&stream_listing.directory);
        let files = LogFiles {
            store,
            path,
            replay,
        };
        if let Some(opened) = check_log(stream_listing, files).opened
            && let Some(stream) = read_portable(&opened.log, crate::SERVICES)
            && let Some(consumer) = stream.consumers_with_key_order().next()
        {
            return Err(format!(
                "{} cannot be downgraded: consumer {consumer:?} of stream {:?} in account \
                 {account:?} has trunkline.order_by, which release 0.3 cannot use. Delete such \
                 consumers first. For 0.4, add --to 0.4",
                root.display(),
                stream.config.name
            ));
        }
    }
    Ok(())
}

/// Replays and removes the WALs. Returns whether they were intact.
fn drain_wals(store: &StoreDirectory, logger: &Logger) -> Result<bool, String> {
    let root = store.path();
    let mut replay = Replay::read(store)?;
    let mut members = replay.wal.members.values();
    if members.any(|member| member.state.suspicion == trunkline_wal::Suspicion::Unflushed) {
        return Err(format!(
            "{} cannot be downgraded yet: a replica may have lost unsynced data in a power \
             failure. Start the server, let its replicas catch up, and stop it again",
            root.display()
        ));
    }

    replay.perform(store, logger)?;
    let mut is_complete = replay.problems().next().is_none();
    if store.is_replicated() {
        is_complete &= write_raft_logs(store, &replay.wal.members, logger)?;
        chown_to_store_owner(store, &store.account_path(RAFT_ACCOUNT))?;
    }

    sync(root)?;
    let removed = WalDirectory::list(root).and_then(|mut directory| directory.remove());
    removed.map(|()| is_complete).map_err(path_error(root))
}

/// Writes the end marks that are missing after a crash. Earlier releases accept unsynced batches
/// only if a later batch or an end mark shows that those batches are durable.
fn write_end_marks(store: &StoreDirectory, logger: &Logger) -> Result<(), String> {
    if !store.has_unsynced_batches() {
        return Ok(());
    }
    for stream_listing in list_all_or_fail(store)?.streams {
        let path = store.stream_path(&stream_listing.directory);
        let end_mark = fs::read(path.join(FileNumber::END_MARK.name())).unwrap_or_default();
        if store.is_internal(&stream_listing.directory)
            || ends_at_mark(&end_mark, &stream_listing.files)
        {
            continue;
        }

        let mut log = open_log(store, stream_listing, logger)?.log;
        log.maintenance().request_end_mark();
        let outcome = run_file_ops(store, &mut log, logger);
        chown_to_store_owner(store, &path)?;
        outcome.ok_or_else(|| stuck_message(&path))?;
    }
    sync(store.path())
}

/// When running as root, changes the owner of the files under `path` to the store's owner.
fn chown_to_store_owner(store: &StoreDirectory, path: &Path) -> Result<(), String> {
    let owner = store.path().metadata().map_err(path_error(store.path()))?;
    if rustix::process::geteuid().is_root() && owner.uid() != 0 && path.exists() {
        staging::chown_recursive(path, owner.uid(), owner.gid()).map_err(path_error(path))?;
    }
    Ok(())
}

/// Writes one Raft log per member, and removes all other Raft logs. Returns whether all members
/// were consistent.
fn write_raft_logs(
    store: &StoreDirectory,
    members: &BTreeMap<u64, Member>,
    logger: &Logger,
) -> Result<bool, String> {
    let root = store.path();
    let listing = store.list().map_err(path_error(root))?;
    if let Some((path, error)) = listing.unreadable.into_iter().next() {
        return Err(path_error(&path)(error));
    }

    let legacy_members = raft_logs::read_all(store, &Replay::default());
    let legacy_members = legacy_members.map_err(|(path, error)| path_error(&path)(error))?;
    // Whether the stream already has a Raft log with the same content as its member in the WAL.
    let has_current_log = |stream: u64| {
        let member = legacy_members.get(&stream).and_then(Option::as_ref);
        member.is_some() && member == members.get(&stream)
    };

    for directory in raft_logs::list(store).map_err(path_error(root))? {
        let path = store.stream_path(&directory);
        if !has_current_log(LogId::from_directory(&directory).stream().0) {
            store.remove(&path).map_err(path_error(&path))?;
        }
    }

    let directories = listing.streams.iter().map(|listing| &listing.directory);
    let names: BTreeMap<u64, &str> = directories
        .filter(|directory| !store.is_internal(directory))
        .map(|directory| (directory.number, directory.stream.as_str()))
        .chain([(StreamId::CATALOG.0, CATALOG_NAME)])
        .collect();
    let mut is_complete = true;
    for (stream, name) in names {
        let Some(member) = members.get(&stream) else {
            continue;
        };
        if has_current_log(stream) {
            continue;
        }

        let directory = legacy_logs::directory_for(name, stream);
        let path = store.stream_path(&directory);
        let seed = random().map_err(|_| "Could not get random bytes".to_owned())?;
        let mut log = Log::in_files(directory, 1, u64::from_le_bytes(seed));
        is_complete &= legacy_logs::write(member, &mut log);
        log.flush();
        let outcome = run_file_ops(store, &mut log, logger);
        if outcome.is_none() || log.durable() != log.end() {
            return Err(format!(
                "Could not write {}. Free space on the disk if it is full, or remove the cause \
                 that is named above, and run the command again. Do not remove anything from the \
                 store: it is intact, and this version can still use it",
                path.display()
            ));
        }
    }
    Ok(is_complete)
}
