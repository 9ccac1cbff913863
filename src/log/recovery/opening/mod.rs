//! Opens a log from its files. *Control path.*
//!
//! The log's owner lists the stream's directory, executes the file operations, and calls
//! [`LogOpener::step`] until the log is ready. Segments are read in order, starting from the
//! checkpoint if there is a usable one (`opening/restoring.rs`).
//!
//! ```text
//!                        no usable checkpoint          next segment
//!                    ┌──────────────────────────────┐  ┌───────────┐
//!                    │                              ▼  ▼           │
//! Listing ► Headers ─┴► Checkpoint ► Restoring ─► Content ──► Records ──► Sync ──► done
//!                                                              │   ▲
//!                                                              ▼   │
//!                                                           MoreRecords
//! ```
//!
//! Invariants:
//!
//! - The log ends up as it was after one of its commit batches: the last durable one, or one that
//!   was in flight.
//! - Before the log is returned, its last batch is rewritten and fsynced. That batch may exist only
//!   in the page cache, and anything exposed must be durable. An fsync alone would not suffice,
//!   because after an earlier failed fsync, the kernel considers the pages clean. A log that
//!   exactly matches its checkpoint needs none of this.
//! - No file is removed just because it is unknown. Files that were never written, and unfinished
//!   compaction copies, are removed. All others are quarantined.
//! - Any state that damage or a missing file may have affected is reported. See `suspect_states.rs`
//!   and `manifest.rs`.
//! - No sequence covered by the end mark (the record of the last clean stop) is reused. A damaged
//!   last segment gets no more records.
//! - A length from a file is checked against the remaining bytes before it is used.

mod finishing;
mod indexing;
mod planning;
mod replaying;
mod resuming;

use super::holes::FoundHoles;
use super::suspect_states::SuspectStates;
use super::torn_erasures::TornErasures;
use crate::Sequence;
use crate::files::Files;
use crate::format::body::BodyReader;
use crate::format::checkpoint::{Fit, SavedState};
use crate::format::file_op::{
    FileError, FileNumber, FileOp, FileResult, StreamDirectory, Ticket, Work,
};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::manifest::Manifest;
use crate::format::record::{COMMIT_BYTES, Commit, Salt, length};
use crate::log::Log;
use crate::messages::segment::{Segment, SegmentFile};
use crate::report::{FileOffset, Report};
use bytes::Bytes;
use indexing::IndexProgress;
use replaying::Records;
use resuming::Resuming;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::cold::SortCold;

