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
use crate::output_queue::{ChorePurpose, OutputQueue};
use crate::outputs::{Chore, Output};
use crate::stream_write_buffer::{End, StreamWriteBuffer, bytes_of, write_in};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{FileError, FileNumber, FileOp, StreamDirectory, Ticket, Work};

/// A stream's pending bytes are written to its segment once this many bytes are pending. A stream
/// defers at most `PENDING_BYTES_MAX`.
const SETTLE_BYTES: usize = 256 << 10;
const WAITING_BYTES_MAX: usize = 1 << 20;
/// Maximum number of one stream's messages that can exist only in the WAL. Each has a record of at
/// least 35 bytes.
pub const DEFERRED_MESSAGES_MAX: u64 = WAITING_BYTES_MAX as u64 / 32;
const _: () = assert!(trunkline_log::EARLY_BATCH_SEQUENCES_MAX <= DEFERRED_MESSAGES_MAX);
const SETTLE_AFTER: Duration = Duration::from_secs(5);

/// The parts of the WAL's state that streams depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalView {
    pub(crate) now: Now,
    /// The numbers of the next batch, of the newest durable batch, and of the oldest batch that is
    /// still needed.
    pub(crate) next: u64,
    pub(crate) durable: u64,
    pub(crate) oldest: u64,
    /// The last early log batch that has reached the kernel.
    pub(crate) written_early: u64,
    /// The batches before this one are being retired.
    pub(crate) retiring: u64,
    pub(crate) erasures_begun: u64,
    pub(crate) erasures_done: u64,
    pub(crate) fault: Option<FileError>,
    /// Why the current erasure is not making progress.
    pub(crate) erasure_fault: Option<FileError>,
    pub(crate) can_defer: bool,
    pub(crate) is_stopping: bool,
}

/// The precondition of a file operation. Each variant implies the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Precondition {
    Nothing,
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
    floor: u64,
    /// Set while the pending bytes are being rewritten to the WAL, starting with this batch.
    next_floor: Option<u64>,
    /// The deferred commit batch that is not complete yet.
    open: Option<OpenCommit<O>>,
    /// Set while pending bytes are being written to the segment: their number, and the first batch
    /// with later bytes.
    settling: Option<(usize, u64)>,
    /// The segment write of `settling`, while it is held back. It waits for the given batch to be
    /// durable. `None` means the next batch that has all pending bytes.
    held_write: Option<(Chore, Option<u64>)>,
    /// The first early log batch with bytes that are in no WAL batch.
    pub(crate) first_early_only: Option<u64>,
    /// The WAL batch that contains the early log's bytes from before `first_early_only`.
    flushed_by: u64,
    /// Why the last deferred segment write failed.
    error: Option<FileError>,
    /// The deadline for settling the stream, or for retrying that.
    pub(crate) settle_at: Now,
    /// The first and last file that a replay would write to, and the batch with the last record.
    recorded: Option<(FileNumber, FileNumber, u64)>,
    /// Whether a replay would write bytes that no longer belong to the stream's log.
    has_void_records: bool,
    forget: Forget,
    /// The number of the erasure (a zeroing of the WAL's files) after which those files contain
    /// none of this stream's bytes.
    pub(crate) clean_after: u64,
    /// The file that a compaction is filling. Any other write into a segment erases a message.
    copy: Option<FileNumber>,
    held: Vec<(O, Vec<FileOp>)>,
    pub(crate) leaving: Option<O>,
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
enum Forget {
    No,
    Due,
    In(u64),
}

/// A file operation whose result matters to the stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Watched {
    /// A commit batch that goes directly to its segment. It may be preceded by the pending bytes.
    Commit {
        end: Option<End>,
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
    pub(crate) watched: &'a mut BTreeMap<(O, Ticket), (u64, Watched)>,
    pub(crate) erase_at: &'a mut Now,
}

