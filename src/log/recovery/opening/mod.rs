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
//! A missing segment that the manifest lists as needed is reported. If the stream has already
//! continued without a segment, that file is renamed to `*.damaged-1`.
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
//! - No sequence covered by the end mark (the record of how far the log had come) is reused. A
//!   damaged last segment gets no more records.
//! - A length from a file is checked against the remaining bytes before it is used.

mod finishing;
mod indexing;
mod planning;
mod replaying;
mod restoring;

use super::holes::HoleCollector;
use super::suspect_states::SuspectStates;
use super::torn_erasures::TornErasures;
use crate::files::Files;
use crate::format::body::BodyReader;
use crate::format::checkpoint::{CheckpointMatch, SavedState};
use crate::format::file_op::{
    FileError, FileNumber, FileOp, FileOpKind, FilePosition, FileResult, StreamDirectory, Ticket,
};
use crate::format::head::{HEAD_BYTES, SegmentHeader};
use crate::format::manifest::Manifest;
use crate::format::record::{COMMIT_BYTES, Commit, Salt, length};
use crate::log::Log;
use crate::losses::{LossCause, PENDING_LOSS_STATE};
use crate::messages::segment::{Segment, SegmentFile};
use crate::pending_loss::PendingLoss;
use crate::report::DamageReport;
use crate::{RELEASED_SEQUENCES_MAX, Sequence};
use bytes::Bytes;
use indexing::IndexProgress;
use replaying::SegmentReplay;
use restoring::CheckpointRestore;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use trunkline_base::cold::SortCold;

/// A log that is being opened.
#[derive(Debug)]
pub struct LogOpener {
    directory: Arc<StreamDirectory>,
    first_seq: Sequence,
    seed: u64,
    next_number: u32,
    next_ticket: u64,
    requests: Vec<FileOp>,
    /// The operations in flight, each with its index in `results`, unless its result is ignored.
    in_flight: BTreeMap<Ticket, Option<usize>>,
    /// The results of this phase's operations.
    results: Vec<FileResult>,
    phase: Phase,
    pending_segments: VecDeque<PendingSegment>,
    log: Option<Log>,
    /// Whether the caller knows that the files are durable.
    is_durable: bool,
    /// All messages before this sequence are removed.
    first_alive: Sequence,
    /// The value that the log's next sequence had before a segment header raised it. Kept until a
    /// record confirms the header.
    next_before_header: Option<Sequence>,
    /// Whether the current segment is a compacted copy.
    is_compacted: bool,
    /// The segments without a valid header, each with the first sequence named by one of its
    /// records.
    headerless: BTreeMap<FileNumber, Option<Sequence>>,
    /// The newest headerless segment that an earlier pass found after all valid headers, or 0.
    headerless_end: FileNumber,
    /// Whether the current segment is damaged.
    is_damaged: bool,
    /// The record of how far the log had come.
    end_mark: Option<SegmentHeader>,
    /// Whether the end mark's file exists. It may be blank.
    has_end_mark_file: bool,
    /// The current segment's last commit record.
    last_commit: Option<Commit>,
    /// The end of the last intact commit record that was replayed.
    last_commit_end: FilePosition,
    last_batch: LastBatch,
    states: BTreeMap<Box<[u8]>, SavedState>,
    report: DamageReport,
    /// The log's next sequence when the last damage was found. Kept until a later record shows how
    /// many messages were lost.
    damage_start: Option<Sequence>,
    suspect_states: SuspectStates,
    holes: HoleCollector,
    torn_erasures: TornErasures,
    /// The last manifest, and the position of its record.
    manifest: Option<Manifest>,
    manifest_position: FilePosition,
    /// The last file with a valid batch.
    last_written: FileNumber,
    segment_starts: Vec<SegmentStart>,
    /// All files, with their lengths.
    listed_files: Vec<(FileNumber, u64)>,
    may_use_checkpoint: bool,
    /// Whether a large log's checkpoint may exist that the log was not restored from.
    has_unused_checkpoint: bool,
    /// The size of the checkpoint that the log was restored from, or `None` if none was used.
    checkpoint_bytes: Option<u64>,
    /// How far the segments must extend for that checkpoint to be valid, and the configuration in
    /// it.
    restored_end: FilePosition,
    restored_config: Option<SavedState>,
    /// The suspended checkpoint restore, while a compacted segment is read.
    paused_restore: Option<Box<CheckpointRestore>>,
    /// Bytes read from segments.
    read_bytes: u64,
    has_changed_files: bool,
    index_progress: IndexProgress,
}

