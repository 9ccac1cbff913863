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

use super::check::{Files, check_log};
use super::copying::{failure, list_all_or_fail, random};
use super::detach::{open, run_file_ops, stuck, sync};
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
pub enum Target {
    /// Release 0.3.
    WithoutWal,
    /// Release 0.4.
    WithoutEarlyLogs,
    /// Releases 0.5 and 0.6.
    WithoutUnsyncedBatches,
}

/// Downgrades the store in `parent`, passing each report line to `say`. Returns whether the store
/// kept all the data that the server had.
///
/// # Errors
/// Returns a message for the operator if the command cannot continue.
pub fn run(
    parent: &Path,
    keys: &StoreKeys,
    target: Target,
    say: &mut dyn FnMut(&str),
) -> Result<bool, String> {
    let mut store = StoreDirectory::take_over(parent, keys)?;
    let root = store.path().to_owned();
    if target == Target::WithoutWal && store.has_further_stores() {
        let streams = store.list().map_err(failure(&root))?.streams;
        let mut names = streams.iter().map(|found| &found.directory.stream);
        if store.is_replicated() || names.any(|name| extra_store_index(name).is_some()) {
            return Err(format!(
                "{} cannot be downgraded: an account has had several MQTT session stores, which \
                 release 0.3 cannot use. For 0.4, add --to 0.4",
                root.display()
            ));
        }
    }
    if target == Target::WithoutWal {
        reject_key_order(&store)?;
    }
    let logger = Logger::start(&Options::default()).map_err(|error| error.to_string())?;
    let result = empty_wals(&store, &logger)
        .and_then(|is_whole| mark_ends(&store, &logger).map(|()| is_whole));
    logger.flush_and_stop();
    let is_whole = result?;
    store.disable_unsynced_batches().map_err(failure(&root))?;
    if target == Target::WithoutUnsyncedBatches {
        let root = root.display();
        say(&format!("Releases 0.5 and 0.6 can use {root} now"));
        return Ok(is_whole);
    }
    if target == Target::WithoutEarlyLogs {
        store.disable_early_logs().map_err(failure(&root))?;
        say(&format!("Release 0.4 can use {} now", root.display()));
        return Ok(is_whole);
    }
    let number = store.disable_wal().map_err(failure(&root))?;
    say(&format!(
        "{} now has the format {number}, without a write-ahead log. A version that knows the \
         formats 1 to 10 can use it",
        root.display()
    ));
    Ok(is_whole)
}

/// Rejects a store with a consumer that orders by key, because release 0.3 cannot read such a
/// consumer's state.
fn reject_key_order(store: &StoreDirectory) -> Result<(), String> {
    let root = store.path();
    let replay = &Replay::read(store)?;
    let streams = store.list().map_err(failure(root))?.streams;
    for found in streams
        .into_iter()
        .filter(|it| !store.is_internal(&it.directory))
    {
        let account = found.directory.account.clone();
        let path = &store.of(&found.directory);
        let opened = check_log(
            found,
            Files {
                store,
                path,
                replay,
            },
        )
        .opened;
        let stream = opened.and_then(|it| read_portable(&it.log, crate::SERVICES));
        if let Some(stream) = &stream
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
fn empty_wals(store: &StoreDirectory, logger: &Logger) -> Result<bool, String> {
    let root = store.path();
    let mut replay = Replay::read(store)?;
    if replay
        .wal
        .members
        .values()
        .any(|it| it.state.suspicion == trunkline_wal::Suspicion::Unflushed)
    {
        return Err(format!(
            "{} cannot be downgraded yet: a replica may have lost unsynced data in a power \
             failure. Start the server, let its replicas catch up, and stop it again",
            root.display()
        ));
    }
    replay.perform(store, logger)?;
    let mut is_whole = replay.faults().next().is_none();
    if store.is_replicated() {
        is_whole &= write_raft_logs(store, &replay.wal.members, logger)?;
        chown_to_store_owner(store, &store.of_account(RAFT_ACCOUNT))?;
    }
    sync(root)?;
    let removed = WalDirectory::list(root).and_then(|mut directory| directory.remove());
    removed.map(|()| is_whole).map_err(failure(root))
}

/// Writes the end marks that are missing after a crash. Earlier releases accept unsynced batches
/// only if a later batch or an end mark shows that those batches are durable.
fn mark_ends(store: &StoreDirectory, logger: &Logger) -> Result<(), String> {
    if !store.has_unsynced_batches() {
        return Ok(());
    }
    for found in list_all_or_fail(store)?.streams {
        let path = store.of(&found.directory);
        let mark = fs::read(path.join(FileNumber::END_MARK.name())).unwrap_or_default();
        if store.is_internal(&found.directory) || ends_at_mark(&mark, &found.files) {
            continue;
        }
        let mut log = open(store, found, logger)?.log;
        log.upkeep().mark_end();
        let worked = run_file_ops(store, &mut log, logger);
        chown_to_store_owner(store, &path)?;
        worked.ok_or_else(|| stuck(&path))?;
    }
    sync(store.path())
}

/// When running as root, changes the owner of the files under `path` to the store's owner.
fn chown_to_store_owner(store: &StoreDirectory, path: &Path) -> Result<(), String> {
    let owner = store.path().metadata().map_err(failure(store.path()))?;
    if rustix::process::geteuid().is_root() && owner.uid() != 0 && path.exists() {
        staging::hand_over(path, owner.uid(), owner.gid()).map_err(failure(path))?;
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
    let listed = store.list().map_err(failure(root))?;
    if let Some((path, error)) = listed.unreadable.into_iter().next() {
        return Err(failure(&path)(error));
    }
    let old = raft_logs::read_all(store, &Replay::default());
    let old = old.map_err(|(path, error)| failure(&path)(error))?;
    // Whether the stream already has a Raft log with the same content as its member in the WAL.
    let is_current = |stream: u64| {
        let member = old.get(&stream).and_then(Option::as_ref);
        member.is_some() && member == members.get(&stream)
    };
    for directory in raft_logs::list(store).map_err(failure(root))? {
        let path = store.of(&directory);
        if !is_current(LogId::of_directory(&directory).stream().0) {
            store.remove(&path).map_err(failure(&path))?;
        }
    }
    let streams = listed.streams.iter().map(|found| &found.directory);
    let streams = streams.filter(|directory| !store.is_internal(directory));
    let names = streams.map(|directory| (directory.number, directory.stream.as_str()));
    let names: BTreeMap<u64, &str> = names.chain([(StreamId::CATALOG.0, CATALOG_NAME)]).collect();
    let mut is_whole = true;
    for (stream, name) in names {
        let Some(member) = members.get(&stream).filter(|_| !is_current(stream)) else {
            continue;
        };
        let directory = legacy_logs::directory_for(name, stream);
        let path = store.of(&directory);
        let seed = random().map_err(|_| "Could not get random bytes".to_owned())?;
        let mut log = Log::in_files(directory, 1, u64::from_le_bytes(seed));
        is_whole &= legacy_logs::write(member, &mut log);
        log.flush();
        let worked = run_file_ops(store, &mut log, logger);
        if worked.is_none() || log.durable() != log.end() {
            return Err(format!(
                "Could not write {}. Free space on the disk if it is full, or remove the cause \
                 that is named above, and run the command again. Do not remove anything from the \
                 store: it is intact, and this version can still use it",
                path.display()
            ));
        }
    }
    Ok(is_whole)
}
