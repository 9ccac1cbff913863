//! Decides when a log writes its checkpoint. *Control path.*
//!
//! | trigger | what is written |
//! |---|---|
//! | a clean stop | everything; for a small log, whose segments are quick to read, the head |
//! | enough was written to make a checkpoint comparatively small | everything |
//! | a log becomes large, or a large log's configuration changes | at least the head |
//! | damage is found | a head that matches no files, so that every start finds the damage again |
//!
//! A checkpoint is a snapshot of the log's index that spares startup from reading every segment.
//! Its *head* lists the files and states, and its optional *body* holds the index. A checkpoint
//! under construction is a *draft* (`checkpoint_builder.rs`), and starts once all changes have been
//! submitted in commit batches. It replaces the previous one when everything that it describes is
//! durable.
//!
//! Invariant: a checkpoint is never ahead of the segments.

use super::Files;
use super::checkpoint_builder::CheckpointDraft;
use super::requests::Purpose;
use super::views::Views;
use crate::Sequence;
use crate::format::checkpoint::{Checkpoint, SavedState};
use crate::format::file_op::{FileError, FileNumber, FileOpKind};
use crate::format::record::Record;
use crate::messages::Messages;
use crate::states::{CONFIG_STATE, StateValues};
use bytes::Bytes;
use std::collections::VecDeque;
use trunkline_base::budget::cost;

/// A log's checkpoint state.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    pub(crate) state_values: StateValues,
    draft: Option<Box<CheckpointDraft>>,
    /// Whether the draft's file may exist.
    pub(crate) has_draft_file: bool,
    /// Whether a checkpoint is due, but waiting for a segment's compaction.
    is_waiting: bool,
    /// The log's extent at the last checkpoint, if that checkpoint is good enough for a stop. A
    /// stop writes no new one while the extent still matches.
    pub(crate) last: Option<LogExtent>,
    /// The size of the last checkpoint, if it has a body.
    pub(crate) last_bytes: u64,
    /// Bytes written to segments since the last checkpoint.
    pub(crate) bytes_since_last: u64,
    /// See [`Checkpoint::is_large`].
    pub(crate) is_large: bool,
    /// Whether the last checkpoint has an old configuration, or a body that does not match the
    /// segments but could later appear to.
    pub(crate) is_outdated: bool,
    /// Whether the last checkpoint is void: it matches no files, so the next start reads all
    /// segments.
    is_void: bool,
    in_flight: Option<CheckpointOp>,
    /// Number of consecutive failed writes.
    failures: u32,
    /// Whether the open segment is being truncated to its length, during which no batch may start.
    pub(crate) is_truncating: bool,
    /// For tests: write full checkpoints often.
    is_eager: bool,
    /// The owner's derived state, from the checkpoint that the log was opened from.
    pub(crate) owner_state: Option<OwnerState>,
}

/// How far a log has advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogExtent {
    pub(crate) changes: u64,
    /// The total length of the segments.
    pub(crate) bytes: u64,
}

/// Data that a log's owner has derived from the messages before `next`.
#[derive(Debug)]
pub struct OwnerState {
    pub next: Sequence,
    pub parts: VecDeque<Bytes>,
}

/// The owner's cursor while it writes its derived state. The log only stores `section` and `from`.
#[derive(Clone, Copy, Debug)]
pub struct OwnerStateCursor {
    /// The state covers the messages before this sequence.
    pub next: Sequence,
    pub section: u8,
    pub from: Sequence,
}

impl OwnerStateCursor {
    pub fn before(next: Sequence) -> OwnerStateCursor {
        OwnerStateCursor {
            next,
            section: 0,
            from: 0,
        }
    }
}

/// Appends the next part of the owner's derived state, and advances the cursor. If it appends
/// nothing, the state is complete.
pub type OwnerStateSource<'a> = dyn FnMut(&mut OwnerStateCursor, &mut Vec<u8>) + 'a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointKind {
    /// Lists no files, and holds only the last known states.
    Void,
    HeadOnly,
    Full,
}

/// The checkpoint operation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointOp {
    Slice,
    LastSlice,
    Removal,
}

/// A log whose segments total at most this size gets no checkpoint body.
pub const SMALL_LOG_BYTES: u64 = 4 << 20;

/// Minimum bytes written to segments between two background checkpoints. The gap is also at least
/// `INTERVAL_FACTOR` times a checkpoint's size.
const INTERVAL_BYTES_MIN: u64 = 32 << 20;
const INTERVAL_FACTOR: u64 = 16;