/// The bytes of the last batch, including the header if it is its segment's first.
#[derive(Debug, Default)]
struct LastBatch {
    offset: u32,
    bytes: Bytes,
}

#[derive(Clone, Copy, Debug)]
struct SegmentStart {
    file: FileNumber,
    /// The sequence that follows those of all earlier segments.
    next: Sequence,
}

#[derive(Debug)]
enum Phase {
    /// Waiting for the directory listing.
    Listing,
    Headers(Vec<(FileNumber, u64)>),
    /// Waiting for the checkpoint's head.
    Checkpoint(BodyReader),
    Restoring(Box<CheckpointRestore>),
    /// Waiting for this many bytes of the first remaining file.
    Content(u32),
    Records(SegmentReplay),
    /// Waiting for this many more bytes.
    MoreRecords(SegmentReplay, u32),
    /// Waiting for the end of the log to be synced.
    Sync,
}

/// A segment file that remains to be read.
#[derive(Debug)]
struct PendingSegment {
    number: FileNumber,
    bytes: u32,
    /// The seed of the file's checksums. `None` if neither its own header nor a later one records
    /// it.
    salt: Option<Salt>,
    header: Option<SegmentHeader>,
    /// The segment's length, if the next segment records it.
    known_length: Option<u32>,
    /// The minimum length of the last segment, or 0 if unknown.
    min_length: u32,
    /// Whether a later segment exists.
    has_successor: bool,
    /// Whether neither this file nor any later one has a readable header.
    is_headerless_end: bool,
    /// The offset up to which the checkpoint covers the file.
    checkpoint_end: Option<u32>,
}

impl PendingSegment {
    /// The offset at which reading starts: the header, or the last commit record that the
    /// checkpoint covers.
    fn read_from(&self) -> u32 {
        self.checkpoint_end
            .map_or(0, |end| end - length(COMMIT_BYTES))
    }

    fn to_segment_file(&self, salt: Salt) -> SegmentFile {
        let mut file = SegmentFile::new(self.number, salt);
        file.has_leftovers = self.known_length.is_some_and(|length| length < self.bytes);
        file
    }
}

/// The result of [`LogOpener::step`].
#[derive(Debug)]
pub enum OpenStep {
    /// Work remains. Call again.
    More,
    /// File operations are in flight.
    Waiting,
    Done(Box<OpenedLog>),
    /// The files are currently unusable.
    Failed(FileError),
}

/// An opened log, with its states and a report of any damage.
#[derive(Debug)]
pub struct OpenedLog {
    pub log: Log,
    pub states: BTreeMap<Box<[u8]>, SavedState>,
    pub report: DamageReport,
}

impl OpenedLog {
    /// The cause of a loss at the log's end whose sequences the stream has yet to skip.
    pub fn pending_loss(&self) -> Option<LossCause> {
        let state = self.states.get(PENDING_LOSS_STATE)?;
        Some(PendingLoss::from_state(&state.value).cause)
    }

    /// The next sequence after those that a power cut or a damaged newest segment may have taken.
    pub fn next_after_lost_tail(&self) -> Sequence {
        let state = self.states.get(PENDING_LOSS_STATE);
        let floor = state.map_or(0, |state| PendingLoss::from_state(&state.value).floor);
        self.log.next_sequence().max(floor + 1) + RELEASED_SEQUENCES_MAX
    }
}

