//! The interface between a shard and its WAL. *Hot path.*

mod group_commit;

use crate::deferred_stream::WalView;
use crate::early_log::{EarlyJob, EarlyLog};
use crate::file_ring::{FileRing, RETRY_AFTER};
use crate::format::{BatchHeader, Key};
use crate::member_table::{MemberTable, WriterStatus};
use crate::output_queue::{JobPurpose, OutputQueue};
use crate::outputs::{BatchWrite, Output, WalJobId, WalMessage};
use crate::raft_update::MemberUpdate;
use crate::replay::RecoveredState;
use crate::settings::{WalMetrics, WalSettings};
use crate::write_behind::{Deferral, WriteBehind};
use trunkline_base::clock::MonoTime;
use trunkline_log::{FileError, FileOp, FileResult, Ticket};

/// Receives a shard's Raft updates and all of its file operations. `O` identifies the owner that
/// gets results and events.
///
/// Only [`Wal::take_outputs`] starts a batch. Call it at the end of each turn (pass of the shard's
/// event loop), so that all updates of the turn share one write.
#[derive(Debug)]
pub struct Wal<O> {
    settings: WalSettings,
    ring: FileRing,
    members: MemberTable<O>,
    write_behind: WriteBehind<O>,
    early_log: EarlyLog,
    /// Whether an erasure (the zeroing of deleted data) is waiting for the early log to be removed.
    is_erasing_early_log: bool,
    /// When the last batch started, and when the next one starts if no owner is waiting for it.
    batch_started_at: MonoTime,
    flush_at: MonoTime,
    outputs: OutputQueue<O>,
    /// The header of the newest durable batch.
    durable_header: BatchHeader,
    in_flight: Option<BatchInFlight>,
    /// The streams and members that have records in the newest batch, whether it is durable or not.
    keys: Vec<Key>,
    buffer: Vec<u8>,
    retirement: Retirement,
    earlier_runs: EarlierRuns,
    /// When to write an empty batch that marks the end, and to free the buffers.
    idle_at: MonoTime,
    /// Records are waiting for another file.
    is_blocked: bool,
    write_error: Option<FileError>,
    erasure_error: Option<FileError>,
    is_stopping: bool,
    /// Something has happened since the last [`Wal::take_outputs`].
    is_dirty: bool,
    now: MonoTime,
    metrics: WalMetrics,
}

/// The batch that is not durable yet.
#[derive(Debug)]
struct BatchInFlight {
    header: BatchHeader,
    /// Once this batch is durable, the early log's batches up to this one count as synced.
    early_batch_covered: u64,
    /// The error of its last failed write.
    error: Option<FileError>,
    /// Set while a failed write is waiting to be submitted again.
    retry: Option<DelayedWrite>,
}

#[derive(Debug)]
struct DelayedWrite {
    write: BatchWrite,
    due_at: MonoTime,
}

/// The work of making all data independent of the oldest files.
#[derive(Debug)]
struct Retirement {
    /// The first batch that is kept.
    first_kept: u64,
    /// The streams that depended on an earlier batch when the retirement started.
    blocking: Vec<Key>,
    /// When to stop waiting for owners to write their data to segments, and rewrite it in the WAL
    /// instead. [`MonoTime::NEVER`] if nothing is being waited for.
    urgent_at: MonoTime,
}

/// The state of the files of earlier runs.
#[derive(Debug, PartialEq, Eq)]
enum EarlierRuns {
    /// The earlier files remain valid until these members have been rewritten, and a batch records
    /// that.
    Superseding(Vec<u64>),
    RemoveAt(MonoTime),
    BeingRemoved,
    Removed,
}

