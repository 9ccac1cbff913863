//! The `$RAFT` directories in a clustered store: the catalog, and the Raft logs of stores that
//! predate the WAL. *At startup, and on threads that may block.*
//!
//! Each directory holds a log that has only named states and no stream configuration. Such a log is
//! always read in full. [`LogId`] identifies a directory's log.

use super::directory::{StoreDirectory, find_files};
use super::names;
use super::offline::check::{LogFiles, check_log};
use super::replay::{PathError, Replay};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use trunkline_base::ids::RAFT_ACCOUNT;
use trunkline_consensus::legacy_logs;
use trunkline_jetstream::ids::LogId;
use trunkline_jetstream::recovery;
use trunkline_log::StreamDirectory;
use trunkline_os::progress;
use trunkline_wal::Member;

fn raft_streams_dir(store: &StoreDirectory) -> PathBuf {
    store.account_path(RAFT_ACCOUNT).join("streams")
}

/// Whether `directory` holds a Raft log of an earlier format.
pub(super) fn is_legacy(store: &StoreDirectory, directory: &StreamDirectory) -> bool {
    store.is_internal(directory) && matches!(LogId::from_directory(directory), LogId::Raft(_))
}

/// The directories of the Raft logs.
pub(super) fn list(store: &StoreDirectory) -> io::Result<Vec<StreamDirectory>> {
    if !store.is_replicated() {
        return Ok(Vec::new());
    }
    let entries = match fs::read_dir(raft_streams_dir(store)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut directories = Vec::new();
    for entry in entries {
        let directory = names::stream(RAFT_ACCOUNT, &entry?.file_name().to_string_lossy());
        directories.extend(directory.filter(|candidate| is_legacy(store, candidate)));
    }
    Ok(directories)
}

/// Reads each Raft log's member (this server's vote and entries in the group), keyed by stream
/// number. A damaged log yields `None`. Modifies nothing.
pub(super) fn read_all(
    store: &StoreDirectory,
    replay: &Replay,
) -> Result<BTreeMap<u64, Option<Member>>, PathError> {
    let mut members = BTreeMap::new();
    for directory in list(store).map_err(|error| (raft_streams_dir(store), error))? {
        let path = &store.stream_path(&directory);
        if path.join(super::removal::DELETED_FILE).exists() {
            continue;
        }

        let files = LogFiles {
            store,
            path,
            replay,
        };
        let open = |_| check_log(find_files(store, directory.clone(), path).ok()?, files).opened;
        let opened = (0..recovery::MAX_OPEN_ATTEMPTS).find_map(open);
        let stream = LogId::from_directory(&directory).stream();
        members.insert(stream.0, opened.as_ref().and_then(legacy_logs::read));
        progress::advance();
    }
    Ok(members)
}

/// Removes the Raft logs. A WAL supersedes them, so a crash may safely leave any subset.
pub(super) fn remove_all(store: &StoreDirectory) -> io::Result<()> {
    let directories = list(store)?;
    for directory in &directories {
        fs::remove_dir_all(store.stream_path(directory))?;
        progress::advance();
    }

    if directories.is_empty() {
        Ok(())
    } else {
        File::open(raft_streams_dir(store))?.sync_all()
    }
}

/// Returns the account and stream names under which a failed read or write in this directory is
/// reported. Both names are empty for the catalog.
pub(super) fn display_directory(
    store: &StoreDirectory,
    directory: &StreamDirectory,
) -> StreamDirectory {
    if store.is_internal(directory) {
        StreamDirectory {
            account: String::new(),
            stream: String::new(),
            number: directory.number,
        }
    } else {
        directory.clone()
    }
}