// Later batches stay in a progress mark's segment, so the skipped sequences cover them.
const _: () = assert!(crate::messages::segment::SEQUENCES_MAX <= RELEASED_SEQUENCES_MAX);

/// Size of one read.
const READ_BYTES: u32 = 2 << 20;

impl LogOpener {
    /// Starts opening the log in `directory`, given its `files` and their lengths. If they hold no
    /// message, the next one gets the sequence `first` or a later one.
    pub fn new(
        directory: Arc<StreamDirectory>,
        mut files: Vec<(FileNumber, u64)>,
        first: Sequence,
        seed: u64,
    ) -> LogOpener {
        files.sort_cold();
        let listed_files = files.clone();
        files.retain(|(number, _)| *number < FileNumber::CHECKPOINT_DRAFT);
        let last = files.last().map_or(0, |(number, _)| number.0);
        let has_checkpoint = listed_files
            .iter()
            .any(|(number, _)| *number == FileNumber::CHECKPOINT);

        let mut opener = LogOpener {
            directory,
            first_seq: first.max(1),
            seed,
            next_number: last.saturating_add(1),
            next_ticket: 1,
            requests: Vec::new(),
            in_flight: BTreeMap::new(),
            results: Vec::new(),
            phase: Phase::Headers(Vec::new()),
            pending_segments: VecDeque::new(),
            log: None,
            is_durable: false,
            first_alive: 0,
            next_before_header: None,
            is_compacted: false,
            headerless: BTreeMap::new(),
            headerless_end: FileNumber(0),
            is_damaged: false,
            end_mark: None,
            has_end_mark_file: false,
            last_commit: None,
            last_commit_end: FilePosition::default(),
            last_batch: LastBatch::default(),
            states: BTreeMap::new(),
            report: DamageReport::default(),
            damage_start: None,
            suspect_states: SuspectStates::default(),
            holes: HoleCollector::default(),
            torn_erasures: TornErasures::default(),
            manifest: None,
            manifest_position: FilePosition::default(),
            last_written: FileNumber(0),
            segment_starts: Vec::new(),
            has_unused_checkpoint: has_checkpoint,
            listed_files,
            may_use_checkpoint: true,
            checkpoint_bytes: None,
            restored_end: FilePosition::default(),
            restored_config: None,
            paused_restore: None,
            read_bytes: 0,
            has_changed_files: false,
            index_progress: IndexProgress::default(),
        };

        for (number, _) in &files {
            opener.read(*number, 0, HEAD_BYTES);
        }
        opener.phase = Phase::Headers(files);
        opener
    }

    /// Starts opening the log in `directory` by listing its files.
    pub fn from_directory(directory: Arc<StreamDirectory>, seed: u64) -> LogOpener {
        let mut opener = LogOpener::new(directory, Vec::new(), 1, seed);
        opener.submit(FileNumber(0), FileOpKind::List);
        opener.phase = Phase::Listing;
        opener
    }

    /// Sets how the files compare with the checkpoint. For [`CheckpointMatch::Exact`] they must be
    /// durable, and nothing is written.
    pub fn with_checkpoint_match(mut self, checkpoint_match: CheckpointMatch) -> LogOpener {
        self.is_durable = checkpoint_match == CheckpointMatch::Exact;
        self.may_use_checkpoint = checkpoint_match != CheckpointMatch::ModifiedExternally;
        self
    }

    /// Ignores the checkpoint and reads all segments, which finds all damage.
    pub fn without_checkpoint(mut self) -> LogOpener {
        self.may_use_checkpoint = false;
        self
    }

    /// Appends the file operations that are due to `requests`.
    pub fn take_requests(&mut self, requests: &mut Vec<FileOp>) {
        requests.append(&mut self.requests);
    }