/// A log that is being opened.
#[derive(Debug)]
pub struct Opening {
    directory: Arc<StreamDirectory>,
    first: Sequence,
    seed: u64,
    next_number: u32,
    next_ticket: u64,
    orders: Vec<FileOp>,
    /// The operations in flight, each with its index in `results`.
    out: BTreeMap<Ticket, usize>,
    /// The results of this phase's operations.
    results: Vec<FileResult>,
    phase: Phase,
    files: VecDeque<File>,
    log: Option<Log>,
    /// Whether the caller knows that the files are durable.
    is_durable: bool,
    /// All messages before this sequence are removed.
    first_alive: Sequence,
    /// The value that the log's next sequence had before a segment header raised it. Kept until a
    /// record confirms the header.
    next_before_head: Option<Sequence>,
    /// Whether the current segment is a compacted copy.
    is_copy: bool,
    /// The segments without a valid header, each with the first sequence named by one of its
    /// records.
    headless: BTreeMap<FileNumber, Option<Sequence>>,
    /// The newest headerless segment that an earlier pass found after all valid headers, or 0.
    headless_end: FileNumber,
    /// Whether the current segment is damaged.
    is_damaged: bool,
    /// The end mark written by the last clean stop.
    end_mark: Option<Head>,
    /// Whether the end mark's file exists. It may be blank.
    has_end_mark_file: bool,
    /// The current segment's last commit record.
    last_commit: Option<Commit>,
    /// The offset and bytes of the last batch, including the header if it is its segment's first.
    last_batch: (u32, Bytes),
    states: BTreeMap<Box<[u8]>, SavedState>,
    report: Report,
    /// The log's next sequence when the last damage was found. Kept until a later record shows how
    /// many messages were lost.
    damage: Option<Sequence>,
    doubts: SuspectStates,
    holes: FoundHoles,
    torn_erasures: TornErasures,
    /// The last manifest, and its location.
    manifest: Option<(Manifest, FileOffset)>,
    /// The last file with a valid batch.
    last_written: FileNumber,
    /// For each segment, the sequence that follows those of all earlier segments.
    starts: Vec<(FileNumber, Sequence)>,
    /// All files, with their lengths.
    listed: Vec<(FileNumber, u64)>,
    may_use_checkpoint: bool,
    /// Whether a large log's checkpoint may exist that the log was not restored from.
    has_unused_checkpoint: bool,
    /// The size of the checkpoint that the log was restored from, or `None` if none was used.
    resumed_bytes: Option<u64>,
    /// How far the segments must extend for that checkpoint to be valid, and the configuration in
    /// it.
    resumed_end: (FileNumber, u32),
    resumed_config: Option<SavedState>,
    /// The suspended checkpoint restore, while a compacted segment is read.
    paused: Option<Box<Resuming>>,
    /// Bytes read from segments.
    read_bytes: u64,
    has_changed_files: bool,
    indexer: IndexProgress,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the directory listing.
    Listing,
    Heads(Vec<(FileNumber, u64)>),
    /// Waiting for the checkpoint's head.
    Checkpoint(BodyReader),
    Resuming(Box<Resuming>),
    /// Waiting for this many bytes of the first remaining file.
    Content(u32),
    Records(Records),
    /// Waiting for this many more bytes.
    MoreRecords(Records, u32),
    /// Waiting for the end of the log to be synced.
    Sync,
}

/// A segment file that remains to be read.
#[derive(Debug)]
struct File {
    number: FileNumber,
    bytes: u32,
    /// The seed of the file's checksums. `None` if neither its own header nor a later one records
    /// it.
    salt: Option<Salt>,
    head: Option<Head>,
    /// The segment's length, if the next segment records it.
    known: Option<u32>,
    /// The minimum length of the last segment, or 0 if unknown.
    least: u32,
    /// Whether a later segment exists.
    is_followed: bool,
    /// Whether neither this file nor any later one has a readable header.
    is_headless_end: bool,
    /// The offset up to which the checkpoint covers the file.
    resumed: Option<u32>,
}

impl File {
    /// The offset at which reading starts: the header, or the last commit record that the
    /// checkpoint covers.
    fn read_from(&self) -> u32 {
        self.resumed.map_or(0, |end| end - length(COMMIT_BYTES))
    }
}

/// The result of [`Opening::step`].
#[derive(Debug)]
pub enum Step {
    /// Work remains. Call again.
    More,
    /// File operations are in flight.
    Waiting,
    Done(Box<Opened>),
    /// The files are currently unusable.
    Failed(FileError),
}

/// An opened log, with its states and a report of any damage.
#[derive(Debug)]
pub struct Opened {
    pub log: Log,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
    pub report: Report,
}

/// Size of one read.
const READ_BYTES: u32 = 2 << 20;

