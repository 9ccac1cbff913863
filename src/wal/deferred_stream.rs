//! One stream whose commit batches may be deferred to the WAL, and its file operations that must
//! wait for them. *Hot path.*
//!
//! A commit batch is a stream's append to its segment file. *Deferring* it means writing it to the
//! shared write-ahead log (WAL) first, and to the segment later. Until then, its bytes are
//! *pending*. A plain *batch* is one write of the WAL. A stream is *settled* when its segment
//! contains all of its bytes, and *forgotten* when a replay would not write to its files.
//!
//! Invariants
//! - The segment bytes that a replay would write never change, so a replay is idempotent.
//! - A deferred commit batch is complete once either the WAL or the segment has it. With
//!   `durability: written`, the early log (an unsynced copy of the WAL's next records) is enough.
//!   Until the WAL also has such a batch, the stream's files lose nothing and receive no later
//!   bytes, so a power loss can only truncate them.
//! - Nothing is deferred while an operation is waiting, so no operation waits for long.

use crate::early_log::EarlyLog;
use crate::file_ring::RETRY_AFTER;
use crate::format::Batch;
use crate::output_queue::{JobPurpose, OutputQueue};
use crate::outputs::{Output, WalJob};
use crate::stream_write_buffer::{CommitEnd, StreamWriteBuffer, commit_write, total_len};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{FileError, FileNumber, FileOp, FileOpKind, StreamDirectory, Ticket};

/// A stream's pending bytes are written to its segment once this many bytes are pending. A stream
/// defers at most `PENDING_BYTES_MAX`.
const SETTLE_BYTES: usize = 256 << 10;
const PENDING_BYTES_MAX: usize = 1 << 20;
/// Maximum number of one stream's messages that can exist only in the WAL. Each has a record of at
/// least 35 bytes.
pub const DEFERRED_MESSAGES_MAX: u64 = PENDING_BYTES_MAX as u64 / 32;
const _: () = assert!(trunkline_log::EARLY_BATCH_SEQUENCES_MAX <= DEFERRED_MESSAGES_MAX);
const SETTLE_AFTER: Duration = Duration::from_secs(5);

/// The parts of the WAL's state that streams depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalView {
    pub(crate) now: MonoTime,
    /// The numbers of the next batch, of the newest durable batch, and of the oldest batch that is
    /// still needed.
    pub(crate) next_batch: u64,
    pub(crate) durable_batch: u64,
    pub(crate) oldest_batch: u64,
    /// The last early log batch that has reached the kernel.
    pub(crate) early_written_batch: u64,
    /// The batches before this one are being retired.
    pub(crate) retire_before: u64,
    pub(crate) erasures_started: u64,
    pub(crate) erasures_done: u64,
    pub(crate) write_error: Option<FileError>,
    /// Why the current erasure is not making progress.
    pub(crate) erasure_error: Option<FileError>,
    pub(crate) can_defer: bool,
    pub(crate) is_stopping: bool,
}

/// The precondition of a file operation. Each variant implies the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Precondition {
    None,
    /// The WAL has all completed commit batches.
    Flushed,
    Settled,
    Forgotten,
    Erased,
}