    /// Reports the result of a file operation.
    pub fn handle_completion(&mut self, ticket: Ticket, result: FileResult) {
        self.handle_index_completion(ticket, &result);
        if let Some(Some(index)) = self.in_flight.remove(&ticket)
            && let Some(slot) = self.results.get_mut(index)
        {
            *slot = result;
        }
    }

    /// Runs one slice of the work.
    pub fn step(&mut self) -> OpenStep {
        if !self.in_flight.is_empty() || !self.requests.is_empty() {
            return OpenStep::Waiting;
        }
        if let Some(step) = self.poll_index_ops() {
            return step;
        }

        let mut results = std::mem::take(&mut self.results);
        match std::mem::replace(&mut self.phase, Phase::Sync) {
            Phase::Listing => match results.pop().unwrap_or(Err(FileError::Failed)) {
                Ok(listing) => self.start_over_with_listing(&listing),
                Err(error) => OpenStep::Failed(error),
            },
            Phase::Headers(files) => match results.into_iter().collect::<Result<Vec<_>, _>>() {
                Ok(headers) => {
                    self.plan(&files, &headers);
                    self.read_checkpoint()
                }
                Err(error) => OpenStep::Failed(error),
            },
            Phase::Checkpoint(body) => self.read_checkpoint_head(body, results),
            Phase::Restoring(restore) => self.restore_slice(restore, results),
            Phase::Content(requested) => self.start_replay(results, requested),
            Phase::Records(replay) => self.replay_records(replay),
            Phase::MoreRecords(mut replay, requested) => {
                match results.pop().unwrap_or(Err(FileError::Failed)) {
                    Ok(bytes) => {
                        replay.scan.feed(&bytes, requested);
                        self.replay_records(replay)
                    }
                    Err(error) => OpenStep::Failed(error),
                }
            }
            Phase::Sync => match results.into_iter().find_map(Result::err) {
                Some(error) => OpenStep::Failed(error),
                None => self.finish(),
            },
        }
    }

    fn start_over_with_listing(&mut self, listing: &[u8]) -> OpenStep {
        let directory = Arc::clone(&self.directory);
        let files = FileNumber::decode_listing(listing);
        *self = LogOpener {
            may_use_checkpoint: self.may_use_checkpoint,
            index_progress: self.index_progress.fresh(),
            report: self.lasting_report(),
            ..LogOpener::new(directory, files, self.first_seq, self.seed)
        };
        OpenStep::More
    }

    /// The report with which a repeated opening starts. That finds all damage again, except the
    /// files that have left the directory.
    fn lasting_report(&self) -> DamageReport {
        DamageReport {
            quarantined: self.report.quarantined.clone(),
            ..DamageReport::default()
        }
    }

    fn submit(&mut self, file: FileNumber, kind: FileOpKind) {
        self.submit_chain(file, vec![kind], true);
    }

    /// Submits linked operations on `file`. With `needs_results`, the current phase receives their
    /// results.
    fn submit_chain(&mut self, file: FileNumber, kinds: Vec<FileOpKind>, needs_results: bool) {
        let count = kinds.len();
        for (position, kind) in kinds.into_iter().enumerate() {
            self.has_changed_files |= !matches!(
                kind,
                FileOpKind::Read { .. } | FileOpKind::ReadIndex { .. } | FileOpKind::List
            );

            let ticket = Ticket(self.next_ticket);
            self.next_ticket += 1;
            self.requests.push(FileOp {
                ticket,
                directory: Arc::clone(&self.directory),
                file,
                kind,
                is_linked: position + 1 < count,
                is_low_priority: false,
                is_append: false,
                reports_early: false,
                marks_progress: false,
            });

            self.in_flight
                .insert(ticket, needs_results.then_some(self.results.len()));
            if needs_results {
                self.results.push(Err(FileError::Failed));
            }
        }
    }

    fn read(&mut self, file: FileNumber, offset: u32, bytes: u32) {
        self.submit(file, FileOpKind::Read { offset, bytes });
    }

