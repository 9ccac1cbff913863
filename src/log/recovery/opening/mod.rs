//! Opens a log from its files. *Control path.*
//!
//! The owner of the log lists the files of the stream's directory, does the orders, and calls
//! [`Opening::step`] until the log is there. Segments are read one after the other, from the
//! checkpoint on if there is one that fits: `opening/resuming.rs`.
//!
//! Invariants
//! - The log is as it was after one of its batches: the last one that was durable, or one in flight
//!   then.
//! - Before the log is there, its last batch is written again and synced: it may be in the memory
//!   of the kernel only, and what is shown must be durable. A sync alone would not do. If one has
//!   failed before, the kernel takes the pages for written. Logs that are just as their checkpoint
//!   says need none of this.
//! - No file is removed because it is unknown. Files go if they were never written, or if they
//!   are copies that were not finished. Others are put into quarantine.
//! - What damage or a missing file may have cost a state is reported: `suspect_states.rs`,
//!   `manifest.rs`.
//! - No sequence is given again that the end mark names. A damaged last segment gets no more
//!   records.
//! - No length from a file is used before it has been compared with what is left.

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
    /// Orders that are out, with the place of their result.
    out: BTreeMap<Ticket, usize>,
    /// Results of the orders of this phase.
    results: Vec<FileResult>,
    phase: Phase,
    files: VecDeque<File>,
    log: Option<Log>,
    /// The caller knows that the files are durable.
    is_durable: bool,
    /// No message is left before this sequence.
    first_alive: Sequence,
    /// The next sequence before a head has raised it, until a record confirms that.
    next_before_head: Option<Sequence>,
    /// The present segment is a copy.
    is_copy: bool,
    /// The segments without a head, each with the first sequence that a record of it names.
    headless: BTreeMap<FileNumber, Option<Sequence>>,
    /// The newest of them that an earlier pass has found behind all heads; 0 if none.
    headless_end: FileNumber,
    /// The present segment has damage.
    is_damaged: bool,
    /// What the last clean stop has written.
    end_mark: Option<Head>,
    /// There is a file for it, which may be blank.
    has_end_mark_file: bool,
    /// The last commit record of the segment.
    last_commit: Option<Commit>,
    /// The last batch, and where it stands. With the head, if it is the first one of its segment.
    last_batch: (u32, Bytes),
    states: BTreeMap<Box<[u8]>, SavedState>,
    report: Report,
    /// The next sequence at the last damage, until the next record says how many are lost.
    damage: Option<Sequence>,
    doubts: SuspectStates,
    holes: FoundHoles,
    torn_erasures: TornErasures,
    /// The last manifest, and where it stands.
    manifest: Option<(Manifest, FileOffset)>,
    /// The last file with a valid batch.
    last_written: FileNumber,
    /// For each segment, the sequence after those of the segments before it.
    starts: Vec<(FileNumber, Sequence)>,
    /// All files, with their lengths.
    listed: Vec<(FileNumber, u64)>,
    may_use_checkpoint: bool,
    /// There may be a checkpoint of a large log, and the log is not from it.
    has_unused_checkpoint: bool,
    /// The length of the checkpoint that the log is from.
    resumed_bytes: Option<u64>,
    /// How far the segments must reach for it, and the configuration that it has.
    resumed_end: (FileNumber, u32),
    resumed_config: Option<SavedState>,
    /// The checkpoint, while the copy of a segment is read.
    paused: Option<Box<Resuming>>,
    /// Bytes of segments that were read.
    read_bytes: u64,
    has_changed_files: bool,
    indexer: IndexProgress,
}

#[derive(Debug)]
enum Phase {
    /// Waits for the list of the files.
    Listing,
    Heads(Vec<(FileNumber, u64)>),
    /// Waits for the head of the checkpoint.
    Checkpoint(BodyReader),
    Resuming(Box<Resuming>),
    /// Waits for so many bytes of the first file.
    Content(u32),
    Records(Records),
    /// Waits for so many further bytes.
    MoreRecords(Records, u32),
    /// Waits until the end is synced.
    Sync,
}

/// A segment that is to be read.
#[derive(Debug)]
struct File {
    number: FileNumber,
    bytes: u32,
    /// `None` if neither its own head nor a later one says it.
    salt: Option<Salt>,
    head: Option<Head>,
    /// The length of the segment, if the next one says it.
    known: Option<u32>,
    /// The least length of the last segment; 0 if nothing says it.
    least: u32,
    /// There is a later segment.
    is_followed: bool,
    /// No later file has a head, and nothing can be read where its own should be.
    is_headless_end: bool,
    /// Up to here the checkpoint has told what is in it.
    resumed: Option<u32>,
}

