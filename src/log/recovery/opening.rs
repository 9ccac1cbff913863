//! Opens a log from its files. *Control path.*
//!
//! The owner of the log lists the files of the stream's directory, does the orders, and calls
//! [`Opening::step`] until the log is there. Segments are read one after the other, from the
//! checkpoint on if there is one that fits: `opening/resuming.rs`.
//!
//! Invariants
//! - The log is as it was after one of its waves: the last one that was durable, or one in flight
//!   then.
//! - Before the log is there, its last wave is written again and synced: it may be in the memory of
//!   the kernel only, and what is shown must be durable. A sync alone would not do. If one has
//!   failed before, the kernel takes the pages for written. Logs that are just as their checkpoint
//!   says need none of this.
//! - No file is removed because it is unknown. Files go if they were never written, or if they
//!   are copies that were not finished. Others are put into quarantine.
//! - What damage or a missing file may have cost a state is reported: `doubts.rs`, `manifest.rs`.
//! - No sequence is given again that the end mark names. A damaged last segment gets no more
//!   records.
//! - No length from a file is used before it has been compared with what is left.

mod indexing;
mod resuming;

use crate::files::Files;
use crate::files::checkpointing::CONFIG_STATE;
use crate::files::end::EndMark;
use crate::format::body::BodyReader;
use crate::format::checkpoint::Fit;
use crate::format::file_op::{
    FileError, FileNumber, FileOp, FileResult, StreamDirectory, Ticket, Work,
};
use crate::format::head::{HEAD_BYTES, Head};
use crate::format::manifest::{self, Manifest, Standing};
use crate::format::ranges;
use crate::format::record::{COMMIT_BYTES, Commit, Record, Salt, length, parse};
use crate::format::scan::{Scan, salt_at_end};
use crate::messages::segment::{Segment, SegmentFile};
use crate::recovery::doubts::{Doubt, Doubts, Place};
use crate::{Forgotten, Log, Sequence};
use bytes::Bytes;
use indexing::Indexer;
use resuming::Resuming;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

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
    /// The present segment has damage.
    is_damaged: bool,
    /// What the last clean stop has written.
    end_mark: Option<Head>,
    /// There is a file for it, which may be blank.
    has_end_mark_file: bool,
    /// The last commit record of the segment.
    last_commit: Option<Commit>,
    /// The last wave, and where it stands. With the head, if it is the first one of its segment.
    last_wave: (u32, Bytes),
    states: BTreeMap<Box<[u8]>, SavedState>,
    report: Report,
    /// The next sequence at the last damage, until the next record says how many are lost.
    damage: Option<Sequence>,
    doubts: Doubts,
    /// The last manifest, and where it stands.
    manifest: Option<(Manifest, Place)>,
    /// The last file with a valid wave.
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
    indexer: Indexer,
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

/// The records of one segment that are still to be taken in.
#[derive(Debug)]
struct Records {
    scan: Scan,
    /// Valid records that were found.
    found: VecDeque<Range<usize>>,
    /// Messages to overwrite.
    to_erase: VecDeque<RangeInclusive<Sequence>>,
    /// Messages to remove.
    removed: VecDeque<RangeInclusive<Sequence>>,
    /// Up to here all is taken in.
    done: usize,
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

/// A state as [`Log::put_state`] and [`Log::change_state`] have left it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    pub value: Vec<u8>,
    pub changes: Vec<Vec<u8>>,
}

/// What an operator should know about the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Messages that were durable and are lost, or sequences that had none.
    pub lost: Vec<RangeInclusive<Sequence>>,
    /// Files with bytes that should be records and are none, and how many.
    pub damaged: Vec<(FileNumber, u64)>,
    /// Records of messages whose sequence was used before them. They are ignored.
    pub misplaced: u64,
    /// Files that belong to no log, or are damaged as a whole.
    pub quarantined: Vec<FileNumber>,
    /// Segments that the log needs, and that are not there.
    pub missing: Vec<FileNumber>,
    /// Segments that the log had given up. They are set aside when no state rests on them.
    pub unexpected: Vec<FileNumber>,
    /// Where records are lost of which nothing is known. Ascending.
    pub gaps: Vec<Place>,
    /// The states that may not be as they were written last.
    pub doubts: BTreeMap<Box<[u8]>, Doubt>,
}

