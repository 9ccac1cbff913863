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
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads end before the shards have work"
)]

use super::directory::{Found, Listed, StoreDirectory};
use super::layers::sweep;
use super::raft_logs;
use super::removal::{SET_ASIDE, remove_remains, set_aside};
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
    StreamFiles, offline, recover_catalog, recover_stream, retain_members,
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
const LIST_AGAIN_AFTER: Duration = Duration::from_millis(50);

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
    let shown = store.path().display();
    let failed = |error: io::Error| format!("Could not read the store directory {shown}: {error}");
    let mut replay = super::replay::replay(store, logger)?;
    sweep::run(store, logger)?;
    let listed = list(store).map_err(failed)?;
    if store.is_replicated() {
        check_accounts_listed(store, &listed)?;
    }
    let recovered = recover_listed(store, listed, seed, logger)?;
    if !store.is_replicated() {
        // On a standalone server, no WAL file of an earlier run remains, so only the run number is
        // kept.
        let run = replay.run;
        return Ok((
            recovered,
            Replay {
                run,
                ..Replay::default()
            },
        ));
    }
    let streams = recovered.iter().map(|one| one.directory.number);
    retain_members(&mut replay, streams);
    Ok((recovered, replay))
}

/// Fails if an account's directory could not be listed. A clustered server must find all its
/// replicas, or it would treat a missing one as lost.
pub(super) fn check_accounts_listed(store: &StoreDirectory, listed: &Listed) -> Result<(), String> {
    let is_account = |path: &Path| matches!(store.owner_of(path), Some((_, None)));
    let Some((path, error)) = listed.unreadable.iter().find(|(path, _)| is_account(path)) else {
        return Ok(());
    };
    let advice = ownership::advice(path, error);
    Err(format!(
        "Could not list {}: {error}{advice}. A server of a cluster needs the directories of all \
         accounts",
        path.display()
    ))
}

/// Recovers the streams in `listed`, which no other thread may be using.
pub fn recover_listed(
    store: &StoreDirectory,
    listed: Listed,
    seed: u64,
    logger: &Logger,
) -> Result<Vec<Recovered>, String> {
    let begun = Instant::now();
    let shown = store.path().display();
    for path in listed.deleted {
        let _ = remove_remains(&path);
        progress::advance();
    }
    for path in listed.streams.iter().flat_map(|found| &found.unfinished) {
        let _ = fs::remove_file(path);
    }
    for path in listed.foreign {
        log_foreign_path(&path, logger);
    }
    let is_internal = |found: &Found| store.is_internal(&found.directory);
    let (mut logs, streams): (Vec<_>, Vec<_>) = listed.streams.into_iter().partition(is_internal);
    let mut rng = Rng::from_seed(seed);
    let recover_one = |found: Found, seed: u64| {
        let listing = found.listing();
        let mut files = DiskFiles::new(store, found.directory, logger);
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
    for (path, error) in listed.unreadable {
        let advice = ownership::advice(&path, &error);
        let text = format!("Store: {} cannot be read: {error}{advice}", path.display());
        logger.log(Record::new(Level::Error, text));
        recovered.extend(unreadable(store, &path, logger));
    }
    if recovered.is_empty() && logs.is_empty() {
        return Ok(recovered);
    }
    let is_internal = |one: &Recovered| store.is_internal(&one.directory);
    let (mut internal, streams): (Vec<_>, Vec<_>) = recovered.into_iter().partition(is_internal);
    let mut recovered = without_superseded(store, streams, logger);
    logs.retain(|log| !raft_logs::is_old(store, &log.directory));
    internal.extend(open_all(logs, rng.next_u64(), recover_one));
    let synced = File::open(store.path()).and_then(|root| Ok(rustix::fs::syncfs(root)?));
    synced.map_err(|error| format!("Could not write to the store directory {shown}: {error}"))?;
    progress::advance();
    let mut count = 0;
    let mut loading = 0;
    let mut unread = 0;
    for one in &recovered {
        match &one.restored {
            Restored::Unread(_, resting) if resting.loads_at_once.is_some() => loading += 1,
            Restored::Unread(..) => unread += 1,
            Restored::Read(_) => {}
            _ => continue,
        }
        count += 1;
    }
    let rest = [
        (loading, "are read now"),
        (unread, "are read when a client asks for them"),
    ];
    let rest = rest.into_iter().filter(|(count, _)| *count > 0);
    let rest = rest.map(|(count, what)| format!("; {count} of them {what}"));
    let rest = rest.collect::<Vec<_>>().concat();
    let seconds = begun.elapsed().as_secs_f64();
    let text = format!("Restored {count} streams from {shown} in {seconds:.3} s{rest}");
    logger.log(Record::new(Level::Info, text));
    recovered.append(&mut internal);
    Ok(recovered)
}

/// Lists the store, retrying while parts of it are unreadable.
fn list(store: &StoreDirectory) -> io::Result<Listed> {
    for _ in 1..LIST_ATTEMPTS {
        match store.list() {
            Ok(listed) if listed.unreadable.is_empty() => return Ok(listed),
            _ => thread::sleep(LIST_AGAIN_AFTER),
        }
    }
    store.list()
}

/// Logs an unused path in the store.
fn log_foreign_path(path: &Path, logger: &Logger) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let what = match &*name {
        "lost+found" => return,
        name if name.contains(SET_ASIDE) => "was set aside by an earlier start",
        _ => "is not part of the store",
    };
    let text = format!("Store: {} {what}, and is left unchanged", path.display());
    logger.log(Record::new(Level::Warn, text));
}

