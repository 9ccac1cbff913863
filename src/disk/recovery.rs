//! Recovers a store's streams before the server accepts clients. *At startup.*
//!
//! Several threads recover streams in parallel, following the rules of
//! [`trunkline_jetstream::recovery`]. The opened logs are returned as values, and handed to their
//! hosts (the parts of JetStream that run the streams on each shard).
//!
//! Startup removes only the remains of deleted streams, and stream directories without any file. A
//! duplicate directory of a stream is set aside. Any other unexpected path in the store is only
//! reported in the server's log.
//!
//! Before a log is used, it rewrites its last commit batch, which must then be made durable. One
//! fsync per stream would be slow, so a single `syncfs` covers all streams instead.
//!
//! Of two directories of one stream, a replica is preferred to a copy that was never in a cluster.
//! Otherwise the one created last is used. A stream whose files are all empty is set aside.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads end before the shards have work"
)]

use super::directory::{StoreDirectory, StoreListing, StreamListing};
use super::layers::sweep;
use super::raft_logs;
use super::removal::{SET_ASIDE_SUFFIX, remove_leftovers, set_aside};
use super::stream_files::DiskFiles;
use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_jetstream::host::superseded;
use trunkline_jetstream::recovery::{
    StreamFiles, offline_result, recover_catalog, recover_stream, retain_members,
};
use trunkline_jetstream::restored::{Outage, Restored};
use trunkline_log::StreamDirectory;
use trunkline_os::logger::Logger;
use trunkline_os::{ownership, progress};
use trunkline_wal::Replay;

/// A recovered stream. If its log could not be opened, its files are left untouched.
#[derive(Debug)]
pub struct Recovered {
    pub directory: Arc<StreamDirectory>,
    pub restored: Restored,
}

/// Number of streams opened in parallel.
const THREADS: usize = 8;

/// Maximum number of attempts to list the store. After the last one, the server starts without the
/// unreadable accounts.
const LIST_ATTEMPTS: usize = 20;
const LIST_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Opens all streams and finds their Raft members, logging anything that an operator should know.
/// `seed` must be secret.
///
/// # Errors
/// Fails if the store cannot be read or synced.
pub fn recover(
    store: &StoreDirectory,
    seed: u64,
    logger: &Logger,
) -> Result<(Vec<Recovered>, Replay), String> {
    let store_path = store.path().display();
    let to_message =
        |error: io::Error| format!("Could not read the store directory {store_path}: {error}");

    let mut replay = super::replay::replay(store, logger)?;
    sweep::run(store, logger)?;
    let store_listing = list_with_retries(store).map_err(to_message)?;
    if store.is_replicated() {
        check_accounts_listed(store, &store_listing)?;
    }
    let recovered = recover_listed(store, store_listing, seed, logger)?;

    if store.is_replicated() {
        let streams = recovered.iter().map(|entry| entry.directory.number);
        retain_members(&mut replay, streams);
    } else {
        // On a standalone server, no WAL file of an earlier run remains, so only the run number is
        // kept.
        replay = Replay {
            run: replay.run,
            ..Replay::default()
        };
    }
    Ok((recovered, replay))
}

/// Fails if an account's directory could not be listed. A clustered server must find all its
/// replicas, or it would treat a missing one as lost.
pub(super) fn check_accounts_listed(
    store: &StoreDirectory,
    store_listing: &StoreListing,
) -> Result<(), String> {
    let mut unreadable = store_listing.unreadable.iter();
    let first = unreadable.find(|(path, _)| matches!(store.owner_of(path), Some((_, None))));
    let Some((path, error)) = first else {
        return Ok(());
    };

    let advice = ownership::advice(path, error);
    Err(format!(
        "Could not list {}: {error}{advice}. A server of a cluster needs the directories of all \
         accounts",
        path.display()
    ))
}

/// Recovers the streams in `store_listing`, which no other thread may be using.
pub fn recover_listed(
    store: &StoreDirectory,
    store_listing: StoreListing,
    seed: u64,
    logger: &Logger,
) -> Result<Vec<Recovered>, String> {
    let started_at = Instant::now();
    let store_path = store.path().display();

    for path in store_listing.deleted {
        let _ = remove_leftovers(&path);
        progress::advance();
    }
    for stream_listing in &store_listing.streams {
        for path in &stream_listing.temp_files {
            let _ = fs::remove_file(path);
        }
    }
    for path in store_listing.foreign {
        log_foreign_path(&path, logger);
    }

    let is_internal = |stream_listing: &StreamListing| store.is_internal(&stream_listing.directory);
    let (mut internal_listings, streams): (Vec<_>, Vec<_>) =
        store_listing.streams.into_iter().partition(is_internal);
    let mut rng = Rng::from_seed(seed);
    let recover_one = |stream_listing: StreamListing, seed: u64| {
        let listing = stream_listing.listing();
        let mut files = DiskFiles::new(store, stream_listing.directory, logger);
        let directory = Arc::clone(files.directory());
        let restored = if store.is_internal(&directory) {
            recover_catalog(&mut files, listing, seed)
        } else {
            recover_stream(&mut files, listing, crate::SERVICES, seed)?
        };
        Some(Recovered {
            directory,
            restored,
        })
    };
    let mut recovered = open_all(streams, rng.next_u64(), recover_one);

    for (path, error) in store_listing.unreadable {
        let advice = ownership::advice(&path, &error);
        let text = format!("Store: {} cannot be read: {error}{advice}", path.display());
        logger.log(Record::new(Level::Error, text));
        recovered.extend(unreadable_placeholder(store, &path, logger));
    }
    if recovered.is_empty() && internal_listings.is_empty() {
        return Ok(recovered);
    }

    let is_internal = |entry: &Recovered| store.is_internal(&entry.directory);
    let (mut internal, streams): (Vec<_>, Vec<_>) = recovered.into_iter().partition(is_internal);
    let mut recovered = set_aside_superseded(store, streams, logger);
    internal_listings.retain(|log| !raft_logs::is_legacy(store, &log.directory));
    internal.extend(open_all(internal_listings, rng.next_u64(), recover_one));

    let synced = File::open(store.path()).and_then(|root| Ok(rustix::fs::syncfs(root)?));
    synced
        .map_err(|error| format!("Could not write to the store directory {store_path}: {error}"))?;
    progress::advance();

    log_restored(store, &recovered, started_at, logger);
    recovered.append(&mut internal);
    Ok(recovered)
}