impl<O: Copy + Ord> Wal<O> {
    /// Pass [`crate::Replay::recovered_state`] for shard 0, and the default for all other shards.
    pub fn new(settings: WalSettings, recovered: RecoveredState) -> Wal<O> {
        let RecoveredState {
            members,
            has_files,
            has_members,
        } = recovered;
        let earlier_runs = match (has_members, has_files) {
            (true, _) => {
                EarlierRuns::Superseding(members.iter().map(|(stream, _)| *stream).collect())
            }
            (false, true) => EarlierRuns::RemoveAt(MonoTime::ZERO),
            (false, false) => EarlierRuns::Removed,
        };

        Wal {
            ring: FileRing::new(&settings),
            members: MemberTable::new(settings.shard, members, has_members),
            write_behind: WriteBehind::new(settings.busy_commit_batches),
            early_log: EarlyLog::new(&settings),
            is_erasing_early_log: false,
            batch_started_at: MonoTime::ZERO,
            flush_at: MonoTime::NEVER,
            outputs: OutputQueue::new(),
            durable_header: BatchHeader::default(),
            in_flight: None,
            keys: Vec::new(),
            buffer: Vec::new(),
            retirement: Retirement {
                first_kept: 0,
                blocking: Vec::new(),
                urgent_at: MonoTime::NEVER,
            },
            is_dirty: earlier_runs != EarlierRuns::Removed,
            earlier_runs,
            idle_at: MonoTime::NEVER,
            is_blocked: false,
            write_error: None,
            erasure_error: None,
            is_stopping: false,
            now: MonoTime::ZERO,
            metrics: WalMetrics::default(),
            settings,
        }
    }

    /// Submits a member's update. The member's events go to `owner` from now on. All shards must
    /// use the same clock.
    pub fn update(&mut self, owner: O, update: MemberUpdate, now: MonoTime) {
        self.mark_dirty(now);
        self.ring.idle_rotations = 0;

        let writer = WriterStatus {
            next_batch: self.next_batch_number(),
            write_error: self.write_error,
        };
        let early = self.may_write_early().then_some(&mut self.early_log);
        self.members
            .update(owner, update, writer, early, self.now, &mut self.outputs);
    }

    /// Submits a file operation of any log. Linked operations must be consecutive.
    pub fn submit(&mut self, owner: O, request: FileOp, deferral: Deferral, now: MonoTime) {
        self.set_time(now);
        self.ring.idle_rotations = 0;

        let view = self.view();
        let early = self.may_write_early().then_some(&mut self.early_log);
        self.is_dirty |=
            self.write_behind
                .submit(owner, request, deferral, early, &view, &mut self.outputs);
    }

    /// Whether early writes are allowed: an fsync must be able to follow, and a replay needs a WAL
    /// batch to start from.
    fn may_write_early(&self) -> bool {
        self.durable_header.number > 0 && self.write_error.is_none() && !self.is_stopping
    }

    fn is_erasing(&self) -> bool {
        self.ring.is_erasing() || self.is_erasing_early_log
    }

    /// Observes the result of an [`Output::File`] before the owner gets it. The result may be
    /// changed to [`trunkline_log::WRITTEN_EARLY`].
    pub fn handle_file_result(
        &mut self,
        owner: O,
        ticket: Ticket,
        result: &mut FileResult,
        now: MonoTime,
    ) {
        self.set_time(now);

        let view = self.view();
        let early = self.may_write_early().then_some(&mut self.early_log);
        let key = (owner, ticket);
        self.is_dirty |=
            self.write_behind
                .handle_file_result(key, result, early, &view, &mut self.outputs);

        // An erasure waits for the removal of the early log's files, which in turn waits for this
        // fsync. Pass the failure on to the operations that wait for the erasure.
        if result.is_err() && self.is_erasing_early_log {
            self.write_behind
                .step_waiting(&self.view(), &mut self.outputs);
        }
    }

    pub fn handle_write_result(
        &mut self,
        write: BatchWrite,
        result: Result<(), FileError>,
        now: MonoTime,
    ) {
        self.mark_dirty(now);

        if write.file.is_early_log() {
            let keys = self
                .early_log
                .handle_write_done(write, result.is_ok(), self.now);
            self.members.handle_early_written(&keys, &mut self.outputs);
            self.write_behind
                .handle_batch_written(&keys, &self.view(), &mut self.outputs);
            return;
        }

        match result {
            Ok(()) => self.handle_batch_durable(write),
            Err(error) => self.handle_batch_failed(write, error),
        }
    }