#[derive(Debug)]
pub(crate) struct DeferredStream<O> {
    directory: Arc<StreamDirectory>,
    pub(crate) tail: StreamWriteBuffer,
    /// The oldest batch that the pending bytes depend on.
    oldest_needed: u64,
    /// Set while the pending bytes are being rewritten to the WAL, starting with this batch.
    next_oldest_needed: Option<u64>,
    /// The deferred commit batch that is not complete yet.
    open_commit: Option<OpenCommit<O>>,
    /// Set while pending bytes are being written to the segment.
    settling: Option<Settling>,
    /// The segment write of `settling`, while it is held back.
    held_write: Option<HeldWrite>,
    /// The first early log batch with bytes that are in no WAL batch.
    pub(crate) first_early_only: Option<u64>,
    /// The WAL batch that contains the early log's bytes from before `first_early_only`.
    flushed_by: u64,
    /// Why the last deferred segment write failed.
    error: Option<FileError>,
    /// The deadline for settling the stream, or for retrying that.
    pub(crate) settle_at: MonoTime,
    replay_span: Option<ReplaySpan>,
    /// Whether a replay would write bytes that no longer belong to the stream's log.
    has_stale_records: bool,
    forget: ForgetState,
    /// The number of the erasure (a zeroing of the WAL's files) after which those files contain
    /// none of this stream's bytes.
    pub(crate) clean_after: u64,
    /// The file that a compaction is filling. Any other write into a segment erases a message.
    compaction_file: Option<FileNumber>,
    /// The chains of linked operations that are waiting for their preconditions, with their owners.
    held_chains: Vec<(O, Vec<FileOp>)>,
    pub(crate) detaching: Option<O>,
    is_being_removed: bool,
    pub(crate) is_removed: bool,
    /// Whether the stream is in the queue of streams with data for a batch.
    pub(crate) is_queued: bool,
}

/// A write of pending bytes to the segment.
#[derive(Clone, Copy, Debug)]
struct Settling {
    bytes: usize,
    /// The first batch with later bytes.
    next_batch: u64,
}

#[derive(Debug)]
struct HeldWrite {
    job: WalJob,
    /// The batch that must be durable first. `None` means the next one that has all pending bytes.
    awaited_batch: Option<u64>,
}

/// The stream's files that a replay would write to.
#[derive(Clone, Copy, Debug)]
struct ReplaySpan {
    first: FileNumber,
    last: FileNumber,
    /// The batch with the stream's last record.
    batch: u64,
}

#[derive(Clone, Copy, Debug)]
struct OpenCommit<O> {
    owner: O,
    tickets: [Ticket; 2],
    bytes: usize,
    /// The batch that contains its last bytes.
    batch: Option<u64>,
    /// The early log batch that contains it.
    early_batch: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ForgetState {
    Idle,
    Due,
    InBatch(u64),
}

/// A file operation whose result matters to the stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WatchedOp {
    /// A commit batch that goes directly to its segment. It may be preceded by the pending bytes.
    Commit {
        end: Option<CommitEnd>,
        settles: bool,
    },
    /// The write of a commit batch that may be acknowledged before its fsync.
    EarlyWrite {
        /// The length of the write, if no sync is linked to it.
        unsynced_bytes: Option<usize>,
    },
    Removal,
}

/// The outputs of a step, for its caller.
#[derive(Debug)]
pub(crate) struct Effects<'a, O> {
    pub(crate) outputs: &'a mut OutputQueue<O>,
    pub(crate) watched: &'a mut BTreeMap<(O, Ticket), (u64, WatchedOp)>,
    pub(crate) erase_at: &'a mut MonoTime,
}

impl<O: Copy + Ord> DeferredStream<O> {
    pub(crate) fn new(directory: Arc<StreamDirectory>) -> DeferredStream<O> {
        DeferredStream {
            directory,
            tail: StreamWriteBuffer::default(),
            oldest_needed: 0,
            next_oldest_needed: None,
            open_commit: None,
            settling: None,
            held_write: None,
            first_early_only: None,
            flushed_by: 0,
            error: None,
            settle_at: MonoTime::NEVER,
            replay_span: None,
            has_stale_records: false,
            forget: ForgetState::Idle,
            clean_after: 0,
            compaction_file: None,
            held_chains: Vec::new(),
            detaching: None,
            is_being_removed: false,
            is_removed: false,
            is_queued: false,
        }
    }

    fn is_settled(&self) -> bool {
        self.tail.pending_bytes() == 0
    }

    fn is_flushed(&self, view: &WalView) -> bool {
        self.is_settled()
            || self.first_early_only.is_none() && self.flushed_by <= view.durable_batch
    }

