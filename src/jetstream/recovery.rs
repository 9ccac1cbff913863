//! Decides what startup does with each directory of the store. *At startup.*
//!
//! All I/O goes through [`StreamFiles`]. The crate `disk` implements it on the file system, and the
//! simulator on its simulated disks, so both run this code.
//!
//! A stream whose checkpoint (a saved summary of its state) contains its subjects is not read here.
//! Its shard loads it later, either right after startup or on demand. If a segment is newer than a
//! checkpoint that still matches it, another program has modified it. All segments are then read. A
//! stream that cannot be opened is returned as offline.

use crate::catalog::Entry;
use crate::ids::StreamId;
use crate::restored::{OfflineStream, Outage, Restored};
use crate::stream::UnloadedStream;
use crate::stream::service::Services;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::log::Level;
use trunkline_log::{
    Checkpoint, CheckpointMatch, DamageReport, FileNumber, LogOpener, OpenedLog, SMALL_LOG_BYTES,
    StreamDirectory,
};
use trunkline_wal::Replay;

/// The directory of one stream, or of the catalog.
pub trait StreamFiles {
    fn directory(&self) -> &Arc<StreamDirectory>;

    /// Lists the directory. Returns `None` if the directory cannot be read.
    fn list(&self) -> Option<Listing>;

    /// Reads the checkpoint. Returns `None` if the checkpoint is missing or corrupt.
    fn read_checkpoint(&self) -> Option<Checkpoint>;

    /// Replaces the checkpoint. A failure only makes the next startup slower.
    fn write_checkpoint(&mut self, bytes: Vec<u8>);

    /// Whether any of these segments may have been modified after the checkpoint was written.
    fn is_modified(&self, files: &[(FileNumber, u64)]) -> bool;

    /// Performs the I/O for `opening`. Returns `None` if any of it fails.
    fn open(&mut self, opening: LogOpener) -> Option<Box<OpenedLog>>;

    /// Renames the directory, so that later startups ignore it. Returns its new path.
    fn set_aside(&mut self) -> Option<String>;

    /// Logs a line about the directory.
    fn log(&self, level: Level, text: &str);

    /// Whether a log with these files is large enough to write its own checkpoints.
    fn is_large(&self, files: &[(FileNumber, u64)]) -> bool {
        segments_bytes(files) > SMALL_LOG_BYTES
    }
}

/// The contents of a stream's directory.
#[derive(Debug)]
pub struct Listing {
    /// The log's files, with their lengths.
    pub files: Vec<(FileNumber, u64)>,
    /// Whether there are other files too, such as corrupt segments that were renamed.
    pub has_other_files: bool,
}

/// Number of attempts to open a log. Retrying is worthwhile because, without its files, a stream's
/// subjects may be unknown.
pub const MAX_OPEN_ATTEMPTS: usize = 3;

pub fn segments_bytes(files: &[(FileNumber, u64)]) -> u64 {
    let segments = files.iter().filter(|(file, _)| file.is_segment());
    segments.map(|(_, length)| length).sum()
}

/// Recovers one stream. Returns `None` if its directory was set aside. `seed` must be secret.
pub fn recover_stream(
    stream: &mut impl StreamFiles,
    listing: Listing,
    services: Services,
    seed: u64,
) -> Option<Restored> {
    let files = &listing.files;
    let checkpoint = stream.read_checkpoint();
    let checkpoint_match = match &checkpoint {
        Some(saved) if saved.matches_files(files) && stream.is_modified(files) => {
            CheckpointMatch::ModifiedExternally
        }
        Some(saved) if saved.matches_files(files) => CheckpointMatch::Exact,
        _ => CheckpointMatch::Behind,
    };

    // Leave the stream unread, if its checkpoint allows that.
    if let Some(mut checkpoint) = checkpoint
        && let Some(unloaded) = UnloadedStream::at_startup(
            &checkpoint,
            checkpoint_match,
            stream.is_large(files),
            services,
        )
    {
        checkpoint.files = listing.files;
        return Some(Restored::Unread(checkpoint, Box::new(unloaded)));
    }

    let configure = |opener: LogOpener| opener.with_checkpoint_match(checkpoint_match);
    let Some(opened) = read_log(stream, files.clone(), seed, configure) else {
        let bytes = segments_bytes(files);
        return Some(offline_result(stream, bytes, Outage::Unreadable));
    };
    let is_damaged = listing.has_other_files || opened.report != DamageReport::default();
    if Entry::read(&opened.states).is_none() {
        return recover_without_config(stream, opened, files, is_damaged);
    }

    if !is_damaged
        && checkpoint_match != CheckpointMatch::Exact
        && !opened.log.files().has_erasures()
    {
        write_checkpoint(stream, &opened);
    }
    Some(Restored::Read(opened))
}

/// Recovers the catalog, which is always read in full.
pub fn recover_catalog(catalog: &mut impl StreamFiles, listing: Listing, seed: u64) -> Restored {
    let bytes = segments_bytes(&listing.files);
    match read_log(catalog, listing.files, seed, LogOpener::without_checkpoint) {
        Some(opened) => Restored::Read(opened),
        None => offline_result(catalog, bytes, Outage::Unreadable),
    }
}

