//! Finds the streams of a store, before the server takes clients. *At the start.*
//!
//! A stream whose checkpoint tells its subjects is not read here: its host loads it, at once or
//! when a client asks. Several threads open the others side by side, which are small as a rule.
//! Their logs come out as values, and their hosts take them in.
//!
//! If a segment was changed after a checkpoint that it still fits, another program has done so:
//! then all segments are read.
//!
//! A start removes only what is left of deleted streams, and directories of streams that have
//! no file. A stream that cannot be opened comes out as offline. A second directory of one stream
//! is set aside. The log names all else that is in the store.
//!
//! A log writes its last commit batch again and syncs it before it is used. For many streams that
//! would be many flushes. So the syncs are left out, and one sync of the whole file system follows.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads end before the shards have work"
)]

use super::directory::{CHECKPOINT, Found, Listed, StoreDirectory, find_files};
use super::layers::{LogFile, sweep};
use super::linked;
use super::raft_logs;
use super::removal::{SET_ASIDE, remove_remains, set_aside};
use super::work::{self, Syncs};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_jetstream::catalog::Entry;
use trunkline_jetstream::host::superseded;
use trunkline_jetstream::ids::StreamId;
use trunkline_jetstream::restored::{Outage, Restored, Unopened};
use trunkline_jetstream::stream::UnloadedStream;
use trunkline_log::{
    Checkpoint, FileNumber, Fit, Opened, Opening, Report, SMALL_LOG_BYTES, Step, StreamDirectory,
};
use trunkline_os::logger::Logger;
use trunkline_os::{ownership, progress};
use trunkline_wal::Replay;

/// A stream of the store. If its log could not be opened, its files stay as they are.
#[derive(Debug)]
pub struct Recovered {
    pub directory: Arc<StreamDirectory>,
    pub restored: Restored,
}

/// Streams that are opened at once.
const THREADS: usize = 8;

/// Attempts to open a stream. Without its files, its subjects may be unknown.
pub(super) const ATTEMPTS: usize = 3;

/// Attempts to list the store. Then the server starts without the accounts that are missing.
const LIST_ATTEMPTS: usize = 20;
const LIST_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Opens all streams, and finds their Raft members. Tells the log what an operator should know.
/// `seed` is a secret.
///
/// # Errors
/// When the store cannot be read, or not be made durable.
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
        // No file of an earlier run is left.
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
    let streams: BTreeSet<u64> = streams.chain([StreamId::CATALOG.0]).collect();
    replay.members.retain(|stream, _| streams.contains(stream));
    replay.lost.retain(|stream| streams.contains(stream));
    Ok((recovered, replay))
}

/// A server of a cluster must know all its replicas: it would take a missing one for lost.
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

/// The same for a part of the store, on which no other thread works.
pub fn recover_listed(
    store: &StoreDirectory,
    listed: Listed,
    seed: u64,
    logger: &Logger,
) -> Result<Vec<Recovered>, String> {
    let (begun, shown) = (Instant::now(), store.path().display());
    for path in listed.deleted {
        let _ = remove_remains(&path);
        progress::advance();
    }
    for path in listed.streams.iter().flat_map(|found| &found.unfinished) {
        let _ = fs::remove_file(path);
    }
    for path in listed.foreign {
        tell_foreign(&path, logger);
    }
    let is_internal = |found: &Found| store.is_internal(&found.directory);
    let (mut logs, streams): (Vec<_>, Vec<_>) = listed.streams.into_iter().partition(is_internal);
    let mut rng = Rng::from_seed(seed);
    let mut recovered = open_all(streams, rng.next_u64(), |found, seed| {
        let (fit, checkpoint) = compare_with_checkpoint(store, &found);
        let unread = checkpoint.and_then(|checkpoint| unread(checkpoint, fit, &found));
        unread.or_else(|| open(store, found, fit, seed, logger))
    });
    for (path, error) in listed.unreadable {
        let advice = ownership::advice(&path, &error);
        let text = format!("Store: {} cannot be read: {error}{advice}", path.display());
        logger.log(Record::new(Level::Error, text));
        recovered.extend(unreadable(store, &path));
    }
    if recovered.is_empty() && logs.is_empty() {
        return Ok(recovered);
    }
    let is_internal = |one: &Recovered| store.is_internal(&one.directory);
    let (mut internal, streams): (Vec<_>, Vec<_>) = recovered.into_iter().partition(is_internal);
    let mut recovered = without_superseded(store, streams, logger);
    logs.retain(|log| !raft_logs::is_old(store, &log.directory));
    internal.extend(open_all(logs, rng.next_u64(), |found, seed| {
        Some(raft_logs::open(store, found, seed, logger))
    }));
    let synced = File::open(store.path()).and_then(|root| Ok(rustix::fs::syncfs(root)?));
    synced.map_err(|error| format!("Could not write to the store directory {shown}: {error}"))?;
    progress::advance();
    let (mut count, mut loading, mut unread) = (0, 0, 0);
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

/// Lists the store, and again if not all of it could be read.
fn list(store: &StoreDirectory) -> io::Result<Listed> {
    for _ in 1..LIST_ATTEMPTS {
        match store.list() {
            Ok(listed) if listed.unreadable.is_empty() => return Ok(listed),
            _ => thread::sleep(LIST_AGAIN_AFTER),
        }
    }
    store.list()
}

/// Logs something in the store that is not used.
fn tell_foreign(path: &Path, logger: &Logger) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let what = match &*name {
        "lost+found" => return,
        name if name.contains(SET_ASIDE) => "was set aside by an earlier start",
        _ => "is not part of the store",
    };
    let text = format!("Store: {} {what}, and stays as it is", path.display());
    logger.log(Record::new(Level::Warn, text));
}