impl Opening {
    /// Starts opening the log in `directory`, given its `files` and their lengths. If they hold no
    /// message, the next one gets the sequence `first` or a later one.
    pub fn new(
        directory: Arc<StreamDirectory>,
        mut files: Vec<(FileNumber, u64)>,
        first: Sequence,
        seed: u64,
    ) -> Opening {
        files.sort_cold();
        let listed = files.clone();
        files.retain(|(number, _)| *number < FileNumber::CHECKPOINT_DRAFT);
        let last = files.last().map_or(0, |(number, _)| number.0);
        let mut opening = Opening {
            directory,
            first: first.max(1),
            seed,
            next_number: last.saturating_add(1),
            next_ticket: 1,
            orders: Vec::new(),
            out: BTreeMap::new(),
            results: Vec::new(),
            phase: Phase::Heads(Vec::new()),
            files: VecDeque::new(),
            log: None,
            is_durable: false,
            first_alive: 0,
            next_before_head: None,
            is_copy: false,
            headless: BTreeMap::new(),
            headless_end: FileNumber(0),
            is_damaged: false,
            end_mark: None,
            has_end_mark_file: false,
            last_commit: None,
            last_batch: (0, Bytes::new()),
            states: BTreeMap::new(),
            report: Report::default(),
            damage: None,
            doubts: SuspectStates::default(),
            holes: FoundHoles::default(),
            torn_erasures: TornErasures::default(),
            manifest: None,
            last_written: FileNumber(0),
            starts: Vec::new(),
            has_unused_checkpoint: listed.iter().any(|file| file.0 == FileNumber::CHECKPOINT),
            listed,
            may_use_checkpoint: true,
            resumed_bytes: None,
            resumed_end: (FileNumber(0), 0),
            resumed_config: None,
            paused: None,
            read_bytes: 0,
            has_changed_files: false,
            indexer: IndexProgress::default(),
        };
        for (number, _) in &files {
            let offset = 0;
            let bytes = HEAD_BYTES;
            opening.order(*number, Work::Read { offset, bytes }, false);
        }
        opening.phase = Phase::Heads(files);
        opening
    }

    /// Starts opening the log in `directory` by listing its files.
    pub fn listing(directory: Arc<StreamDirectory>, seed: u64) -> Opening {
        let mut opening = Opening::new(directory, Vec::new(), 1, seed);
        opening.order(FileNumber(0), Work::List, false);
        opening.phase = Phase::Listing;
        opening
    }

    /// Sets how the files compare with the checkpoint. For [`Fit::Exact`] they must be durable, and
    /// nothing is written.
    pub fn with_fit(mut self, fit: Fit) -> Opening {
        self.is_durable = fit == Fit::Exact;
        self.may_use_checkpoint = fit != Fit::Touched;
        self
    }

    /// Ignores the checkpoint and reads all segments, which finds all damage.
    pub fn without_checkpoint(mut self) -> Opening {
        self.may_use_checkpoint = false;
        self
    }

    /// Appends the file operations that are due to `orders`.
    pub fn take_orders(&mut self, orders: &mut Vec<FileOp>) {
        orders.append(&mut self.orders);
    }

    /// Reports the result of a file operation.
    pub fn completed(&mut self, ticket: Ticket, result: FileResult) {
        self.index_work_completed(ticket, &result);
        if let Some(place) = self.out.remove(&ticket)
            && let Some(slot) = self.results.get_mut(place)
        {
            *slot = result;
        }
    }

    /// Runs one slice of the work.
    pub fn step(&mut self) -> Step {
        if !self.out.is_empty() || !self.orders.is_empty() {
            return Step::Waiting;
        }
        if let Some(step) = self.work_on_index() {
            return step;
        }
        let results = std::mem::take(&mut self.results);
        match std::mem::replace(&mut self.phase, Phase::Sync) {
            Phase::Listing => match results.last() {
                Some(Ok(listing)) => {
                    let directory = &self.directory;
                    let files = FileNumber::listed(listing);
                    *self = Opening {
                        may_use_checkpoint: self.may_use_checkpoint,
                        indexer: self.indexer.renewed(),
                        ..Opening::new(Arc::clone(directory), files, self.first, self.seed)
                    };
                    Step::More
                }
                Some(Err(error)) => Step::Failed(*error),
                None => Step::Failed(FileError::Failed),
            },
            Phase::Heads(files) => match results.into_iter().collect::<Result<Vec<_>, _>>() {
                Ok(heads) => {
                    self.plan(&files, &heads);
                    self.read_checkpoint()
                }
                Err(error) => Step::Failed(error),
            },
            Phase::Checkpoint(body) => self.read_head(body, results),
            Phase::Resuming(resuming) => self.resume(resuming, results),
            Phase::Content(asked) => self.begin_records(results, asked),
            Phase::Records(records) => self.replay_records(records),
            Phase::MoreRecords(mut records, asked) => match results.last() {
                Some(Ok(bytes)) => {
                    records.scan.feed(bytes, asked);
                    self.replay_records(records)
                }
                Some(Err(error)) => Step::Failed(*error),
                None => Step::Failed(FileError::Failed),
            },
            Phase::Sync => match results.into_iter().find_map(Result::err) {
                Some(error) => Step::Failed(error),
                None => self.finish(),
            },
        }
    }