/// Drops the Raft members whose streams have no directory.
pub fn retain_members(replay: &mut Replay, streams: impl Iterator<Item = u64>) {
    let streams: BTreeSet<u64> = streams
        .chain([StreamId::CATALOG.0, StreamId::PROMISE.0])
        .collect();
    replay.members.retain(|stream, _| streams.contains(stream));
    replay.lost.retain(|stream| streams.contains(stream));
}

/// Opens a log, and logs its damage. `configure` adjusts each attempt.
pub fn read_log(
    stream: &mut impl StreamFiles,
    files: Vec<(FileNumber, u64)>,
    seed: u64,
    configure: impl Fn(LogOpener) -> LogOpener,
) -> Option<Box<OpenedLog>> {
    let directory = Arc::clone(stream.directory());
    let first_attempt = LogOpener::new(Arc::clone(&directory), files, 1, seed);
    // A failed attempt may have changed the files, so each retry lists the directory again.
    let retries =
        (1..MAX_OPEN_ATTEMPTS).map(|_| LogOpener::from_directory(Arc::clone(&directory), seed));
    let mut attempts = std::iter::once(first_attempt).chain(retries);

    let opened = attempts.find_map(|opening| stream.open(configure(opening)))?;
    log_damage(&opened, |level, text| stream.log(level, text));
    Some(opened)
}

/// Builds the result for a stream that cannot be used. `bytes` is the total length of its files.
pub fn offline_result(stream: &impl StreamFiles, bytes: u64, outage: Outage) -> Restored {
    Restored::Offline(Box::new(OfflineStream {
        entry: last_known_entry(stream),
        bytes,
        outage,
    }))
}

/// The configuration that a stream had at its last checkpoint.
fn last_known_entry(stream: &impl StreamFiles) -> Option<Entry> {
    Entry::read(&stream.read_checkpoint()?.states())
}

/// Handles a log that has no configuration. If it is returned as read, it is deleted as an
/// unfinished creation. So if there is any sign of data, it is returned as offline instead.
fn recover_without_config(
    stream: &mut impl StreamFiles,
    opened: Box<OpenedLog>,
    files: &[(FileNumber, u64)],
    is_damaged: bool,
) -> Option<Restored> {
    let is_empty = |listing: Listing| !listing.has_other_files && listing.files.is_empty();
    let is_unfinished = opened.states.is_empty()
        && opened.log.state().last == 0
        && !is_damaged
        && stream.list().is_some_and(is_empty)
        && last_known_entry(stream).is_none();

    if is_unfinished && files.is_empty() {
        let text = "its creation was not completed, so it is removed";
        stream.log(Level::Info, text);
        return Some(Restored::Read(opened));
    }

    // Corruption can leave empty files, and in earlier releases so could a crash during creation.
    if is_unfinished && let Some(path) = stream.set_aside() {
        let text = format!(
            "its files are empty: its creation was not completed, or they are damaged. It is set \
             aside as {path}"
        );
        stream.log(Level::Error, &text);
        return None;
    }

    let bytes = segments_bytes(files);
    Some(offline_result(stream, bytes, Outage::LostConfig))
}

/// Writes a small stream's checkpoint, so that the next startup need not read the stream.
fn write_checkpoint(stream: &mut impl StreamFiles, opened: &OpenedLog) {
    let Some(Listing { mut files, .. }) = stream.list() else {
        return;
    };
    if stream.is_large(&files) {
        return;
    }

    files.retain(|(file, _)| file.is_segment());
    let checkpoint = Checkpoint::new(files, opened.log.state(), &opened.states);
    stream.write_checkpoint(checkpoint.to_bytes(stream.directory().number));
}

fn log_damage(opened: &OpenedLog, log: impl Fn(Level, &str)) {
    let report = &opened.report;
    let is_replica = opened.states.contains_key(trunkline_log::APPLIED_STATE);
    let consequence = if is_replica {
        "on this replica"
    } else {
        "and lost"
    };

    for range in &report.lost {
        let first = range.start();
        let last = range.end();
        let text = if first == last {
            format!("message {first} is damaged {consequence}")
        } else {
            format!("messages {first} to {last} are damaged {consequence}")
        };
        log(Level::Error, &text);
    }

    for (file, bytes) in &report.damaged {
        let text = format!("{} has {bytes} damaged bytes", file.name());
        log(Level::Error, &text);
    }
    for file in &report.missing {
        log(Level::Error, &format!("{} is missing", file.name()));
    }
    // A replica gets a new copy instead.
    if report.may_lack_removals() && !is_replica {
        log(Level::Error, DamageReport::LOST_REMOVAL_TEXT);
    }

    for file in &report.unexpected {
        let name = file.name();
        let text = format!("the stream continued without {name}, which is set aside as *.damaged");
        log(Level::Warn, &text);
    }
    for file in &report.quarantined {
        let name = file.name();
        let text = format!("{name} is not part of the stream, and was renamed to *.damaged");
        log(Level::Warn, &text);
    }
}