/// Opens logs side by side. `open` gets a seed for each.
fn open_all(
    found: Vec<Found>,
    seed: u64,
    open: impl Fn(Found, u64) -> Option<Recovered> + Sync,
) -> Vec<Recovered> {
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
        // A panic ends the process before this.
        results.flatten().flatten().collect()
    })
}

/// Sets each directory aside that gives way to another one of its stream. Returns the others.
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
            "Store: {} is a second directory of its stream, and {fate}",
            path.display()
        );
        logger.log(Record::new(Level::Error, text));
    }
    kept
}

/// The stream or the account whose directory could not be listed.
fn unreadable(store: &StoreDirectory, path: &Path) -> Option<Recovered> {
    Some(match store.owner_of(path)? {
        (_, Some(directory)) if raft_logs::is_old(store, &directory) => return None,
        (_, Some(directory)) if store.is_internal(&directory) => {
            raft_logs::offline(Arc::new(directory), 0)
        }
        (_, Some(directory)) => offline(store, Arc::new(directory), 0, Outage::Unreadable),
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

/// A stream that cannot be used. `bytes` is the length of its files.
fn offline(
    store: &StoreDirectory,
    directory: Arc<StreamDirectory>,
    bytes: u64,
    outage: Outage,
) -> Recovered {
    let unopened = Unopened {
        entry: last_known(store, &directory),
        bytes,
        outage,
    };
    Recovered {
        directory,
        restored: Restored::Offline(Box::new(unopened)),
    }
}

pub(super) fn read_checkpoint(
    store: &StoreDirectory,
    directory: &StreamDirectory,
) -> Option<Checkpoint> {
    let file = LogFile::open(store, &store.of(directory).join(CHECKPOINT), false).ok()?;
    let start = file
        .read(0, u32::try_from(Checkpoint::START_BYTES).ok()?)
        .ok()?;
    let head_bytes = Checkpoint::head_bytes(&start).min(file.length().ok()?);
    let bytes = file.read(0, u32::try_from(head_bytes).ok()?).ok()?;
    Checkpoint::from_bytes(&bytes, directory.number)
}

/// The configuration that a stream had at its last checkpoint.
fn last_known(store: &StoreDirectory, directory: &StreamDirectory) -> Option<Entry> {
    Entry::read(&read_checkpoint(store, directory)?.states())
}

/// How the segments of a stream compare with its checkpoint, and the head of that.
fn compare_with_checkpoint(store: &StoreDirectory, found: &Found) -> (Fit, Option<Checkpoint>) {
    let checkpoint = read_checkpoint(store, &found.directory);
    let fit = match checkpoint
        .as_ref()
        .is_some_and(|own| own.fits(&found.files))
    {
        false => Fit::Behind,
        true if is_touched(store, found) => Fit::Touched,
        true => Fit::Exact,
    };
    (fit, checkpoint)
}

/// Whether a segment may have been changed after the checkpoint was written.
fn is_touched(store: &StoreDirectory, found: &Found) -> bool {
    let path = store.of(&found.directory);
    let time = |file: FileNumber| fs::metadata(path.join(file.name()))?.modified();
    let Ok(written) = time(FileNumber::CHECKPOINT) else {
        return true;
    };
    let mut segments = found.files.iter().filter(|(file, _)| file.is_segment());
    !segments.all(|(file, _)| time(*file).is_ok_and(|changed| changed <= written))
}

pub(super) fn segments_bytes(files: &[(FileNumber, u64)]) -> u64 {
    let segments = files.iter().filter(|(file, _)| file.is_segment());
    segments.map(|(_, length)| length).sum()
}

/// A stream that its host can load.
fn unread(mut checkpoint: Checkpoint, fit: Fit, found: &Found) -> Option<Recovered> {
    let directory = &found.directory;
    let is_large = segments_bytes(&found.files) > SMALL_LOG_BYTES;
    let resting = UnloadedStream::at_start(&checkpoint, fit, is_large, crate::SERVICES)?;
    checkpoint.files.clone_from(&found.files);
    Some(Recovered {
        directory: Arc::new(directory.clone()),
        restored: Restored::Unread(checkpoint, Box::new(resting)),
    })
}

/// Writes the checkpoint of a small stream that was read. A large log writes its own.
fn write_checkpoint(
    store: &StoreDirectory,
    directory: &StreamDirectory,
    path: &Path,
    opened: &Opened,
) -> io::Result<()> {
    let mut files = find_files(store, directory.clone(), path)?.files;
    if segments_bytes(&files) > SMALL_LOG_BYTES {
        return Ok(());
    }
    files.retain(|(file, _)| file.is_segment());
    let checkpoint = Checkpoint::new(files, opened.log.state(), &opened.states);
    let bytes = checkpoint.to_bytes(directory.number);
    let file = path.join(CHECKPOINT);
    // If a crash tears it, its checksum is wrong.
    LogFile::create(store.key(), &file, false)?.write(0, &[bytes.into()])
}

/// Opens one stream. `None` if its directory is set aside.
fn open(
    store: &StoreDirectory,
    found: Found,
    fit: Fit,
    seed: u64,
    logger: &Logger,
) -> Option<Recovered> {
    let directory = Arc::new(found.directory);
    let path = store.of(&directory);
    let log = |level, text: &str| {
        let text = format!("Store: {}: {text}", path.display());
        logger.log(Record::new(level, text));
    };
    let bytes = segments_bytes(&found.files);
    let had_files = !found.files.is_empty();
    let opened = attempts(&directory, found.files, seed)
        .map(|opening| opening.with_fit(fit))
        .find_map(|opening| read(store, opening, log));
    let Some(opened) = opened else {
        return Some(offline(store, directory, bytes, Outage::Unreadable));
    };
    tell(&opened, log);
    let is_damaged = !found.others.is_empty() || opened.report != Report::default();
    if Entry::read(&opened.states).is_none() {
        // The host removes a stream that was never finished, so nothing may speak against that.
        let is_unfinished = opened.states.is_empty()
            && opened.log.state().last == 0
            && !is_damaged
            && find_files(store, (*directory).clone(), &path)
                .is_ok_and(|now| now.others.is_empty() && now.files.is_empty())
            && last_known(store, &directory).is_none();
        if !is_unfinished {
            return Some(offline(store, directory, bytes, Outage::LostConfig));
        }
        if had_files {
            // Damage leaves such files, and so did a crash in a creation in earlier versions.
            let Ok(new) = set_aside(&path) else {
                return Some(offline(store, directory, bytes, Outage::LostConfig));
            };
            let text = format!(
                "its files are empty: its creation was not finished, or they are damaged. It is \
                 set aside as {}",
                new.display()
            );
            log(Level::Error, &text);
            return None;
        }
        log(
            Level::Info,
            "its creation was not finished, and it is removed",
        );
    } else if !is_damaged && fit != Fit::Exact && !opened.log.files().has_erasures() {
        // Without a checkpoint, the next start reads the files again.
        let _ = write_checkpoint(store, &directory, &path, &opened);
    }
    Some(Recovered {
        directory,
        restored: Restored::Read(opened),
    })
}

/// The openings to try for one log.
pub(super) fn attempts(
    directory: &Arc<StreamDirectory>,
    files: Vec<(FileNumber, u64)>,
    seed: u64,
) -> impl Iterator<Item = Opening> {
    // An attempt that has failed may have changed the files.
    let first = Opening::new(Arc::clone(directory), files, 1, seed);
    let later = (1..ATTEMPTS).map(move |_| Opening::listing(Arc::clone(directory), seed));
    std::iter::once(first).chain(later)
}

/// Does the work of an opening. `None` if some of it fails.
pub(super) fn read(
    store: &StoreDirectory,
    mut opening: Opening,
    log: impl Fn(Level, &str),
) -> Option<Box<Opened>> {
    loop {
        let mut orders = Vec::new();
        opening.take_orders(&mut orders);
        for chain in linked::chains(orders) {
            let report = |path: &Path, error: io::Error| {
                log(
                    Level::Error,
                    &format!("{error}{}", ownership::advice(path, &error)),
                );
            };
            for (ticket, result) in work::perform(store, Syncs::ByCaller, chain, report) {
                opening.completed(ticket, result);
                progress::advance();
            }
        }
        match opening.step() {
            Step::More | Step::Waiting => {}
            Step::Failed(_) => return None,
            Step::Done(opened) => return Some(opened),
        }
    }
}

/// Logs what is damaged.
pub(super) fn tell(opened: &Opened, log: impl Fn(Level, &str)) {
    let report = &opened.report;
    let fate = match opened.states.contains_key(trunkline_log::MARK_STATE) {
        true => "on this replica",
        false => "and lost",
    };
    for range in &report.lost {
        let (first, last) = (range.start(), range.end());
        log(
            Level::Error,
            &format!("messages {first} to {last} are damaged {fate}"),
        );
    }
    for (file, bytes) in &report.damaged {
        let text = format!("{} has {bytes} damaged bytes", file.name());
        log(Level::Error, &text);
    }
    for file in &report.missing {
        log(Level::Error, &format!("{} is missing", file.name()));
    }
    for file in &report.unexpected {
        let name = file.name();
        let text =
            format!("the stream has gone on without {name}, which is set aside as *.damaged");
        log(Level::Warn, &text);
    }
    for file in &report.quarantined {
        let text = format!(
            "{} is no part of the stream, and was renamed to *.damaged",
            file.name()
        );
        log(Level::Warn, &text);
    }
}
