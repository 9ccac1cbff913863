//! The directories of `$RAFT` in the store of a cluster: the catalog, and the Raft logs. *At the
//! start.*
//!
//! Each is a log of states without a stream's configuration, and is always read in full. [`LogId`]
//! says which log a directory has.

use super::directory::{Found, StoreDirectory};
use super::names;
use super::recovery::{self, Recovered};
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::log::{Level, Record};
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::restored::{Outage, Restored, Unopened};
use trunkline_log::{Opening, StreamDirectory};
use trunkline_os::logger::Logger;

/// Removes the Raft logs whose streams have no directory, and returns the other logs.
///
/// # Errors
/// If one stays: a new replica of its stream would write into it.
pub(super) fn without_orphans(
    store: &StoreDirectory,
    logs: Vec<Found>,
    streams: &[Recovered],
) -> Result<Vec<Found>, String> {
    let ids = streams.iter().map(|one| StreamId(one.directory.number));
    let needed: BTreeSet<StreamId> = ids.chain([StreamId::CATALOG]).collect();
    let is_needed = |log: &Found| needed.contains(&LogId::of_directory(&log.directory).stream());
    let (kept, orphans): (Vec<_>, Vec<_>) = logs.into_iter().partition(is_needed);
    for orphan in orphans {
        let path = store.of(&orphan.directory);
        let removed = store.remove(&path);
        removed.map_err(|error| format!("Could not remove {}: {error}", path.display()))?;
    }
    Ok(kept)
}

/// The names under which a fault of this directory is reported. A Raft log has the account of its
/// stream. The catalog has no names, and neither has a log whose stream has no directory yet.
pub(super) fn as_shown(store: &StoreDirectory, directory: &StreamDirectory) -> StreamDirectory {
    if !store.is_internal(directory) {
        return directory.clone();
    }
    let name = names::of_stream(&StreamDirectory {
        number: LogId::of_directory(directory).stream().0,
        ..directory.clone()
    });
    let accounts = std::fs::read_dir(store.path())
        .into_iter()
        .flatten()
        .flatten();
    let paths = accounts.map(|account| account.path().join("streams").join(&name));
    let mut owners = paths
        .filter(|path| path.exists())
        .filter_map(|path| store.owner_of(&path)?.1);
    let owner = owners.find(|owner| !store.is_internal(owner));
    let names = owner.map(|owner| (owner.account, directory.stream.clone()));
    let (account, stream) = names.unwrap_or_default();
    StreamDirectory {
        account,
        stream,
        number: directory.number,
    }
}

/// Reads one log.
pub(super) fn open(store: &StoreDirectory, found: Found, seed: u64, logger: &Logger) -> Recovered {
    let directory = Arc::new(found.directory);
    let path = store.of(&directory);
    let log = |level: Level, text: &str| {
        let text = format!("Store: {}: {text}", path.display());
        logger.log(Record::new(level, text));
    };
    let bytes = recovery::segments_bytes(&found.files);
    let mut attempts =
        recovery::attempts(&directory, found.files, seed).map(Opening::without_checkpoint);
    let Some(opened) = attempts.find_map(|opening| recovery::read(store, opening, log)) else {
        return offline(Arc::clone(&directory), bytes);
    };
    recovery::tell(&opened, log);
    Recovered {
        directory: Arc::clone(&directory),
        restored: Restored::Read(opened),
    }
}

/// A log that cannot be read.
pub(super) fn offline(directory: Arc<StreamDirectory>, bytes: u64) -> Recovered {
    let unopened = Unopened {
        entry: None,
        bytes,
        outage: Outage::Unreadable,
    };
    Recovered {
        directory,
        restored: Restored::Offline(Box::new(unopened)),
    }
}