/// Opens logs in parallel, passing `open` a separate seed for each.
fn open_all(
    found: Vec<Found>,
    seed: u64,
    open: impl Fn(Found, u64) -> Option<Recovered> + Sync,
) -> Vec<Recovered> {
    // The threads share one queue of listings, paired with the generator of their seeds.
    let threads = THREADS.min(found.len());
    let found = Mutex::new((found, Rng::from_seed(seed)));
    let next = || {
        let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
        let seed = found.1.next_u64();
        found.0.pop().map(|found| (found, seed))
    };
    let work = || {
        let mut recovered = Vec::new();
        while let Some((found, seed)) = next() {
            recovered.extend(open(found, seed));
            progress::advance();
        }
        recovered
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        // The first `flatten` drops the errors of `join`. There are none, because a panic would
        // already have ended the process.
        results.flatten().flatten().collect()
    })
}

/// Sets aside each directory that another directory of the same stream supersedes. Returns the
/// rest.
fn without_superseded(
    store: &StoreDirectory,
    all: Vec<Recovered>,
    logger: &Logger,
) -> Vec<Recovered> {
    let superseded = superseded(all.iter().map(|one| (&*one.directory, &one.restored)));
    let mut kept = Vec::new();
    for (place, one) in all.into_iter().enumerate() {
        if !superseded.contains(&place) {
            kept.push(one);
            continue;
        }
        let path = store.of(&one.directory);
        let fate = match set_aside(&path) {
            Ok(new) => format!("is set aside as {}", new.display()),
            Err(error) => format!("is not used. It could not be set aside: {error}"),
        };
        let text = format!(
            "Store: {} is a duplicate directory for its stream, and {fate}",
            path.display()
        );
        logger.log(Record::new(Level::Error, text));
    }
    kept
}

/// Builds a placeholder for a stream or account whose directory could not be listed.
fn unreadable(store: &StoreDirectory, path: &Path, logger: &Logger) -> Option<Recovered> {
    Some(match store.owner_of(path)? {
        (_, Some(directory)) if raft_logs::is_old(store, &directory) => return None,
        (_, Some(directory)) => {
            let files = DiskFiles::new(store, directory, logger);
            Recovered {
                directory: Arc::clone(files.directory()),
                restored: offline(&files, 0, Outage::Unreadable),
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