    fn order(&mut self, file: FileNumber, work: Work, is_linked: bool) {
        self.has_changed_files |= !matches!(
            work,
            Work::Read { .. } | Work::ReadIndex { .. } | Work::List
        );
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.orders.push(FileOp {
            ticket,
            directory: Arc::clone(&self.directory),
            file,
            work,
            is_linked,
            can_wait: false,
            is_append: false,
            is_early: false,
        });
        self.out.insert(ticket, self.results.len());
        self.results.push(Err(FileError::Failed));
    }

    fn read(&mut self, file: FileNumber, offset: u32, bytes: u32) {
        self.read_bytes += u64::from(bytes);
        self.order(file, Work::Read { offset, bytes }, false);
    }

    /// Starts reading the first remaining file.
    fn read_first_file(&mut self) -> Step {
        let file = self.files.front().expect("a file is left");
        let number = file.number;
        let from = file.read_from();
        // If the salt is unknown, it can only be recovered from the end of the file, so read all of
        // it.
        let most = file.salt.map_or(u32::MAX, |_| READ_BYTES);
        let bytes = most.min(file.bytes - from);
        if bytes > 0 {
            self.read(number, from, bytes);
        }
        self.phase = Phase::Content(bytes);
        Step::More
    }

    /// Reads the next segment or, after the last one, syncs the end of the log.
    fn read_next(&mut self) -> Step {
        if let Some(resuming) = self.paused.take() {
            self.phase = Phase::Resuming(resuming);
            return Step::More;
        }
        if !self.files.is_empty() {
            return self.read_first_file();
        }
        self.phase = Phase::Sync;
        if self.is_durable {
            return Step::More;
        }
        if let Some(segment) = self
            .log
            .as_ref()
            .and_then(|log| log.messages.segments.back())
        {
            let number = segment.number();
            let bytes = segment.content.end();
            let (offset, batch) = std::mem::take(&mut self.last_batch);
            self.order(number, Work::Truncate { bytes }, true);
            // A batch that a checkpoint covers was already durable, and need not be rewritten.
            if !batch.is_empty() {
                let pieces = vec![batch];
                self.order(number, Work::Write { offset, pieces }, true);
            }
            self.order(number, Work::Sync, false);
            if !self.has_end_mark_file {
                self.make_blank_end_mark();
            }
        }
        // Sync the directory. Otherwise a removed file could reappear, and contradict what is
        // written from now on.
        self.order(FileNumber(0), Work::SyncDirectory, false);
        Step::More
    }

    /// Creates a blank end mark, so that the next stop does not change the names and lengths
    /// recorded in a checkpoint. The log works without it, so these operations may fail.
    fn make_blank_end_mark(&mut self) {
        let pieces = vec![Bytes::from_static(&[0; HEAD_BYTES as usize])];
        for (work, is_linked) in [
            (Work::Make, true),
            (Work::Write { offset: 0, pieces }, false),
        ] {
            self.order(FileNumber::END_MARK, work, is_linked);
            // Point the ticket at no slot, so that its result is ignored.
            self.results.pop();
            self.out.insert(Ticket(self.next_ticket - 1), usize::MAX);
        }
    }

    /// Creates a log with one segment, in `file` or in a new file.
    fn new_log(&self, base: Sequence, file: Option<SegmentFile>) -> Log {
        let mut files = Files::new(Arc::clone(&self.directory), self.seed);
        let newest = self.end_mark.and_then(|mark| mark.previous);
        let after_newest = newest.map_or(0, |newest| newest.number.0.saturating_add(1));
        files
            .names
            .set_next_number(self.next_number.max(after_newest));
        let file = file.unwrap_or_else(|| files.names.next_file());
        let segment = Segment::new(base, Some(file));
        Log::new(segment, self.seed, Some(Box::new(files)))
    }
}