    pub fn handle_job_result(
        &mut self,
        id: WalJobId,
        result: Result<(), FileError>,
        now: MonoTime,
    ) {
        self.mark_dirty(now);

        let purpose = self.outputs.jobs.remove(&id).expect("the job is in flight");
        match purpose {
            JobPurpose::Create(name) => self.ring.handle_created(name, result, self.now),
            JobPurpose::Zero(name) => self.ring.handle_zeroed(name, result.is_ok()),
            JobPurpose::Remove(name) => self.ring.handle_removed(name, result.is_ok(), self.now),
            JobPurpose::Early(job) => self
                .early_log
                .handle_job_done(job, result.is_ok(), self.now),
            JobPurpose::RemoveEarlier if result.is_ok() => {
                self.earlier_runs = EarlierRuns::Removed;
                self.ring.handle_space_freed();
            }
            JobPurpose::RemoveEarlier => {
                self.earlier_runs = EarlierRuns::RemoveAt(self.now.after(RETRY_AFTER))
            }
            JobPurpose::Append(stream) => {
                let view = self.view();
                self.write_behind
                    .handle_append_result(stream, result, &view, &mut self.outputs);
            }
        }

        // If an erasure depends on a job that has failed, so do the operations that wait for it.
        let is_for_erasure = match purpose {
            JobPurpose::Create(_) => !self.ring.can_rotate(),
            JobPurpose::Early(job) => matches!(job, EarlyJob::RemoveMarks | EarlyJob::Remove),
            JobPurpose::Remove(_) => true,
            _ => false,
        };
        if result.is_err() && is_for_erasure && self.is_erasing() {
            self.erasure_error = result.err();
            self.write_behind
                .step_waiting(&self.view(), &mut self.outputs);
        }
    }

    pub fn handle_message(&mut self, message: WalMessage, now: MonoTime) {
        self.mark_dirty(now);
        self.members
            .handle_message(message, self.now, &mut self.outputs);
    }

    /// Releases a stream that wants to move to another shard, and has no file operation in flight.
    /// Returns `true` if it may move immediately. Otherwise [`Output::Detached`] follows once its
    /// segments have all of its commit batches, and the WAL has forgotten them. Another commit
    /// batch cancels the request. A member needs no such call.
    pub fn detach_stream(&mut self, owner: O, stream: u64, now: MonoTime) -> bool {
        self.mark_dirty(now);
        self.write_behind
            .detach_stream(owner, stream, &self.view(), &mut self.outputs)
    }

    /// Starts shutting down. The WAL still accepts everything, but defers no more commit batches.
    /// It brings the segments up to date and marks its end. If it has no members, it removes its
    /// files. Call this after the owners have submitted their last operations, and keep driving the
    /// WAL until [`Wal::is_stopped`].
    pub fn stop(&mut self, now: MonoTime) {
        self.mark_dirty(now);
        if !std::mem::replace(&mut self.is_stopping, true) {
            self.early_log.close();
            self.members.enqueue_stale();
            self.write_behind
                .update_active(&self.view(), &mut self.outputs, |_, deferred| {
                    deferred.settle_at = MonoTime::ZERO
                });
        }
    }

    /// Whether the shutdown is complete, or was abandoned after a failure. It never waits for a
    /// timer or for another shard.
    pub fn is_stopped(&self) -> bool {
        let is_writing = matches!(&self.in_flight, Some(batch) if batch.retry.is_none());
        let has_work =
            self.is_dirty || self.early_log.is_writing() || !self.outputs.outputs.is_empty();
        self.is_stopping && !has_work && !is_writing && self.outputs.jobs.is_empty()
    }

    /// Does the work that is due, and appends all outputs for the shard. Cheap if there is nothing
    /// to do.
    pub fn take_outputs(&mut self, now: MonoTime, outputs: &mut Vec<Output<O>>) {
        self.set_time(now);
        if self.is_dirty || self.next_deadline() <= self.now {
            self.advance();
            self.is_dirty = false;
        }
        outputs.append(&mut self.outputs.outputs);
    }