impl<O: Copy + Ord> DeferredStream<O> {
    pub(crate) fn new(directory: Arc<StreamDirectory>) -> DeferredStream<O> {
        DeferredStream {
            directory,
            tail: StreamWriteBuffer::default(),
            floor: 0,
            next_floor: None,
            open: None,
            settling: None,
            held_write: None,
            first_early_only: None,
            flushed_by: 0,
            error: None,
            settle_at: Now::NEVER,
            recorded: None,
            has_void_records: false,
            forget: Forget::No,
            clean_after: 0,
            copy: None,
            held: Vec::new(),
            leaving: None,
            is_being_removed: false,
            is_removed: false,
            is_queued: false,
        }
    }

    fn is_settled(&self) -> bool {
        self.tail.waiting() == 0
    }

    fn is_flushed(&self, view: &WalView) -> bool {
        self.is_settled() || self.first_early_only.is_none() && self.flushed_by <= view.durable
    }

    /// Whether nothing is waiting for the fsync of this stream's records.
    pub(crate) fn can_wait(&self) -> bool {
        self.first_early_only.is_some()
            && self.open.is_none_or(|it| it.early_batch.is_some())
            && self.held_write.is_none()
            && !self.is_waiting()
    }

    pub(crate) fn is_forgotten(&self) -> bool {
        self.is_settled() && self.recorded.is_none() && self.forget == Forget::No
    }

    /// Whether a file operation, a move or a removal is waiting for the WAL.
    pub(crate) fn is_waiting(&self) -> bool {
        !self.held.is_empty() || self.leaving.is_some() || self.is_removed
    }

    pub(crate) fn has_held_orders(&self) -> bool {
        !self.held.is_empty()
    }

    pub(crate) fn has_records(&self) -> bool {
        self.tail.logged < self.tail.waiting() || self.forget == Forget::Due
    }

    pub(crate) fn needs_before(&self, batch: u64) -> bool {
        !self.is_settled() && self.floor < batch
    }

    /// Queues the pending bytes to be written to the WAL again, so that older batches can be
    /// retired.
    pub(crate) fn write_again(&mut self, view: &WalView) {
        if self.next_floor.is_none_or(|floor| floor < view.retiring) {
            self.tail.logged = 0;
            self.next_floor = Some(view.next);
        }
    }

    /// Defers a small commit batch that has no other linked operations, if possible. Returns
    /// whether it did.
    pub(crate) fn defer(&mut self, owner: O, chain: &[FileOp], view: &WalView) -> bool {
        let (Some((file, offset, pieces)), [write, sync]) = (write_in(chain), chain) else {
            return false;
        };
        let is_free = !self.is_waiting() && self.open.is_none() && self.forget == Forget::No;
        let before = self.tail.waiting();
        let has_room = before + bytes_of(pieces) <= WAITING_BYTES_MAX && self.error.is_none();
        if !(is_free && has_room && self.tail.is_open && self.tail.ends_at(file, offset)) {
            return false;
        }
        self.tail.add(pieces);
        if before == 0 {
            self.floor = view.next;
            self.next_floor = None;
        }
        self.open = Some(OpenCommit {
            owner,
            tickets: [write.ticket, sync.ticket],
            bytes: self.tail.waiting() - before,
            batch: None,
            early_batch: None,
        });
        true
    }

    /// Offers the commit batch that was just deferred to the early log.
    pub(crate) fn write_early(&mut self, early: &mut EarlyLog, view: &WalView) {
        let open = self.open.as_mut().expect("a commit batch was just deferred");
        open.early_batch =
            self.tail
                .write_early(self.directory.number, open.bytes, early, view.now);
        if let Some(batch) = open.early_batch {
            self.first_early_only.get_or_insert(batch);
            self.note_recorded(view.next, view);
        }
    }

    /// Records that a replay that includes `batch` would write to the stream's last segment.
    fn note_recorded(&mut self, batch: u64, view: &WalView) {
        let file = self.tail.file;
        let (first, last, _) = self.recorded.unwrap_or((file, file, 0));
        self.recorded = Some((first.min(file), last.max(file), batch));
        self.clean_after = view.erasures_begun + 1;
    }

    /// Queues any other chain of linked operations. The next step submits them, unless they must
    /// wait.
    pub(crate) fn hold(&mut self, owner: O, chain: Vec<FileOp>) {
        for order in &chain {
            if matches!(order.work, Work::Make) && !order.is_append && order.file.is_segment() {
                self.copy = Some(order.file);
            }
        }
        self.held.push((owner, chain));
    }