/// The in-memory index is about this many times the size of a checkpoint.
const INDEX_FACTOR: u64 = 2;

/// Bytes of a checkpoint that are produced and written at a time (one slice).
const SLICE_BYTES: usize = 128 << 10;

/// Number of consecutive failures after which a checkpoint is no longer retried immediately.
const MAX_ATTEMPTS: u32 = 3;

impl Checkpoints {
    /// Whether the checkpoint on disk forces the next open to read all segments.
    pub(crate) fn is_voided(&self) -> bool {
        self.is_void && !self.is_outdated && self.draft.is_none() && self.in_flight.is_none()
    }

    /// Tracks a state record (a change to one of the named values in the log).
    pub(crate) fn apply_state_record(&mut self, record: &Record<'_>) {
        if let Record::PutState { name, value } = *record
            && self.is_large
            && name == CONFIG_STATE
        {
            let is_same = |state: &SavedState| state.value == value && state.changes.is_empty();
            self.is_outdated |= !self.state_values.all().get(name).is_some_and(is_same);
        }
        self.state_values.apply(record);
    }

    /// Handles a completed file operation. A failed checkpoint costs only time.
    pub(super) fn handle_completion(&mut self, purpose: &Purpose, error: Option<FileError>) {
        match (purpose, error) {
            (Purpose::CommitBatch(batch), None) => self.bytes_since_last += batch.bytes(),
            (Purpose::CommitBatch(_), Some(_)) => self.abandon(),
            (Purpose::Checkpoint, _) => {
                self.is_truncating = false;
                let op = self.in_flight.take();
                match (op.expect("a checkpoint operation is in flight"), error) {
                    (CheckpointOp::LastSlice, None) => {
                        self.has_draft_file &= !self.is_large;
                        self.failures = 0;
                    }
                    (CheckpointOp::Slice | CheckpointOp::LastSlice, Some(_)) => {
                        self.draft = None;
                        self.failures += 1;
                        self.is_outdated |= self.failures < MAX_ATTEMPTS;
                    }
                    (CheckpointOp::Slice, None) | (CheckpointOp::Removal, _) => {}
                }
            }
            _ => {}
        }
    }

    /// Whether a checkpoint is in progress or waiting, in which case no compaction may start.
    pub(super) fn is_pending(&self) -> bool {
        self.draft.is_some() || self.is_waiting
    }

    /// Abandons the draft. Its trigger may still apply, so another one follows.
    fn abandon(&mut self) {
        self.is_waiting = false;
        if self.draft.take().is_some() {
            self.is_outdated = true;
        }
    }
}

/// A read-only view of a file log, from which a checkpoint is built.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointSource<'a> {
    pub(crate) files: &'a Files,
    pub(crate) messages: &'a Messages,
    pub(crate) views: &'a Views,
    /// The log's total number of changes.
    pub(crate) changes: u64,
}