    fn read_records(&mut self, file: FileNumber, offset: u32, bytes: u32) {
        self.read_bytes += u64::from(bytes);
        self.read(file, offset, bytes);
    }

    fn quarantine(&mut self, file: FileNumber) {
        self.submit(file, FileOpKind::Quarantine);
        self.report.quarantined.push(file);
    }

    /// Starts reading the first remaining file.
    fn read_first_file(&mut self) -> OpenStep {
        let file = self.pending_segments.front().expect("a file is left");
        let number = file.number;
        let from = file.read_from();

        // If the salt is unknown, it can only be recovered from the end of the file, so read all of
        // it.
        let max_bytes = file.salt.map_or(u32::MAX, |_| READ_BYTES);
        let bytes = max_bytes.min(file.bytes - from);
        if bytes > 0 {
            self.read_records(number, from, bytes);
        }
        self.phase = Phase::Content(bytes);
        OpenStep::More
    }

    /// Reads the next segment or, after the last one, syncs the end of the log.
    fn read_next(&mut self) -> OpenStep {
        if let Some(restore) = self.paused_restore.take() {
            self.phase = Phase::Restoring(restore);
            return OpenStep::More;
        }
        if !self.pending_segments.is_empty() {
            return self.read_first_file();
        }

        self.phase = Phase::Sync;
        if !self.is_durable {
            self.sync_end();
        }
        OpenStep::More
    }

    /// Truncates the last segment to its valid batches, rewrites the last of those, and fsyncs.
    fn sync_end(&mut self) {
        if let Some(log) = &self.log {
            let segment = log.segments.open();
            let number = segment.number();
            let mut kinds = vec![FileOpKind::Truncate {
                bytes: segment.content.end(),
            }];
            // A batch that a checkpoint covers was already durable, and need not be rewritten.
            let LastBatch { offset, bytes } = std::mem::take(&mut self.last_batch);
            if !bytes.is_empty() {
                let chunks = vec![bytes];
                kinds.push(FileOpKind::Write { offset, chunks });
            }
            kinds.push(FileOpKind::Sync);
            self.submit_chain(number, kinds, true);

            // Create a blank end mark, so that the next stop does not change the names and lengths
            // recorded in a checkpoint. The log works without it, so these operations may fail.
            if !self.has_end_mark_file {
                let chunks = vec![Bytes::from_static(&[0; HEAD_BYTES as usize])];
                let kinds = vec![FileOpKind::Create, FileOpKind::Write { offset: 0, chunks }];
                self.submit_chain(FileNumber::END_MARK, kinds, false);
            }
        }

        // Sync the directory. Otherwise a removed file could reappear, and contradict what is
        // written from now on.
        self.submit(FileNumber(0), FileOpKind::SyncDirectory);
    }

    /// Appends a segment to the log, which is created along with its first segment.
    fn push_segment(&mut self, base: Sequence, file: SegmentFile) -> &mut Log {
        match &mut self.log {
            Some(log) => log
                .messages
                .segments
                .push_back(Segment::new(base, Some(file))),
            None => self.log = Some(self.new_log(base, Some(file))),
        }
        self.expect_log()
    }

    fn expect_log(&mut self) -> &mut Log {
        self.log.as_mut().expect("the log has a segment")
    }

    /// Creates a log with one segment, in `file` or in a new file.
    fn new_log(&self, base: Sequence, file: Option<SegmentFile>) -> Log {
        let mut files = Files::new(Arc::clone(&self.directory), self.seed);
        let newest = self.end_mark.and_then(|mark| mark.previous);
        let after_newest = newest.map_or(0, |newest| newest.number.0.saturating_add(1));
        let next_number = self.next_number.max(after_newest);
        files.names.set_next_number(next_number);

        let file = file.unwrap_or_else(|| files.names.next_file());
        let segment = Segment::new(base, Some(file));
        Log::new(segment, self.seed, Some(Box::new(files)))
    }
}