    fn need_of(&self, order: &FileOp) -> Precondition {
        let is_last = order.file == self.tail.file;
        let is_recorded = |(first, last, _)| (first..=last).contains(&order.file);
        let is_touched = is_last || self.recorded.is_some_and(is_recorded);
        match order.work {
            _ if order.is_append && self.has_void_records => Precondition::Forgotten,
            _ if order.is_append => Precondition::Settled,
            Work::Read { offset, bytes } if is_last => {
                if offset.saturating_add(bytes) > self.tail.offset {
                    Precondition::Settled
                } else {
                    Precondition::Nothing
                }
            }
            Work::List => Precondition::Settled,
            Work::Write { .. } if order.file == FileNumber::END_MARK => Precondition::Settled,
            Work::Write { .. } if order.file.is_segment() && self.copy != Some(order.file) => {
                Precondition::Erased
            }
            // Startup trusts a checkpoint only if no segment was written after it.
            Work::Make if !order.file.is_segment() => Precondition::Forgotten,
            Work::RemoveStream => Precondition::Forgotten,
            Work::Make
            | Work::Truncate { .. }
            | Work::Remove
            | Work::Replace { .. }
            | Work::Quarantine
            | Work::Pack
                if is_touched =>
            {
                Precondition::Forgotten
            }
            // Reads, and a compaction's copy before it replaces the original.
            Work::Read { .. }
            | Work::ReadIndex { .. }
            | Work::Make
            | Work::Allocate { .. }
            | Work::Write { .. }
            | Work::Sync
            | Work::SyncDirectory => Precondition::Nothing,
            _ => Precondition::Flushed,
        }
    }

    /// Takes the next step towards satisfying `need`. Returns whether it is satisfied, or why it
    /// cannot be.
    fn reach(
        &mut self,
        need: Precondition,
        view: &WalView,
        effects: &mut Effects<'_, O>,
    ) -> Result<bool, FileError> {
        let needs_flush = need >= Precondition::Flushed && !self.is_flushed(view);
        if needs_flush && view.fault.is_none() {
            return Ok(false);
        }
        if needs_flush || need >= Precondition::Settled && !self.is_settled() {
            return match self.error.filter(|_| self.settling.is_none()) {
                Some(error) => Err(error),
                None => {
                    self.settle(view, effects.outputs);
                    Ok(false)
                }
            };
        }
        if need >= Precondition::Forgotten && !self.is_forgotten() {
            if self.forget == Forget::No {
                self.forget = Forget::Due;
            }
            return view.fault.map_or(Ok(false), Err);
        }
        if need == Precondition::Erased && view.erasures_done < self.clean_after {
            if view.erasures_begun < self.clean_after {
                *effects.erase_at = Now::ZERO;
            }
            return view.fault.or(view.erasure_fault).map_or(Ok(false), Err);
        }
        Ok(true)
    }

    /// Schedules the deferred write to the segment.
    fn settle(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        if self.settling.is_some() || self.is_being_removed {
            return;
        }
        self.settling = Some((self.tail.waiting(), view.next));
        self.settle_at = Now::NEVER;
        let chore = Chore::Append {
            directory: Arc::clone(&self.directory),
            file: self.tail.file,
            offset: self.tail.offset,
            pieces: vec![self.tail.copy()],
        };
        let batch = self.first_early_only.is_none().then_some(self.flushed_by);
        self.held_write = Some((chore, batch));
        self.release_write(view, outputs);
    }

    /// Submits the deferred write once the WAL has its bytes. A power loss may tear that write
    /// anywhere, and only the WAL can fill the holes. If the WAL cannot write, the segment is still
    /// the safer place.
    fn release_write(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        let is_due = |(_, batch): &mut (Chore, Option<u64>)| {
            batch.is_some_and(|it| it <= view.durable) || view.fault.is_some()
        };
        if let Some((chore, _)) = self.held_write.take_if(is_due) {
            outputs.chore(ChorePurpose::Append(self.directory.number), chore);
        }
    }