    /// Whether nothing is waiting for the fsync of this stream's records.
    pub(crate) fn can_delay_sync(&self) -> bool {
        self.first_early_only.is_some()
            && self
                .open_commit
                .is_none_or(|open| open.early_batch.is_some())
            && self.held_write.is_none()
            && !self.is_waiting()
    }

    pub(crate) fn is_forgotten(&self) -> bool {
        self.is_settled() && self.replay_span.is_none() && self.forget == ForgetState::Idle
    }

    /// Whether a file operation, a move or a removal is waiting for the WAL.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.held_chains.is_empty() || self.detaching.is_some() || self.is_removed
    }

    pub(crate) fn has_held_requests(&self) -> bool {
        !self.held_chains.is_empty()
    }

    pub(crate) fn has_records(&self) -> bool {
        !self.tail.is_logged() || self.forget == ForgetState::Due
    }

    pub(crate) fn needs_batch_before(&self, batch: u64) -> bool {
        !self.is_settled() && self.oldest_needed < batch
    }

    /// Queues the pending bytes to be written to the WAL again, so that older batches can be
    /// retired.
    pub(crate) fn relog_pending(&mut self, view: &WalView) {
        if self
            .next_oldest_needed
            .is_none_or(|oldest_batch| oldest_batch < view.retire_before)
        {
            self.tail.logged_bytes = 0;
            self.next_oldest_needed = Some(view.next_batch);
        }
    }

    /// Whether `chain` can be deferred: it is a commit batch without other linked operations, which
    /// continues the stream's last successful one. A pending move is no obstacle, because a new
    /// commit batch cancels it.
    pub(crate) fn can_defer(&self, chain: &[FileOp]) -> bool {
        let (Some(commit), [_, _]) = (commit_write(chain), chain) else {
            return false;
        };

        let is_idle = self.held_chains.is_empty()
            && !self.is_removed
            && self.open_commit.is_none()
            && self.forget == ForgetState::Idle;
        let has_capacity =
            self.tail.pending_bytes() + total_len(commit.chunks) <= PENDING_BYTES_MAX;
        is_idle
            && has_capacity
            && self.error.is_none()
            && self.tail.is_open
            && self.tail.is_continued_by(commit)
    }

    /// Defers a commit batch for which [`Self::can_defer`] holds.
    pub(crate) fn defer(&mut self, owner: O, chain: &[FileOp], view: &WalView) {
        let (Some(commit), [write, sync]) = (commit_write(chain), chain) else {
            unreachable!("only a plain commit batch is deferred");
        };

        let pending_before = self.tail.pending_bytes();
        self.tail.add(commit.chunks);
        if pending_before == 0 {
            self.oldest_needed = view.next_batch;
            self.next_oldest_needed = None;
        }
        self.open_commit = Some(OpenCommit {
            owner,
            tickets: [write.ticket, sync.ticket],
            bytes: self.tail.pending_bytes() - pending_before,
            batch: None,
            early_batch: None,
        });
    }

    /// Offers the commit batch that was just deferred to the early log.
    pub(crate) fn write_early(&mut self, early: &mut EarlyLog, view: &WalView) {
        let open = self
            .open_commit
            .as_mut()
            .expect("a commit batch was just deferred");
        open.early_batch =
            self.tail
                .write_early(self.directory.number, open.bytes, early, view.now);
        if let Some(batch) = open.early_batch {
            self.first_early_only.get_or_insert(batch);
            self.extend_replay_span(view.next_batch, view);
        }
    }

    /// Records that a replay that includes `batch` would write to the stream's last segment.
    fn extend_replay_span(&mut self, batch: u64, view: &WalView) {
        let file = self.tail.file;
        let first = self.replay_span.map_or(file, |span| span.first.min(file));
        let last = self.replay_span.map_or(file, |span| span.last.max(file));
        self.replay_span = Some(ReplaySpan { first, last, batch });
        self.clean_after = view.erasures_started + 1;
    }

    /// Queues any other chain of linked operations. The next step submits them, unless they must
    /// wait.
    pub(crate) fn enqueue(&mut self, owner: O, chain: Vec<FileOp>) {
        for request in &chain {
            if matches!(request.kind, FileOpKind::Create)
                && !request.is_append
                && request.file.is_segment()
            {
                self.compaction_file = Some(request.file);
            }
        }
        self.held_chains.push((owner, chain));
    }

    fn precondition_of(&self, request: &FileOp) -> Precondition {
        if request.is_append && self.has_stale_records {
            return Precondition::Forgotten;
        }
        if request.is_append {
            return Precondition::Settled;
        }

        let is_tail_file = request.file == self.tail.file;
        let is_replay_target = is_tail_file
            || self
                .replay_span
                .is_some_and(|span| (span.first..=span.last).contains(&request.file));
        match request.kind {
            FileOpKind::Read { offset, bytes } if is_tail_file => {
                if offset.saturating_add(bytes) > self.tail.offset {
                    Precondition::Settled
                } else {
                    Precondition::None
                }
            }
            FileOpKind::List => Precondition::Settled,
            FileOpKind::Write { .. } if request.file == FileNumber::END_MARK => {
                Precondition::Settled
            }
            FileOpKind::Write { .. }
                if request.file.is_segment() && self.compaction_file != Some(request.file) =>
            {
                Precondition::Erased
            }
            // Startup trusts a checkpoint only if no segment was written after it.
            FileOpKind::Create if !request.file.is_segment() => Precondition::Forgotten,
            FileOpKind::RemoveStream => Precondition::Forgotten,
            FileOpKind::Create
            | FileOpKind::Truncate { .. }
            | FileOpKind::Remove
            | FileOpKind::Replace { .. }
            | FileOpKind::Quarantine
            | FileOpKind::Compress
                if is_replay_target =>
            {
                Precondition::Forgotten
            }
            // Reads, and a compaction's copy before it replaces the original.
            FileOpKind::Read { .. }
            | FileOpKind::ReadIndex { .. }
            | FileOpKind::Create
            | FileOpKind::Allocate { .. }
            | FileOpKind::Write { .. }
            | FileOpKind::Sync
            | FileOpKind::SyncDirectory => Precondition::None,
            _ => Precondition::Flushed,
        }
    }

    /// Takes the next step towards satisfying `precondition`. Returns whether it is satisfied, or
    /// why it cannot be.
    fn try_satisfy(
        &mut self,
        precondition: Precondition,
        view: &WalView,
        effects: &mut Effects<'_, O>,
    ) -> Result<bool, FileError> {
        let needs_flush = precondition >= Precondition::Flushed && !self.is_flushed(view);
        if needs_flush && view.write_error.is_none() {
            return Ok(false);
        }

        // If the WAL cannot write, the segment is the only way to make the bytes durable.
        if needs_flush || precondition >= Precondition::Settled && !self.is_settled() {
            if self.settling.is_none()
                && let Some(error) = self.error
            {
                return Err(error);
            }
            self.settle(view, effects.outputs);
            return Ok(false);
        }

        if precondition >= Precondition::Forgotten && !self.is_forgotten() {
            if self.forget == ForgetState::Idle {
                self.forget = ForgetState::Due;
            }
            return view.write_error.map_or(Ok(false), Err);
        }

        if precondition == Precondition::Erased && view.erasures_done < self.clean_after {
            if view.erasures_started < self.clean_after {
                *effects.erase_at = MonoTime::ZERO;
            }
            let error = view.write_error.or(view.erasure_error);
            return error.map_or(Ok(false), Err);
        }
        Ok(true)
    }

    /// Schedules the deferred write to the segment.
    fn settle(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        if self.settling.is_some() || self.is_being_removed {
            return;
        }

        self.start_settling(view);
        self.settle_at = MonoTime::NEVER;
        let job = WalJob::Append {
            directory: Arc::clone(&self.directory),
            file: self.tail.file,
            offset: self.tail.offset,
            chunks: vec![self.tail.copy_pending()],
        };
        let awaited_batch = self.first_early_only.is_none().then_some(self.flushed_by);
        self.held_write = Some(HeldWrite { job, awaited_batch });
        self.release_write(view, outputs);
    }

    fn start_settling(&mut self, view: &WalView) {
        self.settling = Some(Settling {
            bytes: self.tail.pending_bytes(),
            next_batch: view.next_batch,
        });
    }

    /// Submits the deferred write once the WAL has its bytes. A power loss may tear that write
    /// anywhere, and only the WAL can fill the holes. If the WAL cannot write, the segment is still
    /// the safer place.
    fn release_write(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        let due = self.held_write.take_if(|write| {
            let awaited = write.awaited_batch;
            awaited.is_some_and(|batch| batch <= view.durable_batch) || view.write_error.is_some()
        });
        if let Some(write) = due {
            outputs.push_job(JobPurpose::Append(self.directory.number), write.job);
        }
    }

    /// Handles the result of the deferred write to the segment.
    pub(crate) fn handle_settle_result(&mut self, result: Result<(), FileError>) {
        let settling = self.settling.take().expect("a segment write is in flight");
        self.error = result.err();
        match result {
            Ok(()) => {
                self.tail.settle(settling.bytes);
                self.oldest_needed = self.oldest_needed.max(settling.next_batch);
                self.advance_oldest_needed();
            }
            Err(_) => self.tail.is_open = false,
        }
    }

    /// Prepends the pending bytes to a commit batch that continues them, which saves an fsync.
    fn try_prepend_pending(&mut self, chain: &mut [FileOp], view: &WalView) -> bool {
        let is_idle = self.settling.is_none() && self.open_commit.is_none() && self.error.is_none();
        if self.is_settled() || !is_idle || !self.is_flushed(view) {
            return false;
        }
        if !commit_write(chain).is_some_and(|write| self.tail.is_continued_by(write)) {
            return false;
        }

        for request in chain {
            if let FileOpKind::Write { offset, chunks } = &mut request.kind {
                *offset = self.tail.offset;
                chunks.insert(0, self.tail.copy_pending());
            }
        }
        self.start_settling(view);
        true
    }

    /// Passes a chain on to the store. `settles` says that it also writes the pending bytes.
    fn submit_chain(
        &mut self,
        owner: O,
        chain: Vec<FileOp>,
        settles: bool,
        effects: &mut Effects<'_, O>,
    ) {
        let stream = self.directory.number;
        let last = chain.last().expect("a chain has at least one operation");
        let watched = match last.kind {
            FileOpKind::RemoveStream => Some(WatchedOp::Removal),
            FileOpKind::Sync if last.is_append => Some(WatchedOp::Commit {
                end: CommitEnd::from_chain(&chain),
                settles,
            }),
            _ => None,
        };
        self.is_being_removed |= matches!(watched, Some(WatchedOp::Removal));
        self.is_removed &= !last.is_append;
        if let Some(op) = watched {
            effects.watched.insert((owner, last.ticket), (stream, op));
        }

        for request in chain {
            if let FileOpKind::Write { chunks, .. } = &request.kind
                && request.reports_early
            {
                let unsynced_bytes = (!request.is_linked).then(|| total_len(chunks));
                let op = WatchedOp::EarlyWrite { unsynced_bytes };
                effects
                    .watched
                    .insert((owner, request.ticket), (stream, op));
            }

            // After an operation that may change the last segment, nothing is deferred until a
            // commit batch has been written there directly.
            let leaves_segment_unchanged = matches!(
                request.kind,
                FileOpKind::Read { .. }
                    | FileOpKind::ReadIndex { .. }
                    | FileOpKind::WriteIndex { .. }
            );
            let changes_tail = request.file == self.tail.file && !leaves_segment_unchanged;
            if request.is_append || self.is_being_removed || changes_tail {
                self.tail.is_open = false;
            }

            if let FileOpKind::Replace { source } = request.kind
                && self.compaction_file == Some(source)
            {
                self.compaction_file = None;
            }
            effects.outputs.push(Output::File(owner, request));
        }
    }

    /// Handles the result of a watched operation.
    pub(crate) fn handle_watched_result(
        &mut self,
        watched: WatchedOp,
        result: Result<&[u8], FileError>,
    ) {
        match watched {
            WatchedOp::Commit { end, settles } => {
                if settles {
                    self.handle_settle_result(result.map(|_| ()));
                    // If this combined write failed, the pending bytes are retried in a write of
                    // their own before that counts as an error.
                    self.error = None;
                }

                // The sync returns the segment's identity if later batches may be deferred.
                if self.is_settled()
                    && let Some(end) = end
                    && let Ok(bytes) = result
                    && let Ok(identity) = bytes.try_into().map(u32::from_le_bytes)
                {
                    self.tail.open(&self.directory, end, identity);
                }
            }
            WatchedOp::EarlyWrite { .. } => {}
            WatchedOp::Removal => {
                self.is_being_removed = false;
                self.is_removed = result.is_ok();
                if self.is_removed {
                    self.tail.truncate(0);
                    self.error = None;
                    self.has_stale_records = self.replay_span.is_some();
                }
            }
        }
    }

    /// Does everything that has become possible.
    pub(crate) fn step(&mut self, view: &WalView, effects: &mut Effects<'_, O>) {
        // A replay ignores the stream's records after a durable `Forget`, or in retired batches.
        let is_forgotten =
            matches!(self.forget, ForgetState::InBatch(batch) if batch <= view.durable_batch);
        let is_retired = matches!(self.replay_span, Some(span) if span.batch < view.oldest_batch);
        if is_forgotten || is_retired {
            self.replay_span = None;
            self.has_stale_records = false;
            self.forget = ForgetState::Idle;
        }

        self.complete_commit_batch(view, effects.outputs);
        if self.tail.is_logged() {
            self.first_early_only = None;
        }

        // Move the pending bytes on to the segment.
        self.release_write(view, effects.outputs);
        let is_urgent = self.tail.pending_bytes() >= SETTLE_BYTES
            || self.needs_batch_before(view.retire_before)
            || view.is_stopping
            || view.write_error.is_some();
        let is_due = self.settle_at <= view.now || is_urgent && self.error.is_none();
        if is_due && !self.is_settled() {
            self.settle(view, effects.outputs);
        }

        // Retry whatever is waiting.
        for (owner, chain) in std::mem::take(&mut self.held_chains) {
            self.try_submit(owner, chain, view, effects);
        }
        if self.detaching.is_some() || self.is_removed {
            // After a failure, keep waiting, because the deferred write and the batch are retried.
            let _ = self.try_satisfy(Precondition::Forgotten, view, effects);
        }

        self.set_timer(view.now);
    }

    /// Reports the result of the open commit batch, once there is one.
    fn complete_commit_batch(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        let Some(open) = self.open_commit else { return };
        let is_durable = open.batch.is_some_and(|batch| batch <= view.durable_batch);
        let is_written =
            matches!(open.early_batch, Some(batch) if batch <= view.early_written_batch);

        let result = if is_durable || is_written || self.is_settled() {
            Ok(())
        } else if view.write_error.is_some()
            && self.settling.is_none()
            && let Some(error) = self.error
        {
            // Neither the WAL nor the segment can be written, so drop the commit batch.
            self.tail.truncate(self.tail.pending_bytes() - open.bytes);
            self.has_stale_records = self.replay_span.is_some();
            if self.is_settled() {
                self.error = None;
            }
            self.advance_oldest_needed();
            Err(error)
        } else {
            return;
        };

        for ticket in open.tickets {
            outputs.push(Output::FileDone(open.owner, ticket, result));
        }
        self.open_commit = None;
    }

    /// Submits a chain if its precondition holds, fails it if that is impossible, or holds it back.
    fn try_submit(
        &mut self,
        owner: O,
        mut chain: Vec<FileOp>,
        view: &WalView,
        effects: &mut Effects<'_, O>,
    ) {
        let preconditions = chain.iter().map(|request| self.precondition_of(request));
        let precondition = preconditions.max().unwrap_or(Precondition::None);
        if precondition == Precondition::Settled && self.try_prepend_pending(&mut chain, view) {
            // `true`: this chain also writes the pending bytes to the segment.
            return self.submit_chain(owner, chain, true, effects);
        }

        let is_removal = chain
            .iter()
            .any(|op| matches!(op.kind, FileOpKind::RemoveStream));
        match self.try_satisfy(precondition, view, effects) {
            Ok(false) => self.held_chains.push((owner, chain)),
            // A stream can be deleted regardless of what has failed.
            Err(error) if !is_removal => {
                for request in chain {
                    let failed = Output::FileDone(owner, request.ticket, Err(error));
                    effects.outputs.push(failed);
                }
            }
            _ => self.submit_chain(owner, chain, false, effects),
        }
    }

    /// Adds as many of the stream's records to `batch` as fit.
    pub(crate) fn write_records(&mut self, batch: &mut Batch, view: &WalView) {
        let stream = self.directory.number;
        if self.forget == ForgetState::Due && batch.fits_record(0) {
            batch.add_forget(stream);
            self.forget = ForgetState::InBatch(batch.number);
        }

        if self.tail.is_logged() || !self.tail.write(stream, batch) {
            return;
        }
        self.extend_replay_span(batch.number, view);
        self.advance_oldest_needed();
        if !self.tail.is_logged() {
            return;
        }

        // This batch has the last of the pending bytes.
        if self.first_early_only.take().is_some() {
            self.flushed_by = batch.number;
        }
        if let Some(open) = &mut self.open_commit {
            open.batch.get_or_insert(batch.number);
        }
        if let Some(write) = &mut self.held_write {
            write.awaited_batch.get_or_insert(batch.number);
        }
    }

    /// Releases the older batches, once a rewrite of the pending bytes is complete.
    fn advance_oldest_needed(&mut self) {
        if self.tail.is_logged()
            && let Some(batch) = self.next_oldest_needed.take()
        {
            self.oldest_needed = self.oldest_needed.max(batch);
        }
    }

    /// Schedules the next deferred write, if one is needed and none is in flight.
    fn set_timer(&mut self, now: MonoTime) {
        if self.is_settled() || self.settling.is_some() || self.is_being_removed {
            self.settle_at = MonoTime::NEVER;
        } else if self.settle_at == MonoTime::NEVER {
            self.settle_at = now.after(self.error.map_or(SETTLE_AFTER, |_| RETRY_AFTER));
        }
    }

    pub(crate) fn check_invariants(&self, view: &WalView) {
        let Self {
            tail,
            settling,
            settle_at,
            is_being_removed,
            // No invariants to check.
            directory: _,
            oldest_needed: _,
            next_oldest_needed: _,
            open_commit: _,
            held_write: _,
            first_early_only: _,
            flushed_by: _,
            error: _,
            replay_span: _,
            has_stale_records: _,
            forget: _,
            clean_after: _,
            compaction_file: _,
            held_chains: _,
            detaching: _,
            is_removed: _,
            is_queued: _,
        } = self;

        assert!(tail.logged_bytes <= tail.pending_bytes());
        assert!(
            !self.needs_batch_before(view.oldest_batch),
            "no acknowledged byte is only in a retired batch"
        );
        let has_deferred_write = settling.is_some() || *settle_at != MonoTime::NEVER;
        assert!(
            self.is_settled() || has_deferred_write || *is_being_removed,
            "waiting bytes reach their segment"
        );
    }
}