impl CheckpointSource<'_> {
    /// Whether a checkpoint is due or unfinished, and none of its operations is in flight.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        let checkpoints = &self.files.checkpoints;
        checkpoints.in_flight.is_none()
            && !self.files.is_deleted
            && (checkpoints.is_pending() || checkpoints.has_draft_file || self.due_kind().is_some())
    }

    #[inline]
    fn due_kind(&self) -> Option<CheckpointKind> {
        let files = self.files;
        let checkpoints = &files.checkpoints;
        if files.has_persistent_damage() {
            let is_due = !checkpoints.is_void || checkpoints.is_outdated;
            return is_due.then_some(CheckpointKind::Void);
        }

        if files.end_mark.is_stopping {
            let extent = self.extent();
            if !checkpoints.is_outdated && checkpoints.last == Some(extent) {
                return None;
            }
            if checkpoints.is_eager || extent.bytes > SMALL_LOG_BYTES {
                return Some(CheckpointKind::Full);
            }
            return Some(CheckpointKind::HeadOnly);
        }

        if checkpoints.is_eager {
            let is_due =
                checkpoints.is_outdated || checkpoints.bytes_since_last > checkpoints.last_bytes;
            return is_due.then_some(CheckpointKind::Full);
        }

        let has_become_large = !checkpoints.is_large && self.messages.bytes() > SMALL_LOG_BYTES;
        let is_oversized = checkpoints.last_bytes > SMALL_LOG_BYTES + self.messages.bytes();
        let must_replace = checkpoints.is_outdated || has_become_large || is_oversized;
        if !must_replace && checkpoints.bytes_since_last <= INTERVAL_BYTES_MIN {
            return None;
        }

        let index_bytes = self.messages.index_bytes(files.index.totals) + self.views.bytes();
        let expected_bytes = index_bytes / INDEX_FACTOR;
        let interval_bytes =
            INTERVAL_BYTES_MIN.max(INTERVAL_FACTOR * checkpoints.last_bytes.max(expected_bytes));

        // A log no larger than `interval_bytes` needs no body, because startup can simply read all
        // of it.
        if self.messages.bytes() > interval_bytes {
            (must_replace || checkpoints.bytes_since_last > interval_bytes)
                .then_some(CheckpointKind::Full)
        } else {
            must_replace.then_some(CheckpointKind::HeadOnly)
        }
    }

    fn extent(&self) -> LogExtent {
        LogExtent {
            changes: self.changes,
            bytes: self.messages.segments.bytes(),
        }
    }

    /// Whether a draft that describes the segments can start now.
    fn can_start_draft(&self) -> bool {
        let files = self.files;
        let mut numbers = self
            .messages
            .segments
            .iter()
            .map(|segment| segment.number());
        if !files.writer.has_submitted_all(self.changes)
            || numbers.any(|number| files.compactor.is_working_on(number))
        {
            return false;
        }

        // At a stop, also wait for the operations that may still change the segments.
        let mut purposes = files.requests.purposes();
        !files.end_mark.is_stopping
            || purposes.all(|purpose| matches!(purpose, Purpose::MarkEnd | Purpose::Read(..)))
    }

    fn build_head(&self, kind: CheckpointKind) -> Checkpoint {
        let segments = &self.messages.segments;
        let mut listed_files = Vec::new();
        if kind != CheckpointKind::Void {
            for segment in segments.iter() {
                listed_files.push((segment.number(), segment.content.end().into()));
            }
        }

        let states = self.files.checkpoints.state_values.all();
        let mut head = Checkpoint::new(listed_files, self.messages.state(), states);
        head.is_large = kind == CheckpointKind::Full
            || segments.bytes().max(self.messages.bytes()) > SMALL_LOG_BYTES;
        head
    }
}

/// Writes a log's checkpoints. A no-op for a memory log.
#[derive(Debug)]
pub struct Checkpointer<'a> {
    pub(crate) files: Option<&'a mut Files>,
    pub(crate) messages: &'a mut Messages,
    pub(crate) views: &'a Views,
    /// The log's total number of changes.
    pub(crate) changes: u64,
}