/// Logs how many streams were restored, and how many of them are not loaded yet.
fn log_restored(
    store: &StoreDirectory,
    streams: &[Recovered],
    started_at: Instant,
    logger: &Logger,
) {
    let mut count = 0;
    let mut loading_count = 0;
    let mut deferred_count = 0;
    for entry in streams {
        match &entry.restored {
            Restored::Unread(_, state) if state.loads_at_startup.is_some() => loading_count += 1,
            Restored::Unread(..) => deferred_count += 1,
            Restored::Read(_) => {}
            _ => continue,
        }
        count += 1;
    }

    let store_path = store.path().display();
    let seconds = started_at.elapsed().as_secs_f64();
    let noun = if count == 1 { "stream" } else { "streams" };
    let mut text = format!("Restored {count} {noun} from {store_path} in {seconds:.3} s");
    if loading_count > 0 {
        text += &format!("; {loading_count} still loading in the background");
    }
    if deferred_count > 0 {
        text += &format!("; {deferred_count} to be loaded on first use");
    }
    logger.log(Record::new(Level::Info, text));
}

/// Lists the store, retrying while parts of it are unreadable.
fn list_with_retries(store: &StoreDirectory) -> io::Result<StoreListing> {
    for _ in 1..LIST_ATTEMPTS {
        match store.list() {
            Ok(store_listing) if store_listing.unreadable.is_empty() => return Ok(store_listing),
            _ => thread::sleep(LIST_RETRY_INTERVAL),
        }
    }
    store.list()
}

/// Logs an unused path in the store.
fn log_foreign_path(path: &Path, logger: &Logger) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let description = match &*name {
        "lost+found" => return,
        name if name.contains(SET_ASIDE_SUFFIX) => "was set aside by an earlier start",
        _ => "is not part of the store",
    };
    let text = format!(
        "Store: {} {description}, and is left unchanged",
        path.display()
    );
    logger.log(Record::new(Level::Warn, text));
}

/// Opens logs in parallel, passing `open` a separate seed for each.
fn open_all(
    found: Vec<StreamListing>,
    seed: u64,
    open: impl Fn(StreamListing, u64) -> Option<Recovered> + Sync,
) -> Vec<Recovered> {
    // The threads share one queue of listings, paired with the generator of their seeds.
    let threads = THREADS.min(found.len());
    let found = Mutex::new((found, Rng::from_seed(seed)));
    let next_job = || {
        let (listings, rng) = &mut *found.lock().unwrap_or_else(PoisonError::into_inner);
        Some((listings.pop()?, rng.next_u64()))
    };
    let worker = || {
        let mut recovered = Vec::new();
        while let Some((found, seed)) = next_job() {
            recovered.extend(open(found, seed));
            progress::advance();
        }
        recovered
    };

    thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        // The first `flatten` drops the errors of `join`. There are none, because a panic would
        // already have ended the process.
        results.flatten().flatten().collect()
    })
}

/// Sets aside each directory that another directory of the same stream supersedes. Returns the
/// rest.
fn set_aside_superseded(
    store: &StoreDirectory,
    streams: Vec<Recovered>,
    logger: &Logger,
) -> Vec<Recovered> {
    let entries = streams.iter();
    let superseded = superseded(entries.map(|entry| (&*entry.directory, &entry.restored)));

    let mut remaining = Vec::new();
    for (index, entry) in streams.into_iter().enumerate() {
        if !superseded.contains(&index) {
            remaining.push(entry);
            continue;
        }

        let path = store.stream_path(&entry.directory);
        let outcome = match set_aside(&path) {
            Ok(new_path) => format!("is set aside as {}", new_path.display()),
            Err(error) => format!("is not used. It could not be set aside: {error}"),
        };
        let text = format!(
            "Store: {} is a duplicate directory for its stream, and {outcome}",
            path.display()
        );
        logger.log(Record::new(Level::Error, text));
    }
    remaining
}

/// Builds a placeholder for a stream or account whose directory could not be listed.
fn unreadable_placeholder(
    store: &StoreDirectory,
    path: &Path,
    logger: &Logger,
) -> Option<Recovered> {
    Some(match store.owner_of(path)? {
        (_, Some(directory)) if raft_logs::is_legacy(store, &directory) => return None,
        (_, Some(directory)) => {
            let files = DiskFiles::new(store, directory, logger);
            Recovered {
                directory: Arc::clone(files.directory()),
                restored: offline_result(&files, 0, Outage::Unreadable),
            }
        }
        (account, None) => Recovered {
            directory: Arc::new(StreamDirectory {
                account,
                stream: String::new(),
                number: 0,
            }),
            restored: Restored::Unlisted,
        },
    })
}