impl File {
    /// Where reading begins: at the head, or at the last commit record that the checkpoint knows.
    fn read_from(&self) -> u32 {
        self.resumed.map_or(0, |end| end - length(COMMIT_BYTES))
    }
}

/// What [`Opening::step`] says.
#[derive(Debug)]
pub enum Step {
    /// Call again in a later slice.
    More,
    /// Orders are out.
    Waiting,
    Done(Box<Opened>),
    /// The files cannot be used at the moment.
    Failed(FileError),
}

/// A log from files, and what was beside the messages.
#[derive(Debug)]
pub struct Opened {
    pub log: Log,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
    pub report: Report,
}

/// Bytes of one read.
const READ_BYTES: u32 = 2 << 20;

impl Opening {
    /// Begins to open the log in `directory`. `files` are the files there with their lengths. If
    /// they have no message, the next one gets the sequence `first`, or a later one.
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

    /// Begins to open the log in `directory`, of which the caller does not know the files.
    pub fn listing(directory: Arc<StreamDirectory>, seed: u64) -> Opening {
        let mut opening = Opening::new(directory, Vec::new(), 1, seed);
        opening.order(FileNumber(0), Work::List, false);
        opening.phase = Phase::Listing;
        opening
    }

    /// Says how the files compare with the checkpoint. For [`Fit::Exact`] they must be durable, and
    /// nothing is written then.
    pub fn with_fit(mut self, fit: Fit) -> Opening {
        self.is_durable = fit == Fit::Exact;
        self.may_use_checkpoint = fit != Fit::Touched;
        self
    }

    /// Reads all segments, and so finds all damage.
    pub fn without_checkpoint(mut self) -> Opening {
        self.may_use_checkpoint = false;
        self
    }

    /// Takes out the orders that are due.
    pub fn take_orders(&mut self, orders: &mut Vec<FileOp>) {
        orders.append(&mut self.orders);
    }

    /// An order is done.
    pub fn completed(&mut self, ticket: Ticket, result: FileResult) {
        self.index_work_completed(ticket, &result);
        if let Some(place) = self.out.remove(&ticket)
            && let Some(slot) = self.results.get_mut(place)
        {
            *slot = result;
        }
    }

    /// Does a slice of the work.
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
            Phase::Records(records) => self.take_in(records),
            Phase::MoreRecords(mut records, asked) => match results.last() {
                Some(Ok(bytes)) => {
                    records.scan.feed(bytes, asked);
                    self.take_in(records)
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

    /// Begins to read the first of the files that are left.
    fn read_first_file(&mut self) -> Step {
        let file = self.files.front().expect("a file is left");
        let number = file.number;
        let from = file.read_from();
        // Without a salt, only the end of the file can tell what it is.
        let most = file.salt.map_or(u32::MAX, |_| READ_BYTES);
        let bytes = most.min(file.bytes - from);
        if bytes > 0 {
            self.read(number, from, bytes);
        }
        self.phase = Phase::Content(bytes);
        Step::More
    }

    /// Reads the next segment. After the last one, syncs its end.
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
            // A batch that a checkpoint knows was durable before it.
            if !batch.is_empty() {
                let pieces = vec![batch];
                self.order(number, Work::Write { offset, pieces }, true);
            }
            self.order(number, Work::Sync, false);
            if !self.has_end_mark_file {
                self.make_blank_end_mark();
            }
        }
        // A file that is gone may come back otherwise, and contradict what follows now.
        self.order(FileNumber(0), Work::SyncDirectory, false);
        Step::More
    }

    /// With the file in its place, the next stop leaves the names and lengths that a checkpoint
    /// has. The log can do without it, so these orders may fail.
    fn make_blank_end_mark(&mut self) {
        let pieces = vec![Bytes::from_static(&[0; HEAD_BYTES as usize])];
        for (work, is_linked) in [
            (Work::Make, true),
            (Work::Write { offset: 0, pieces }, false),
        ] {
            self.order(FileNumber::END_MARK, work, is_linked);
            self.results.pop();
            self.out.insert(Ticket(self.next_ticket - 1), usize::MAX);
        }
    }

    /// A log with one segment, in `file` or in a new one.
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