impl Checkpointer<'_> {
    /// For tests: makes even a small log write full checkpoints, often and in small slices.
    pub fn write_eagerly(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.is_eager = true;
        }
    }

    /// Takes the owner's derived state from the checkpoint that the log was opened from.
    pub fn take_owner_state(&mut self) -> Option<OwnerState> {
        self.files.as_mut()?.checkpoints.owner_state.take()
    }

    /// Postpones the checkpoint, because the owner cannot supply its derived state yet or the disk
    /// is full.
    pub fn postpone(&mut self) {
        if let Some(files) = &mut self.files {
            files.checkpoints.abandon();
        }
        self.remove_draft_file();
    }

    /// Writes one slice of the due checkpoint. The completion of its write triggers the next.
    pub fn write(&mut self, owner_state: &mut OwnerStateSource<'_>) {
        if self.files.is_none() || !self.source().has_work() {
            return;
        }
        let Some(files) = &mut self.files else {
            return;
        };

        // A draft that started before damage was found, or before the stop, is of the wrong kind.
        let is_superseded = if files.has_persistent_damage() {
            !files.checkpoints.is_void
        } else {
            files.end_mark.is_stopping && files.checkpoints.last.is_none()
        };
        let checkpoints = &mut files.checkpoints;
        if is_superseded {
            checkpoints.abandon();
        }

        let slice_bytes = if checkpoints.is_eager { 1 } else { SLICE_BYTES };
        let Some(mut draft) = checkpoints.draft.take().or_else(|| self.start_draft()) else {
            return self.remove_draft_file();
        };

        let mut has_more = draft.add_part(self.source(), owner_state);
        while has_more && draft.writer.buffered_bytes() < slice_bytes {
            has_more = draft.add_part(self.source(), owner_state);
        }
        let is_finished = !has_more && draft.finish(self.source());
        if has_more || is_finished {
            self.messages
                .meter
                .count(draft.writer.buffered_bytes() / cost::COPIED_BYTES_PER_STEP);
            self.submit_slice(&mut draft, is_finished);
        }

        // If more parts remain but no write was submitted, the draft has grown too large, and is
        // dropped.
        if !is_finished
            && let Some(files) = &mut self.files
            && (!has_more || files.checkpoints.in_flight.is_some())
        {
            files.checkpoints.draft = Some(draft);
        }
    }

    /// Starts a draft. Returns `None` if no checkpoint is due, or one cannot start yet.
    fn start_draft(&mut self) -> Option<Box<CheckpointDraft>> {
        let open = self.messages.segments.back()?;
        let is_written = open.durable() > 0 && !open.must_stay_open();
        let can_write = is_written && self.files.as_ref()?.writer.error().is_none();
        let kind = self.source().due_kind();
        self.files.as_mut()?.checkpoints.is_waiting = can_write && kind.is_some();

        // A void checkpoint describes no segments, so it waits for nothing.
        let kind = kind?;
        let source = self.source();
        if kind != CheckpointKind::Void && !(can_write && source.can_start_draft()) {
            return None;
        }

        let extent = source.extent();
        let is_stopping = source.files.end_mark.is_stopping;
        let head = source.build_head(kind);
        let stream = source.files.requests.directory.number;
        let mut draft = CheckpointDraft::from_head(self.changes, &head, stream);
        if kind == CheckpointKind::Full {
            draft = draft.with_body(source);
        }

        let checkpoints = &mut self.files.as_mut()?.checkpoints;
        // A background checkpoint leaves the preallocated space in place, so a stop needs another.
        checkpoints.last = is_stopping.then_some(extent);
        checkpoints.last_bytes = 0;
        checkpoints.is_large = head.is_large;
        checkpoints.is_void = kind == CheckpointKind::Void;
        checkpoints.is_outdated = false;
        checkpoints.is_waiting = false;
        checkpoints.bytes_since_last = match kind {
            CheckpointKind::Full => 0,
            CheckpointKind::HeadOnly | CheckpointKind::Void => extent.bytes,
        };
        Some(Box::new(draft))
    }

    /// Submits a write of the draft's pending bytes, unless it has grown too large.
    fn submit_slice(&mut self, draft: &mut CheckpointDraft, is_last: bool) {
        let Some(files) = &mut self.files else {
            return;
        };
        let checkpoints = &mut files.checkpoints;
        if draft.has_body {
            checkpoints.last_bytes = draft.writer.bytes();
        }
        let Some((offset, bytes)) = draft.writer.take() else {
            return;
        };

        let mut ops = Vec::new();
        if is_last
            && files.end_mark.is_stopping
            && files.requests.batch().is_none()
            && !files.writer.has_unsynced()
            && let Some(open) = self.messages.segments.back_mut()
            && let Some(file) = open.file.as_mut()
            && file.durable > 0
            && file.allocated > file.durable
        {
            // Truncate the preallocated space. Any further batch then changes the file's length,
            // which shows that the checkpoint is stale.
            let bytes = file.durable;
            file.allocated = bytes;
            ops.push((file.number, FileOpKind::Truncate { bytes }));
            checkpoints.is_truncating = true;
        }

        // A large log's checkpoint replaces the previous one atomically and durably.
        let file = if checkpoints.is_large {
            FileNumber::CHECKPOINT_DRAFT
        } else {
            FileNumber::CHECKPOINT
        };
        if offset == 0 {
            ops.push((file, FileOpKind::Create));
        }
        let chunks = vec![bytes];
        ops.push((file, FileOpKind::Write { offset, chunks }));
        if is_last && checkpoints.is_large {
            ops.push((FileNumber::CHECKPOINT, FileOpKind::Replace { source: file }));
        }

        checkpoints.has_draft_file |= checkpoints.is_large;
        checkpoints.in_flight = Some(if is_last {
            CheckpointOp::LastSlice
        } else {
            CheckpointOp::Slice
        });
        files.requests.add(Purpose::Checkpoint, ops);
    }

    /// Removes the file of an abandoned draft.
    fn remove_draft_file(&mut self) {
        if let Some(files) = &mut self.files
            && files.checkpoints.in_flight.is_none()
            && std::mem::take(&mut files.checkpoints.has_draft_file)
        {
            files.checkpoints.in_flight = Some(CheckpointOp::Removal);
            let ops = vec![(FileNumber::CHECKPOINT_DRAFT, FileOpKind::Remove)];
            files.requests.add(Purpose::Checkpoint, ops);
        }
    }

    fn source(&self) -> CheckpointSource<'_> {
        CheckpointSource {
            files: self.files.as_deref().expect("the log uses file storage"),
            messages: self.messages,
            views: self.views,
            changes: self.changes,
        }
    }
}