    /// Handles the result of the deferred write to the segment.
    pub(crate) fn settled(&mut self, result: Result<(), FileError>) {
        let (bytes, floor) = self.settling.take().expect("a segment write is in flight");
        self.error = result.err();
        match result {
            Ok(()) => {
                self.tail.settle(bytes);
                self.floor = self.floor.max(floor);
                self.raise_floor();
            }
            Err(_) => self.tail.is_open = false,
        }
    }

    /// Prepends the pending bytes to a commit batch that continues them, which saves an fsync.
    fn join(&mut self, chain: &mut [FileOp], view: &WalView) -> bool {
        let continues = |(file, offset, _)| self.tail.ends_at(file, offset);
        let is_free = self.settling.is_none() && self.open.is_none() && self.error.is_none();
        let is_free = is_free && self.is_flushed(view);
        if self.is_settled() || !is_free || !write_in(chain).is_some_and(continues) {
            return false;
        }
        for order in chain {
            if let Work::Write { offset, pieces } = &mut order.work {
                *offset = self.tail.offset;
                pieces.insert(0, self.tail.copy());
            }
        }
        self.settling = Some((self.tail.waiting(), view.next));
        true
    }

    fn pass(&mut self, owner: O, chain: Vec<FileOp>, settles: bool, effects: &mut Effects<'_, O>) {
        let last = chain.last().expect("a chain has at least one operation");
        let watched = match last.work {
            Work::RemoveStream => Some(Watched::Removal),
            Work::Sync if last.is_append => Some(Watched::Commit {
                end: End::of(&chain),
                settles,
            }),
            _ => None,
        };
        self.is_being_removed |= matches!(watched, Some(Watched::Removal));
        self.is_removed &= !last.is_append;
        let watched = watched.map(|it| ((owner, last.ticket), (self.directory.number, it)));
        effects.watched.extend(watched);
        for order in chain {
            if let Work::Write { pieces, .. } = &order.work
                && order.is_early
            {
                let unsynced_bytes = (!order.is_linked).then(|| bytes_of(pieces));
                let watched = (
                    self.directory.number,
                    Watched::EarlyWrite { unsynced_bytes },
                );
                effects.watched.insert((owner, order.ticket), watched);
            }
            let is_harmless = matches!(
                order.work,
                Work::Read { .. } | Work::ReadIndex { .. } | Work::WriteIndex { .. }
            );
            let ends = order.is_append || self.is_being_removed;
            self.tail.is_open &= !(ends || order.file == self.tail.file && !is_harmless);
            if matches!(order.work, Work::Replace { by } if Some(by) == self.copy) {
                self.copy = None;
            }
            effects.outputs.push(Output::File(owner, order));
        }
    }