    /// Appends the outputs caused by results, without starting a batch. The owners can thus
    /// continue immediately, and the next batch still includes what they do in this turn.
    pub fn take_results(&mut self, outputs: &mut Vec<Output<O>>) {
        outputs.append(&mut self.outputs.outputs);
    }

    /// The next time at which [`Wal::take_outputs`] has work. It is [`MonoTime::ZERO`] after a call
    /// that has left work pending, and [`MonoTime::NEVER`] for an idle WAL.
    pub fn next_time(&self) -> MonoTime {
        if self.is_dirty || !self.outputs.outputs.is_empty() {
            MonoTime::ZERO
        } else {
            self.next_deadline()
        }
    }

    /// Lowers the size limit of the files on a nearly full disk. Optional files must not take space
    /// from segments, so all WALs together use at most a quarter of the free space.
    pub fn set_free_space(&mut self, bytes: u64) {
        let share = bytes / (4 * u64::from(self.settings.wal_count.max(1)));
        self.ring.bytes_max = self.settings.bytes_max.min(share);
    }

    /// Why the WAL currently cannot write.
    pub fn write_error(&self) -> Option<FileError> {
        self.write_error
    }

    pub fn metrics(&self) -> WalMetrics {
        WalMetrics {
            commit_batches: self.write_behind.commit_batches,
            rewritten_bytes: self.members.rewritten_bytes,
            file_bytes: self.ring.bytes(),
            surplus_bytes: self.ring.surplus_bytes(),
            write_behind_bytes: self.write_behind.pending_bytes,
            ..self.metrics
        }
    }

    /// Advances the WAL's clock. Ignores [`MonoTime::NEVER`], which stopping owners pass, because
    /// stamps derive from the time and no later stamp would be possible.
    fn set_time(&mut self, now: MonoTime) {
        if now != MonoTime::NEVER {
            self.now = self.now.max(now);
        }
    }

    fn mark_dirty(&mut self, now: MonoTime) {
        self.set_time(now);
        self.is_dirty = true;
    }

    fn next_batch_number(&self) -> u64 {
        self.durable_header.number + 1 + u64::from(self.in_flight.is_some())
    }

    fn view(&self) -> WalView {
        WalView {
            now: self.now,
            next_batch: self.next_batch_number(),
            durable_batch: self.durable_header.number,
            oldest_batch: self.durable_header.oldest,
            early_written_batch: self.early_log.written_batch,
            retire_before: self.retirement.first_kept,
            erasures_started: self.ring.erasures_started,
            erasures_done: self.ring.erasures_started - u64::from(self.is_erasing()),
            write_error: self.write_error,
            erasure_error: (self.erasure_error).or_else(|| self.write_behind.unflushed.error()),
            can_defer: self.ring.can_rotate() && self.write_error.is_none() && !self.is_blocked,
            is_stopping: self.is_stopping,
        }
    }

    /// Panics if the WAL's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            ring,
            members,
            write_behind,
            early_log,
            durable_header,
            in_flight,
            // No invariants to check.
            settings: _,
            is_erasing_early_log: _,
            batch_started_at: _,
            flush_at: _,
            outputs: _,
            keys: _,
            buffer: _,
            retirement: _,
            earlier_runs: _,
            idle_at: _,
            is_blocked: _,
            write_error: _,
            erasure_error: _,
            is_stopping: _,
            is_dirty: _,
            now: _,
            metrics: _,
        } = self;

        let next = self.next_batch_number();
        ring.check_invariants(durable_header.oldest, next);
        members.check_invariants(durable_header.oldest, in_flight.is_some());
        write_behind.check_invariants(&self.view());
        early_log.check_invariants(&write_behind.unflushed);
        if let Some(BatchInFlight { header, .. }) = in_flight {
            assert_eq!(
                header.number,
                durable_header.number + 1,
                "batches leave no gap"
            );
            assert!(
                header.oldest >= durable_header.oldest,
                "a retired batch stays retired"
            );
        }
    }
}
