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
    /// Set while pending bytes are being written to the segment: their number, and the first batch
    /// with later bytes.
    settling: Option<(usize, u64)>,
    /// The segment write of `settling`, while it is held back. It waits for the given batch to be
    /// durable. `None` means the next batch that has all pending bytes.
    held_write: Option<(WalJob, Option<u64>)>,
    /// The first early log batch with bytes that are in no WAL batch.
    pub(crate) first_early_only: Option<u64>,
    /// The WAL batch that contains the early log's bytes from before `first_early_only`.
    flushed_by: u64,
    /// Why the last deferred segment write failed.
    error: Option<FileError>,
    /// The deadline for settling the stream, or for retrying that.
    pub(crate) settle_at: MonoTime,
    /// The first and last file that a replay would write to, and the batch with the last record.
    replay_span: Option<(FileNumber, FileNumber, u64)>,
    /// Whether a replay would write bytes that no longer belong to the stream's log.
    has_stale_records: bool,
    forget: ForgetState,
    /// The number of the erasure (a zeroing of the WAL's files) after which those files contain
    /// none of this stream's bytes.
    pub(crate) clean_after: u64,
    /// The file that a compaction is filling. Any other write into a segment erases a message.
    compaction_file: Option<FileNumber>,
    held_chains: Vec<(O, Vec<FileOp>)>,
    pub(crate) detaching: Option<O>,
    is_being_removed: bool,
    pub(crate) is_removed: bool,
    /// Whether the stream is in the queue of streams with data for a batch.
    pub(crate) is_queued: bool,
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
            && self.open_commit.is_none_or(|it| it.early_batch.is_some())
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
        self.tail.logged_bytes < self.tail.pending_bytes() || self.forget == ForgetState::Due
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

    /// Defers a small commit batch that has no other linked operations, if possible. Returns
    /// whether it did.
    pub(crate) fn defer(&mut self, owner: O, chain: &[FileOp], view: &WalView) -> bool {
        let (Some((file, offset, chunks)), [write, sync]) = (commit_write(chain), chain) else {
            return false;
        };
        let is_idle =
            !self.is_waiting() && self.open_commit.is_none() && self.forget == ForgetState::Idle;
        let pending_before = self.tail.pending_bytes();
        let has_capacity =
            pending_before + total_len(chunks) <= PENDING_BYTES_MAX && self.error.is_none();
        if !(is_idle && has_capacity && self.tail.is_open && self.tail.ends_at(file, offset)) {
            return false;
        }
        self.tail.add(chunks);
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
        true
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
        let (first, last, _) = self.replay_span.unwrap_or((file, file, 0));
        self.replay_span = Some((first.min(file), last.max(file), batch));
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
        let is_tail_file = request.file == self.tail.file;
        let is_recorded = |(first, last, _)| (first..=last).contains(&request.file);
        let is_replay_target = is_tail_file || self.replay_span.is_some_and(is_recorded);
        match request.kind {
            _ if request.is_append && self.has_stale_records => Precondition::Forgotten,
            _ if request.is_append => Precondition::Settled,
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
        if needs_flush || precondition >= Precondition::Settled && !self.is_settled() {
            return match self.error.filter(|_| self.settling.is_none()) {
                Some(error) => Err(error),
                None => {
                    self.settle(view, effects.outputs);
                    Ok(false)
                }
            };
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
            return view
                .write_error
                .or(view.erasure_error)
                .map_or(Ok(false), Err);
        }
        Ok(true)
    }

    /// Schedules the deferred write to the segment.
    fn settle(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        if self.settling.is_some() || self.is_being_removed {
            return;
        }
        self.settling = Some((self.tail.pending_bytes(), view.next_batch));
        self.settle_at = MonoTime::NEVER;
        let job = WalJob::Append {
            directory: Arc::clone(&self.directory),
            file: self.tail.file,
            offset: self.tail.offset,
            chunks: vec![self.tail.copy_pending()],
        };
        let batch = self.first_early_only.is_none().then_some(self.flushed_by);
        self.held_write = Some((job, batch));
        self.release_write(view, outputs);
    }

    /// Submits the deferred write once the WAL has its bytes. A power loss may tear that write
    /// anywhere, and only the WAL can fill the holes. If the WAL cannot write, the segment is still
    /// the safer place.
    fn release_write(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        let is_due = |(_, batch): &mut (WalJob, Option<u64>)| {
            batch.is_some_and(|it| it <= view.durable_batch) || view.write_error.is_some()
        };
        if let Some((job, _)) = self.held_write.take_if(is_due) {
            outputs.push_job(JobPurpose::Append(self.directory.number), job);
        }
    }

    /// Handles the result of the deferred write to the segment.
    pub(crate) fn handle_settle_result(&mut self, result: Result<(), FileError>) {
        let (bytes, oldest_batch) = self.settling.take().expect("a segment write is in flight");
        self.error = result.err();
        match result {
            Ok(()) => {
                self.tail.settle(bytes);
                self.oldest_needed = self.oldest_needed.max(oldest_batch);
                self.advance_oldest_needed();
            }
            Err(_) => self.tail.is_open = false,
        }
    }

    /// Prepends the pending bytes to a commit batch that continues them, which saves an fsync.
    fn try_prepend_pending(&mut self, chain: &mut [FileOp], view: &WalView) -> bool {
        let continues = |(file, offset, _)| self.tail.ends_at(file, offset);
        let is_idle = self.settling.is_none() && self.open_commit.is_none() && self.error.is_none();
        let is_idle = is_idle && self.is_flushed(view);
        if self.is_settled() || !is_idle || !commit_write(chain).is_some_and(continues) {
            return false;
        }
        for request in chain {
            if let FileOpKind::Write { offset, chunks } = &mut request.kind {
                *offset = self.tail.offset;
                chunks.insert(0, self.tail.copy_pending());
            }
        }
        self.settling = Some((self.tail.pending_bytes(), view.next_batch));
        true
    }

    fn submit_chain(
        &mut self,
        owner: O,
        chain: Vec<FileOp>,
        settles: bool,
        effects: &mut Effects<'_, O>,
    ) {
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
        let watched = watched.map(|it| ((owner, last.ticket), (self.directory.number, it)));
        effects.watched.extend(watched);
        for request in chain {
            if let FileOpKind::Write { chunks, .. } = &request.kind
                && request.reports_early
            {
                let unsynced_bytes = (!request.is_linked).then(|| total_len(chunks));
                let watched = (
                    self.directory.number,
                    WatchedOp::EarlyWrite { unsynced_bytes },
                );
                effects.watched.insert((owner, request.ticket), watched);
            }
            let leaves_segment_unchanged = matches!(
                request.kind,
                FileOpKind::Read { .. }
                    | FileOpKind::ReadIndex { .. }
                    | FileOpKind::WriteIndex { .. }
            );
            let ends_segment = request.is_append || self.is_being_removed;
            self.tail.is_open &=
                !(ends_segment || request.file == self.tail.file && !leaves_segment_unchanged);
            if matches!(request.kind, FileOpKind::Replace { source } if Some(source) == self.compaction_file)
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
                let identity = result.ok().and_then(|bytes| bytes.try_into().ok());
                if let Some((end, identity)) = end.zip(identity).filter(|_| self.is_settled()) {
                    let identity = u32::from_le_bytes(identity);
                    self.tail.open(&self.directory, end, identity);
                }
            }
            WatchedOp::EarlyWrite { .. } => {}
            WatchedOp::Removal => {
                self.is_being_removed = false;
                self.is_removed = result.is_ok();
                if self.is_removed {
                    self.tail.truncate(0);
                    (self.error, self.has_stale_records) = (None, self.replay_span.is_some());
                }
            }
        }
    }

    /// Does everything that has become possible.
    pub(crate) fn step(&mut self, view: &WalView, effects: &mut Effects<'_, O>) {
        let is_forgotten =
            matches!(self.forget, ForgetState::InBatch(batch) if batch <= view.durable_batch);
        if is_forgotten
            || self
                .replay_span
                .is_some_and(|(.., batch)| batch < view.oldest_batch)
        {
            self.replay_span = None;
            self.has_stale_records = false;
            self.forget = ForgetState::Idle;
        }
        self.complete_commit_batch(view, effects.outputs);
        if self.tail.logged_bytes == self.tail.pending_bytes() {
            self.first_early_only = None;
        }
        self.release_write(view, effects.outputs);
        let is_urgent = self.tail.pending_bytes() >= SETTLE_BYTES
            || self.needs_batch_before(view.retire_before)
            || view.is_stopping
            || view.write_error.is_some();
        let is_due = self.settle_at <= view.now || is_urgent && self.error.is_none();
        if is_due && !self.is_settled() {
            self.settle(view, effects.outputs);
        }
        for (owner, chain) in std::mem::take(&mut self.held_chains) {
            self.try_submit(owner, chain, view, effects);
        }
        if self.detaching.is_some() || self.is_removed {
            // After a failure, keep waiting, because the deferred write and the batch are retried.
            let _ = self.try_satisfy(Precondition::Forgotten, view, effects);
        }
        self.set_timer(view.now);
    }

    fn complete_commit_batch(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        let Some(open) = self.open_commit else { return };
        let is_durable = open.batch.is_some_and(|batch| batch <= view.durable_batch);
        let is_written = open
            .early_batch
            .is_some_and(|batch| batch <= view.early_written_batch);
        let result = match view.write_error.and(self.error) {
            _ if is_durable || is_written || self.is_settled() => Ok(()),
            Some(error) if self.settling.is_none() => {
                self.tail.truncate(self.tail.pending_bytes() - open.bytes);
                self.has_stale_records = self.replay_span.is_some();
                self.error = self.error.filter(|_| !self.is_settled());
                self.advance_oldest_needed();
                Err(error)
            }
            _ => return,
        };
        for ticket in open.tickets {
            outputs.push(Output::FileDone(open.owner, ticket, result));
        }
        self.open_commit = None;
    }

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
            .any(|it| matches!(it.kind, FileOpKind::RemoveStream));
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
        if self.tail.logged_bytes == self.tail.pending_bytes() || !self.tail.write(stream, batch) {
            return;
        }
        self.extend_replay_span(batch.number, view);
        self.advance_oldest_needed();
        if self.tail.logged_bytes < self.tail.pending_bytes() {
            return;
        }
        if self.first_early_only.take().is_some() {
            self.flushed_by = batch.number;
        }
        if let Some(open) = &mut self.open_commit {
            open.batch.get_or_insert(batch.number);
        }
        if let Some((_, awaited)) = &mut self.held_write {
            awaited.get_or_insert(batch.number);
        }
    }

    fn advance_oldest_needed(&mut self) {
        if self.tail.logged_bytes == self.tail.pending_bytes() {
            self.oldest_needed = self
                .oldest_needed
                .max(self.next_oldest_needed.take().unwrap_or(0));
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