/// Larger files are not ours.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// Bytes of one read.
const READ_BYTES: u32 = 2 << 20;

/// Records of one slice: some 100 µs.
const SLICE: usize = 512;

impl Opening {
    /// Begins to open the log in `directory`. `files` are the files there with their lengths. If
    /// they have no message, the next one gets the sequence `first`, or a later one.
    pub fn new(
        directory: Arc<StreamDirectory>,
        mut files: Vec<(FileNumber, u64)>,
        first: Sequence,
        seed: u64,
    ) -> Opening {
        files.sort_unstable();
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
            is_damaged: false,
            end_mark: None,
            has_end_mark_file: false,
            last_commit: None,
            last_wave: (0, Bytes::new()),
            states: BTreeMap::new(),
            report: Report::default(),
            damage: None,
            doubts: Doubts::default(),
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
            indexer: Indexer::default(),
        };
        for (number, _) in &files {
            let (offset, bytes) = (0, HEAD_BYTES);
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
                    let (directory, files) = (&self.directory, FileNumber::listed(listing));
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
        self.has_changed_files |= !matches!(work, Work::Read { .. } | Work::List);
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
        });
        self.out.insert(ticket, self.results.len());
        self.results.push(Err(FileError::Failed));
    }

    /// Decides which files are segments of the log.
    fn plan(&mut self, files: &[(FileNumber, u64)], heads: &[Bytes]) {
        // From the last one: each head tells about the files before it.
        let mut later: Option<Head> = None;
        let mut files = files.iter().zip(heads).peekable();
        if let Some(((_, bytes), mark)) = files.next_if(|(file, _)| file.0 == FileNumber::END_MARK)
        {
            let is_own = |mark: &Head| {
                (mark.stream, mark.number) == (self.directory.number, FileNumber::END_MARK)
            };
            self.end_mark = Head::from_bytes(mark).filter(is_own);
            self.has_end_mark_file = *bytes > 0;
        }
        let newest = self.end_mark.and_then(|mark| mark.previous);
        for ((number, bytes), head) in files.rev() {
            let head = Head::from_bytes(head);
            let is_headless_end = head.is_none() && later.is_none();
            let own = head.filter(|head| head.stream == self.directory.number);
            if own.is_some_and(|head| head.is_copy && head.number != *number) {
                self.order(*number, Work::Remove, false);
                continue;
            }
            let head = own.filter(|head| head.number == *number);
            let previous = later.and_then(|later| later.previous);
            let known = previous.filter(|previous| previous.number == *number);
            let marked = newest.filter(|newest| {
                let is_it = |head: Head| head.salt == newest.salt && !head.is_copy;
                later.is_none() && newest.number == *number && head.is_none_or(is_it)
            });
            // A later segment began without it: its first wave has failed, or it was put there.
            let is_stray =
                later.is_some() && previous.is_none_or(|previous| previous.number < *number);
            let head = head.filter(|_| !is_stray);
            if let (true, Ok(bytes)) = (*bytes <= FILE_BYTES_MAX, u32::try_from(*bytes)) {
                self.files.push_front(File {
                    number: *number,
                    bytes,
                    salt: head
                        .map(|head| head.salt)
                        .or_else(|| known.or(marked).map(|named| named.salt)),
                    least: match self.is_durable {
                        true => bytes,
                        false => marked.map_or(0, |marked| marked.length),
                    },
                    head,
                    is_followed: later.is_some(),
                    is_headless_end,
                    resumed: None,
                    known: match head {
                        Some(head) if head.is_copy => Some(bytes),
                        _ => known.map(|known| known.length),
                    },
                });
            } else {
                self.order(*number, Work::Quarantine, false);
                self.report.quarantined.push(*number);
            }
            later = head.or(later);
        }
    }

    fn read(&mut self, file: FileNumber, offset: u32, bytes: u32) {
        self.read_bytes += u64::from(bytes);
        self.order(file, Work::Read { offset, bytes }, false);
    }

    /// Begins to read the first of the files that are left.
    fn read_first_file(&mut self) -> Step {
        let file = self.files.front().expect("a file is left");
        let (number, from) = (file.number, file.read_from());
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
        if let Some(segment) = self.log.as_ref().and_then(|log| log.segments.back()) {
            let (number, bytes) = (segment.number(), segment.content.end());
            let (offset, wave) = std::mem::take(&mut self.last_wave);
            self.order(number, Work::Truncate { bytes }, true);
            // A wave that a checkpoint knows was durable before it.
            if !wave.is_empty() {
                let pieces = vec![wave];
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

    fn begin_records(&mut self, results: Vec<FileResult>, asked: u32) -> Step {
        let Some(file) = self.files.pop_front() else {
            return self.read_next();
        };
        let mut data = Bytes::new();
        // The first results may be those of files that are out of the way. They have no bytes.
        for result in results {
            match result {
                Ok(bytes) => data = bytes,
                Err(error) => return Step::Failed(error),
            }
        }
        // A copy that was not finished has the salt of its segment.
        let is_new = |salt: &Salt| {
            let segments = self.log.iter().flat_map(|log| log.segments.iter());
            let mut files = segments.filter_map(|segment| segment.file.as_ref());
            files.all(|file| file.salt != *salt)
        };
        let found = || salt_at_end(&data).filter(|salt| file.is_headless_end && is_new(salt));
        let Some(salt) = file.salt.or_else(found) else {
            // A crash came before its first wave was durable, its head is lost, or it is a stray.
            if data.iter().all(|byte| *byte == 0) {
                self.order(file.number, Work::Remove, false);
            } else if self.resumed_bytes.is_some() {
                return self.begin_again();
            } else {
                self.order(file.number, Work::Quarantine, false);
                self.report.quarantined.push(file.number);
            }
            return self.read_next();
        };
        let start = file.resumed.unwrap_or(HEAD_BYTES);
        let mut scan = Scan::new([file.read_from(), start, file.bytes], salt, file.known)
            .followed(file.is_followed)
            .durable_up_to(file.least);
        scan.feed(&data, asked);
        if file.resumed.is_none() {
            self.begin_segment(&file, salt);
        } else {
            let end = self.log.as_ref().map(|log| (log.next, log.last_time));
            let commit = scan.commit_before();
            if commit.map(|commit| (commit.next, commit.last_time)) != end {
                return self.begin_again();
            }
        }
        self.phase = Phase::Records(Records {
            scan,
            found: VecDeque::new(),
            to_erase: VecDeque::new(),
            removed: VecDeque::new(),
            done: start as usize,
        });
        Step::More
    }

    fn begin_segment(&mut self, file: &File, salt: Salt) {
        let next = self.log.as_ref().map_or(self.first, |log| log.next);
        self.starts.push((file.number, next));
        // Sequences may be used up before a segment, without being durable. But if files are
        // missing or damaged in between, only its head knows the sequence.
        let before = self
            .log
            .as_ref()
            .and_then(|log| log.segments.back())
            .map(Segment::number);
        let follows = |head: &Head| head.previous.map(|previous| previous.number) == before;
        let is_next = self.damage.is_none()
            && before.is_some()
            && file.head.is_some_and(|head| follows(&head));
        let base = file
            .head
            .filter(|_| !is_next)
            .map_or(next, |head| head.base.max(next));
        if base > next {
            self.next_before_head.get_or_insert(next);
        }
        let mut segment_file = SegmentFile::new(file.number, salt);
        segment_file.has_leftovers = file.known.is_some_and(|known| known < file.bytes);
        segment_file.former_length = (file.least > file.bytes).then_some(file.least);
        match &mut self.log {
            Some(log) => {
                log.segments
                    .push_back(Segment::new(base, Some(segment_file)));
                log.next = base;
            }
            None => self.log = Some(self.new_log(base, Some(segment_file))),
        }
        if let (Some(log), Some(head)) = (&mut self.log, file.head) {
            log.last_time = head.last_time;
        }
        self.is_copy = file.head.is_some_and(|head| head.is_copy);
        self.is_damaged = file.head.is_none();
        self.headless
            .extend(self.is_damaged.then_some((file.number, None)));
    }

    /// Takes in some records.
    fn take_in(&mut self, mut records: Records) -> Step {
        for _ in 0..SLICE {
            if let Some(range) = records.to_erase.front_mut() {
                let log = self.log.as_mut().expect("a segment has begun");
                match log.erase_again(range) {
                    Forgotten::All => drop(records.to_erase.pop_front()),
                    Forgotten::More => {}
                    Forgotten::Waiting => break,
                }
            } else if let Some(range) = records.removed.front_mut() {
                let Some(log) = &mut self.log else {
                    return Step::Failed(FileError::Failed);
                };
                match log.forget_some(range) {
                    Forgotten::All => drop(records.removed.pop_front()),
                    Forgotten::More | Forgotten::Waiting => break,
                }
            } else if let Some(range) = records.found.front_mut() {
                if range.start == range.end {
                    records.found.pop_front();
                    continue;
                }
                if range.start > records.done {
                    self.note_damage(&records.scan, records.done..range.start);
                }
                let (offset, record) = (range.start, records.scan.record(range.start));
                let bytes = record.map_or(range.end - range.start, <[u8]>::len);
                range.start += bytes;
                records.done = range.start;
                if let Some(record) = record.and_then(parse) {
                    if let Record::ToErase(all) = record {
                        records.to_erase.extend(ranges::read(all));
                    }
                    self.take_in_record(&record, offset, bytes, &mut records.removed);
                }
            } else if let Some(found) = records.scan.next_wave() {
                records.found.extend(found);
                self.phase = Phase::Records(records);
                return Step::More;
            } else if !records.scan.unread().is_empty() {
                let unread = records.scan.unread();
                let bytes = READ_BYTES.min(unread.end - unread.start);
                self.read(FileNumber(self.place(0).0), unread.start, bytes);
                self.phase = Phase::MoreRecords(records, bytes);
                return Step::More;
            } else {
                if records.scan.end() as usize > records.done || records.scan.is_cut {
                    self.note_damage(&records.scan, records.done..records.scan.end() as usize);
                }
                if records.scan.is_cut {
                    self.doubts.gaps.push(self.place(records.done));
                }
                let segment = self.log.as_ref().and_then(|log| log.segments.back());
                self.is_damaged |= records.scan.damaged > 0;
                if self.is_damaged && self.resumed_bytes.is_some() {
                    return self.begin_again();
                }
                if let Some(segment) = segment.filter(|_| self.is_damaged) {
                    // If no record is damaged, the head is.
                    let bytes = Some(records.scan.damaged as u64).filter(|bytes| *bytes > 0);
                    let bytes = bytes.unwrap_or_else(|| HEAD_BYTES.into());
                    self.report.damaged.push((segment.number(), bytes));
                }
                self.end_segment(&records.scan);
                self.evict_older();
                return self.read_next();
            }
        }
        self.phase = Phase::Records(records);
        Step::More
    }

    fn take_in_record(
        &mut self,
        record: &Record<'_>,
        offset: usize,
        bytes: usize,
        removed: &mut VecDeque<RangeInclusive<Sequence>>,
    ) {
        match record {
            Record::Message(message) => self.confirm_head(message.sequence),
            Record::Commit(commit) => self.confirm_head(commit.next),
            _ => {}
        }
        let place = self.place(offset);
        if let Record::ChangeState { name, change } = *record
            && name == manifest::NAME
        {
            self.doubts.forget(name);
            let manifest = Manifest::from_bytes(FileNumber(place.0), change);
            self.manifest = manifest.map(|manifest| (manifest, place));
            return;
        }
        self.doubts.note(record, place);
        let Some(log) = &mut self.log else {
            return;
        };
        let number = log.segments.back().map_or(FileNumber(0), Segment::number);
        if self.is_copy
            && !matches!(record, Record::Message(_))
            && let Some(file) = log.segments.back_mut().and_then(|last| last.file.as_mut())
        {
            file.other_bytes += length(bytes);
        }
        if let Some(files) = &mut log.files {
            files.states.note(record, number);
            if self.is_copy
                && matches!(record, Record::PutState { .. } | Record::ChangeState { .. })
            {
                files.states.add_copied(number, length(bytes));
            }
        }
        match record {
            Record::Message(message) => {
                if let Some(from) = self.damage.take() {
                    self.report.add_lost(from, message.sequence);
                }
                self.report.misplaced += u64::from(message.sequence < log.next);
                log.restore(message, length(offset), bytes);
            }
            Record::Removed(ranges) | Record::ToErase(ranges) => {
                let ranges: Vec<_> = ranges::read(ranges).collect();
                log.segments.note_removed(&ranges);
                for range in &ranges {
                    self.report.remove_lost(range);
                }
                removed.extend(ranges);
            }
            Record::PutState { name, value } => {
                let state = self.states.entry((*name).into()).or_default();
                state.value = value.to_vec();
                state.changes.clear();
            }
            Record::ChangeState { name, change } => {
                // Changes of a removed state may outlast the files with its value and its removal.
                if let Some(state) = self.states.get_mut(*name) {
                    state.changes.push(change.to_vec());
                }
            }
            Record::RemoveState { name } => {
                self.states.remove(*name);
                if let Some(files) = &mut log.files {
                    files.states.removal_is_durable(name);
                }
            }
            Record::Erased => {}
            Record::Commit(commit) => {
                if let Some(from) = self.damage.take() {
                    self.report.add_lost(from, commit.next);
                }
                log.next = log.next.max(commit.next);
                log.last_time = commit.last_time;
                self.first_alive = commit.first;
                self.last_commit = Some(*commit);
                self.last_written = number;
            }
        }
    }

    /// The first record with a sequence after a head overrules it. A head may count sequences that
    /// only a torn first wave has skipped. The log has gone on below them then.
    fn confirm_head(&mut self, sequence: Sequence) {
        if self.is_damaged
            && let Some((file, _)) = self.starts.last()
            && let Some(first) = self.headless.get_mut(file)
        {
            first.get_or_insert(sequence);
        }
        let (Some(least), Some(log)) = (self.next_before_head.take(), &mut self.log) else {
            return;
        };
        let next = sequence.max(least);
        if next >= log.next {
            return;
        }
        log.next = next;
        let segments = log.segments.iter_mut().rev();
        for segment in segments.take_while(|segment| segment.base > next) {
            segment.base = next;
        }
        if self.damage.is_some_and(|from| from > next) {
            self.damage = Some(least);
        }
    }

    /// An offset in the present segment.
    fn place(&self, offset: usize) -> Place {
        let file = self.starts.last().map_or(0, |(file, _)| file.0);
        (file, length(offset))
    }

    fn note_damage(&mut self, scan: &Scan, bytes: Range<usize>) {
        let place = self.place(bytes.start);
        self.doubts
            .note_damage(scan.bytes(bytes), scan.salt(), place);
        let next = self.log.as_ref().map(|log| log.next);
        self.damage = self.damage.or(next);
    }

    fn end_segment(&mut self, scan: &Scan) {
        if let Some(segment) = self.log.as_mut().and_then(|log| log.segments.back_mut()) {
            segment.ends_at(scan.end());
            // A crash may have brought back reserved space, and the head that knew the length of
            // the segment may be gone.
            if let Some(file) = segment.file.as_mut().filter(|_| !self.is_damaged) {
                file.allocated = file.allocated.max(scan.closed_bytes());
            }
        }
        let start = self.last_commit.take().map_or(0, |commit| commit.start);
        let is_inside = start > HEAD_BYTES && start < scan.end();
        let start = if is_inside { start } else { 0 };
        let wave = scan.from(start as usize);
        self.last_wave = (start, Bytes::copy_from_slice(wave));
    }

    fn finish(&mut self) -> Step {
        let mut log = self
            .log
            .take()
            .unwrap_or_else(|| self.new_log(self.first, None));
        // Files with older messages may have come back: their removal was not synced.
        let first = self.first_alive;
        match log.forget_some(&mut (0..=first.saturating_sub(1))) {
            Forgotten::All => {}
            Forgotten::More | Forgotten::Waiting => {
                self.log = Some(log);
                return Step::More;
            }
        }
        self.reach_end_mark(&mut log);
        self.compare_with_manifest(&mut log);
        self.report_doubts(&mut log);
        self.report.remove_lost(&(0..=first.saturating_sub(1)));
        let (bytes, end) = (log.segments_bytes(), log.durable_place());
        let files = log.files.as_mut().expect("the log is in files");
        let is_there = |file| log.segments.with_file(file).is_some();
        let has_states = files.states.files_with_values().all(is_there);
        let is_sound = self.report == Report::default() && has_states && end >= self.resumed_end;
        if self.resumed_bytes.is_some() && !is_sound {
            return self.begin_again();
        }
        let own = &mut files.checkpoints;
        own.set_values(&self.states);
        own.written_since = self.read_bytes;
        own.last_bytes = self.resumed_bytes.unwrap_or(0);
        own.is_large = self.resumed_bytes.is_some();
        own.is_outdated = self.has_unused_checkpoint
            || own.is_large && self.resumed_config.as_ref() != self.states.get(CONFIG_STATE);
        let mut listed = self.listed.iter();
        own.has_draft_file = listed.any(|file| file.0 == FileNumber::CHECKPOINT_DRAFT);
        let has_all = self.resumed_bytes.is_some() || bytes <= crate::SMALL_LOG_BYTES;
        own.last = (self.is_durable && has_all).then_some((0, bytes));
        log.mark_opened(self.next_ticket, &self.report);
        Step::Done(Box::new(Opened {
            log,
            states: std::mem::take(&mut self.states),
            report: std::mem::take(&mut self.report),
        }))
    }

    /// Reports what the end mark names and the files lack, and uses up its sequences. Begins a new
    /// segment if the last one can take no more records.
    fn reach_end_mark(&mut self, log: &mut Log) {
        let last = log.segments.back().and_then(|last| last.file.as_ref());
        let last = last.filter(|file| file.durable > 0).map(|file| file.number);
        // The segments after a copy are lost. Nothing can be added to it.
        let mut is_closed = self.is_copy || self.is_damaged;
        let mut missing = None;
        if let Some(mark) = self.end_mark {
            missing = mark.previous.filter(|newest| Some(newest.number) > last);
            if let Some(newest) = missing {
                self.report
                    .damaged
                    .push((newest.number, newest.length.into()));
                self.report.missing.push(newest.number);
                self.doubts.gaps.push((newest.number.0, 0));
                is_closed = true;
            }
            if log.next < mark.base {
                self.report.add_lost(log.next, mark.base);
                (log.next, log.last_time) = (mark.base, mark.last_time);
            }
        }
        if let Some(files) = &mut log.files {
            files.end_mark = EndMark::found(self.end_mark);
            if is_closed && last.is_some() {
                let mut file = files.next_file();
                file.missing_previous = missing;
                let missing = missing.map(|missing| (missing.number, file.number));
                files.manifests.missing.extend(missing);
                log.segments.push_back(Segment::new(log.next, Some(file)));
            }
        }
    }

    /// Reports the files that the manifest names and that are not there, and the reverse.
    fn compare_with_manifest(&mut self, log: &mut Log) {
        let Some(files) = &mut log.files else {
            return;
        };
        let Some((mut manifest, place)) = self.manifest.take() else {
            // What is missing must be written down, also beside a single segment.
            let is_needed = !files.manifests.missing.is_empty();
            files.manifests.written = is_needed.then(Manifest::default);
            return;
        };
        // After a later one, files may have been removed that this one needs.
        let is_last = manifest.file == self.last_written
            && !self.doubts.has_loss_after(manifest::NAME, place);
        for (number, standing) in &manifest.closed {
            let index = self.starts.partition_point(|(file, _)| file < number);
            let Some((next, start)) = self.starts.get(index).filter(|(file, _)| file != number)
            else {
                continue;
            };
            let before = match standing {
                Standing::Needed if is_last => *next,
                Standing::Missing { before } => *before,
                Standing::Needed | Standing::Spare => continue,
            };
            files.manifests.missing.push((*number, before));
            self.report.missing.push(*number);
            self.doubts.gaps.push((number.0, 0));
            let base = log.segments.get(index).map_or(0, |segment| segment.base);
            let base = self.headless.get(next).copied().flatten().unwrap_or(base);
            if !self.report.lost.iter().any(|lost| lost.contains(start)) {
                self.report.add_lost(*start, base);
            }
        }
        self.report.lost.sort_by_key(|lost| *lost.start());
        for segment in log.segments.iter().filter(|segment| segment.alive() == 0) {
            let number = segment.number();
            let is_unexpected = match manifest.closed.get(&number) {
                None => number < manifest.file,
                Some(standing) => matches!(standing, Standing::Missing { .. }),
            };
            if is_unexpected {
                files.emptied.unexpected.insert(number);
                self.report.unexpected.push(number);
            }
        }
        if !is_last {
            // No segment has this number, so the next wave writes a manifest.
            manifest.file = FileNumber(0);
        }
        files.manifests.written = Some(manifest);
    }

    fn report_doubts(&mut self, log: &mut Log) {
        self.doubts.forget(manifest::NAME);
        self.report.doubts = self.doubts.of(&self.states);
        self.report.gaps.clone_from(&self.doubts.gaps);
        if let Some(files) = &mut log.files {
            for (name, file) in self.doubts.lost() {
                files.states.note_lost(name, file);
            }
        }
    }

    /// A log with one segment, in `file` or in a new one.
    fn new_log(&self, base: Sequence, file: Option<SegmentFile>) -> Log {
        let mut files = Files::new(Arc::clone(&self.directory), self.seed);
        let newest = self.end_mark.and_then(|mark| mark.previous);
        let after_newest = newest.map_or(0, |newest| newest.number.0.saturating_add(1));
        files.set_next_number(self.next_number.max(after_newest));
        let file = file.unwrap_or_else(|| files.next_file());
        let segment = Segment::new(base, Some(file));
        Log::new(segment, self.seed, Some(Box::new(files)))
    }
}

impl Report {
    /// Whether a message or a state may be missing. A torn erasure damages only what is gone.
    pub fn has_losses(&self) -> bool {
        let has_files = !self.missing.is_empty() || !self.unexpected.is_empty();
        let has_holes = !self.lost.is_empty() || !self.gaps.is_empty() || !self.doubts.is_empty();
        has_files || has_holes || self.misplaced > 0
    }

    /// Whether the next start would find something of it again. Files in quarantine are out of its
    /// way, and any crash during the first wave of a segment can leave one.
    pub(crate) fn is_lasting(&self) -> bool {
        self.has_losses() || !self.damaged.is_empty()
    }

    /// The sequences from `from` up to `next` may be lost.
    fn add_lost(&mut self, from: Sequence, next: Sequence) {
        if from < next {
            self.lost.push(from..=next - 1);
        }
    }

    /// These messages were removed, so they are not lost.
    fn remove_lost(&mut self, removed: &RangeInclusive<Sequence>) {
        let lost = std::mem::take(&mut self.lost);
        for range in lost {
            let (start, end) = range.into_inner();
            let before = start..=end.min(removed.start().saturating_sub(1));
            let after = start.max(removed.end().saturating_add(1))..=end;
            if *removed.start() > 0 && !before.is_empty() {
                self.lost.push(before);
            }
            if !after.is_empty() {
                self.lost.push(after);
            }
        }
    }
}