    /// Handles the result of a watched operation.
    pub(crate) fn saw(&mut self, watched: Watched, result: Result<&[u8], FileError>) {
        match watched {
            Watched::Commit { end, settles } => {
                if settles {
                    self.settled(result.map(|_| ()));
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
            Watched::EarlyWrite { .. } => {}
            Watched::Removal => {
                self.is_being_removed = false;
                self.is_removed = result.is_ok();
                if self.is_removed {
                    self.tail.cut(0);
                    (self.error, self.has_void_records) = (None, self.recorded.is_some());
                }
            }
        }
    }

    /// Does everything that has become possible.
    pub(crate) fn step(&mut self, view: &WalView, effects: &mut Effects<'_, O>) {
        let is_forgotten = matches!(self.forget, Forget::In(batch) if batch <= view.durable);
        if is_forgotten || self.recorded.is_some_and(|(.., batch)| batch < view.oldest) {
            self.recorded = None;
            self.has_void_records = false;
            self.forget = Forget::No;
        }
        self.close_commit_batch(view, effects.outputs);
        if self.tail.logged == self.tail.waiting() {
            self.first_early_only = None;
        }
        self.release_write(view, effects.outputs);
        let is_pressed = self.tail.waiting() >= SETTLE_BYTES
            || self.needs_before(view.retiring)
            || view.is_stopping
            || view.fault.is_some();
        let is_due = self.settle_at <= view.now || is_pressed && self.error.is_none();
        if is_due && !self.is_settled() {
            self.settle(view, effects.outputs);
        }
        for (owner, chain) in std::mem::take(&mut self.held) {
            self.try_orders(owner, chain, view, effects);
        }
        if self.leaving.is_some() || self.is_removed {
            // After a failure, keep waiting, because the deferred write and the batch are retried.
            let _ = self.reach(Precondition::Forgotten, view, effects);
        }
        self.set_timer(view.now);
    }

    fn close_commit_batch(&mut self, view: &WalView, outputs: &mut OutputQueue<O>) {
        let Some(open) = self.open else { return };
        let is_durable = open.batch.is_some_and(|batch| batch <= view.durable);
        let is_written = open
            .early_batch
            .is_some_and(|batch| batch <= view.written_early);
        let result = match view.fault.and(self.error) {
            _ if is_durable || is_written || self.is_settled() => Ok(()),
            Some(error) if self.settling.is_none() => {
                self.tail.cut(self.tail.waiting() - open.bytes);
                self.has_void_records = self.recorded.is_some();
                self.error = self.error.filter(|_| !self.is_settled());
                self.raise_floor();
                Err(error)
            }
            _ => return,
        };
        for ticket in open.tickets {
            outputs.push(Output::FileDone(open.owner, ticket, result));
        }
        self.open = None;
    }

    fn try_orders(
        &mut self,
        owner: O,
        mut chain: Vec<FileOp>,
        view: &WalView,
        effects: &mut Effects<'_, O>,
    ) {
        let needs = chain.iter().map(|order| self.need_of(order));
        let need = needs.max().unwrap_or(Precondition::Nothing);
        if need == Precondition::Settled && self.join(&mut chain, view) {
            // `true`: this chain also writes the pending bytes to the segment.
            return self.pass(owner, chain, true, effects);
        }
        let is_removal = chain.iter().any(|it| matches!(it.work, Work::RemoveStream));
        match self.reach(need, view, effects) {
            Ok(false) => self.held.push((owner, chain)),
            // A stream can be deleted regardless of what has failed.
            Err(error) if !is_removal => {
                for order in chain {
                    let failed = Output::FileDone(owner, order.ticket, Err(error));
                    effects.outputs.push(failed);
                }
            }
            _ => self.pass(owner, chain, false, effects),
        }
    }

    /// Adds as many of the stream's records to `batch` as fit.
    pub(crate) fn write(&mut self, batch: &mut Batch, view: &WalView) {
        let stream = self.directory.number;
        if self.forget == Forget::Due && batch.takes(0) {
            batch.forget(stream);
            self.forget = Forget::In(batch.number);
        }
        if self.tail.logged == self.tail.waiting() || !self.tail.write(stream, batch) {
            return;
        }
        self.note_recorded(batch.number, view);
        self.raise_floor();
        if self.tail.logged < self.tail.waiting() {
            return;
        }
        if self.first_early_only.take().is_some() {
            self.flushed_by = batch.number;
        }
        if let Some(open) = &mut self.open {
            open.batch.get_or_insert(batch.number);
        }
        if let Some((_, awaited)) = &mut self.held_write {
            awaited.get_or_insert(batch.number);
        }
    }

    fn raise_floor(&mut self) {
        if self.tail.logged == self.tail.waiting() {
            self.floor = self.floor.max(self.next_floor.take().unwrap_or(0));
        }
    }

    /// Schedules the next deferred write, if one is needed and none is in flight.
    fn set_timer(&mut self, now: Now) {
        if self.is_settled() || self.settling.is_some() || self.is_being_removed {
            self.settle_at = Now::NEVER;
        } else if self.settle_at == Now::NEVER {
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
            floor: _,
            next_floor: _,
            open: _,
            held_write: _,
            first_early_only: _,
            flushed_by: _,
            error: _,
            recorded: _,
            has_void_records: _,
            forget: _,
            clean_after: _,
            copy: _,
            held: _,
            leaving: _,
            is_removed: _,
            is_queued: _,
        } = self;
        assert!(tail.logged <= tail.waiting());
        assert!(
            !self.needs_before(view.oldest),
            "no acknowledged byte is only in a retired batch"
        );
        let has_late_write = settling.is_some() || *settle_at != Now::NEVER;
        assert!(
            self.is_settled() || has_late_write || *is_being_removed,
            "waiting bytes reach their segment"
        );
    }
}
