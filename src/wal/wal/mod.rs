//! The interface between a shard and its WAL. *Hot path.*

mod group_commit;

use crate::deferred_stream::WalView;
use crate::early_log::{EarlyChore, EarlyLog};
use crate::file_ring::{FileRing, RETRY_AFTER};
use crate::format::{Head, Key};
use crate::member_table::MemberTable;
use crate::output_queue::{ChorePurpose, OutputQueue};
use crate::outputs::{ChoreId, Note, Output, Write};
use crate::raft_update::Update;
use crate::replay::Inheritance;
use crate::settings::{Figures, Settings};
use crate::write_behind::{Deferral, WriteBehind};
use trunkline_base::clock::Now;
use trunkline_log::{FileError, FileOp, FileResult, Ticket};

/// Receives a shard's Raft updates and all of its file operations. `O` identifies the owner that
/// gets results and events.
///
/// Only [`Wal::take_outputs`] starts a batch. Call it at the end of each turn (pass of the shard's
/// event loop), so that all updates of the turn share one write.
#[derive(Debug)]
pub struct Wal<O> {
    settings: Settings,
    ring: FileRing,
    members: MemberTable<O>,
    write_behind: WriteBehind<O>,
    early: EarlyLog,
    /// Whether an erasure (the zeroing of deleted data) is waiting for the early log to be removed.
    erases_early_log: bool,
    /// When the last batch started, and when the next one starts if no owner is waiting for it.
    begun_at: Now,
    flush_at: Now,
    outputs: OutputQueue<O>,
    /// The header of the newest durable batch.
    durable: Head,
    in_flight: Option<BatchInFlight>,
    /// The streams and members that have records in the newest batch, whether it is durable or not.
    keys: Vec<Key>,
    buffer: Vec<u8>,
    retirement: Retirement,
    earlier: EarlierRuns,
    /// When to write an empty batch that marks the end, and to free the buffers.
    idle_at: Now,
    /// Records are waiting for another file.
    is_blocked: bool,
    fault: Option<FileError>,
    erasure_fault: Option<FileError>,
    is_stopping: bool,
    /// Something has happened since the last [`Wal::take_outputs`].
    has_news: bool,
    now: Now,
    figures: Figures,
}

/// The batch that is not durable yet.
#[derive(Debug)]
struct BatchInFlight {
    head: Head,
    /// Once this batch is durable, the early log's batches up to this one count as synced.
    flushes_early: u64,
    /// The error of its last failed write.
    error: Option<FileError>,
    /// The write and the time of its next attempt, while it is waiting to be retried.
    retry: Option<(Write, Now)>,
}

/// The work of making all data independent of the oldest files.
#[derive(Debug)]
struct Retirement {
    /// The first batch that is kept.
    before: u64,
    /// The streams that depended on an earlier batch when the retirement started.
    blocking: Vec<Key>,
    /// When to stop waiting for owners to write their data to segments, and rewrite it in the WAL
    /// instead. [`Now::NEVER`] if nothing is being waited for.
    urgent_at: Now,
}

/// The state of the files of earlier runs.
#[derive(Debug, PartialEq, Eq)]
enum EarlierRuns {
    /// The earlier files remain valid until these members have been rewritten, and a batch records
    /// that.
    Counting(Vec<u64>),
    RemoveAt(Now),
    BeingRemoved,
    Gone,
}

impl<O: Copy + Ord> Wal<O> {
    /// Pass [`crate::Replay::inheritance`] for shard 0, and the default for all other shards.
    pub fn new(settings: Settings, inheritance: Inheritance) -> Wal<O> {
        let Inheritance {
            members,
            has_files,
            has_members,
        } = inheritance;
        let earlier = match (has_members, has_files) {
            (true, _) => EarlierRuns::Counting(members.iter().map(|(stream, _)| *stream).collect()),
            (false, true) => EarlierRuns::RemoveAt(Now::ZERO),
            (false, false) => EarlierRuns::Gone,
        };
        Wal {
            ring: FileRing::new(&settings),
            members: MemberTable::new(settings.shard, members, has_members),
            write_behind: WriteBehind::new(settings.busy_commit_batches),
            early: EarlyLog::new(&settings),
            erases_early_log: false,
            begun_at: Now::ZERO,
            flush_at: Now::NEVER,
            outputs: OutputQueue::new(),
            durable: Head::default(),
            in_flight: None,
            keys: Vec::new(),
            buffer: Vec::new(),
            retirement: Retirement {
                before: 0,
                blocking: Vec::new(),
                urgent_at: Now::NEVER,
            },
            has_news: earlier != EarlierRuns::Gone,
            earlier,
            idle_at: Now::NEVER,
            is_blocked: false,
            fault: None,
            erasure_fault: None,
            is_stopping: false,
            now: Now::ZERO,
            figures: Figures::default(),
            settings,
        }
    }

    /// Submits a member's update. The member's events go to `owner` from now on. All shards must
    /// use the same clock.
    pub fn update(&mut self, owner: O, update: Update, now: Now) {
        self.wake(now);
        self.ring.own_rotations = 0;
        let state = (self.next_number(), self.fault);
        let early = self.may_write_early().then_some(&mut self.early);
        self.members
            .update(owner, update, state, early, self.now, &mut self.outputs);
    }

    /// Submits a file operation of any log. Linked operations must be consecutive.
    pub fn submit(&mut self, owner: O, order: FileOp, deferral: Deferral, now: Now) {
        self.set_time(now);
        self.ring.own_rotations = 0;
        let view = self.view();
        let early = self.may_write_early().then_some(&mut self.early);
        self.has_news |=
            self.write_behind
                .submit(owner, order, deferral, early, &view, &mut self.outputs);
    }

    /// Whether early writes are allowed: an fsync must be able to follow, and a replay needs a WAL
    /// batch to start from.
    fn may_write_early(&self) -> bool {
        self.durable.number > 0 && self.fault.is_none() && !self.is_stopping
    }

    fn is_erasing(&self) -> bool {
        self.ring.is_erasing() || self.erases_early_log
    }

    /// Observes the result of an [`Output::File`] before the owner gets it. The result may be
    /// changed to [`trunkline_log::WRITTEN_EARLY`].
    pub fn file_done(&mut self, owner: O, ticket: Ticket, result: &mut FileResult, now: Now) {
        self.set_time(now);
        let view = self.view();
        let early = self.may_write_early().then_some(&mut self.early);
        let write_behind = &mut self.write_behind;
        self.has_news |=
            write_behind.file_done((owner, ticket), result, early, &view, &mut self.outputs);
        // An erasure waits for the removal of the early log's files, which in turn waits for this
        // fsync. Pass the failure on to the operations that wait for the erasure.
        if result.is_err() && self.erases_early_log {
            self.write_behind
                .step_waiting(&self.view(), &mut self.outputs);
        }
    }

    pub fn written(&mut self, write: Write, result: Result<(), FileError>, now: Now) {
        self.wake(now);
        match result {
            _ if write.file.is_early_log() => {
                let keys = self.early.write_has_ended(write, result.is_ok(), self.now);
                self.members.written_early(&keys, &mut self.outputs);
                self.write_behind
                    .written(&keys, &self.view(), &mut self.outputs);
            }
            Ok(()) => self.batch_is_durable(write),
            Err(error) => self.batch_has_failed(write, error),
        }
    }

    pub fn chore_done(&mut self, id: ChoreId, result: Result<(), FileError>, now: Now) {
        self.wake(now);
        let purpose = self.outputs.chores.remove(&id).expect("the job is in flight");
        match purpose {
            ChorePurpose::Make(name) => self.ring.made(name, result, self.now),
            ChorePurpose::Zero(name) => self.ring.zeroed(name, result.is_ok()),
            ChorePurpose::Remove(name) => self.ring.removed(name, result.is_ok(), self.now),
            ChorePurpose::Early(chore) => self.early.chore_done(chore, result.is_ok(), self.now),
            ChorePurpose::RemoveEarlier if result.is_ok() => {
                self.earlier = EarlierRuns::Gone;
                self.ring.has_new_room();
            }
            ChorePurpose::RemoveEarlier => {
                self.earlier = EarlierRuns::RemoveAt(self.now.after(RETRY_AFTER))
            }
            ChorePurpose::Append(stream) => {
                let view = self.view();
                self.write_behind
                    .appended(stream, result, &view, &mut self.outputs);
            }
        }
        let is_for_erasure = match purpose {
            ChorePurpose::Make(_) => !self.ring.can_rotate(),
            ChorePurpose::Early(chore) => {
                matches!(chore, EarlyChore::RemoveMarks | EarlyChore::Remove)
            }
            _ => matches!(purpose, ChorePurpose::Remove(_)),
        };
        if result.is_err() && is_for_erasure && self.is_erasing() {
            self.erasure_fault = result.err();
            self.write_behind
                .step_waiting(&self.view(), &mut self.outputs);
        }
    }

    pub fn hear(&mut self, note: Note, now: Now) {
        self.wake(now);
        self.members.hear(note, self.now, &mut self.outputs);
    }

    /// Releases a stream that wants to move to another shard, and has no file operation in flight.
    /// Returns `true` if it may move immediately. Otherwise [`Output::Left`] follows once its
    /// segments have all of its commit batches, and the WAL has forgotten them. Another commit
    /// batch cancels the request. A member needs no such call.
    pub fn leave(&mut self, owner: O, stream: u64, now: Now) -> bool {
        self.wake(now);
        self.write_behind
            .leave(owner, stream, &self.view(), &mut self.outputs)
    }

    /// Starts shutting down. The WAL still accepts everything, but defers no more commit batches.
    /// It brings the segments up to date and marks its end. If it has no members, it removes its
    /// files. Call this after the owners have submitted their last operations, and keep driving the
    /// WAL until [`Wal::is_stopped`].
    pub fn stop(&mut self, now: Now) {
        self.wake(now);
        if !std::mem::replace(&mut self.is_stopping, true) {
            self.early.close();
            self.members.write_stale();
            self.write_behind
                .change_active(&self.view(), &mut self.outputs, |_, own| {
                    own.settle_at = Now::ZERO
                });
        }
    }

    /// Whether the shutdown is complete, or was abandoned after a failure. It never waits for a
    /// timer or for another shard.
    pub fn is_stopped(&self) -> bool {
        let is_writing = self.in_flight.as_ref().is_some_and(|it| it.retry.is_none());
        let has_work = self.has_news || self.early.is_writing() || !self.outputs.due.is_empty();
        self.is_stopping && !has_work && !is_writing && self.outputs.chores.is_empty()
    }

    /// Does the work that is due, and appends all outputs for the shard. Cheap if there is nothing
    /// to do.
    pub fn take_outputs(&mut self, now: Now, outputs: &mut Vec<Output<O>>) {
        self.set_time(now);
        if self.has_news || self.timer() <= self.now {
            self.advance();
            self.has_news = false;
        }
        outputs.append(&mut self.outputs.due);
    }

    /// Appends the outputs caused by results, without starting a batch. The owners can thus
    /// continue immediately, and the next batch still includes what they do in this turn.
    pub fn take_results(&mut self, outputs: &mut Vec<Output<O>>) {
        outputs.append(&mut self.outputs.due);
    }

    /// The next time at which [`Wal::take_outputs`] has work. It is [`Now::ZERO`] after a call that
    /// has left work pending, and [`Now::NEVER`] for an idle WAL.
    pub fn next_time(&self) -> Now {
        if self.has_news || !self.outputs.due.is_empty() {
            Now::ZERO
        } else {
            self.timer()
        }
    }

    /// Lowers the size limit of the files on a nearly full disk. Optional files must not take space
    /// from segments, so all WALs together use at most a quarter of the free space.
    pub fn set_disk_room(&mut self, bytes: u64) {
        let share = bytes / (4 * u64::from(self.settings.wals.max(1)));
        self.ring.bytes_max = self.settings.bytes_max.min(share);
    }

    /// Why the WAL currently cannot write.
    pub fn fault(&self) -> Option<FileError> {
        self.fault
    }

    pub fn figures(&self) -> Figures {
        Figures {
            commit_batches: self.write_behind.commit_batches,
            rewritten_bytes: self.members.rewritten_bytes,
            file_bytes: self.ring.bytes(),
            surplus_bytes: self.ring.surplus_bytes(),
            behind_bytes: self.write_behind.bytes,
            ..self.figures
        }
    }

    /// Advances the WAL's clock. Ignores [`Now::NEVER`], which stopping owners pass, because stamps
    /// derive from the time and no later stamp would be possible.
    fn set_time(&mut self, now: Now) {
        if now != Now::NEVER {
            self.now = self.now.max(now);
        }
    }

    fn wake(&mut self, now: Now) {
        self.set_time(now);
        self.has_news = true;
    }

    fn next_number(&self) -> u64 {
        self.durable.number + 1 + u64::from(self.in_flight.is_some())
    }

    fn view(&self) -> WalView {
        WalView {
            now: self.now,
            next: self.next_number(),
            durable: self.durable.number,
            oldest: self.durable.oldest,
            written_early: self.early.written,
            retiring: self.retirement.before,
            erasures_begun: self.ring.erasures_begun,
            erasures_done: self.ring.erasures_begun - u64::from(self.is_erasing()),
            fault: self.fault,
            erasure_fault: (self.erasure_fault).or_else(|| self.write_behind.unflushed.error()),
            can_defer: self.ring.can_rotate() && self.fault.is_none() && !self.is_blocked,
            is_stopping: self.is_stopping,
        }
    }

    /// Panics if the WAL's state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Self {
            ring,
            members,
            write_behind,
            early,
            durable,
            in_flight,
            // No invariants to check.
            settings: _,
            erases_early_log: _,
            begun_at: _,
            flush_at: _,
            outputs: _,
            keys: _,
            buffer: _,
            retirement: _,
            earlier: _,
            idle_at: _,
            is_blocked: _,
            fault: _,
            erasure_fault: _,
            is_stopping: _,
            has_news: _,
            now: _,
            figures: _,
        } = self;
        let next = self.next_number();
        ring.check_invariants(durable.oldest, next);
        members.check_invariants(durable.oldest, in_flight.is_some());
        write_behind.check_invariants(&self.view());
        early.check_invariants(&write_behind.unflushed);
        if let Some(BatchInFlight { head, .. }) = in_flight {
            assert_eq!(head.number, durable.number + 1, "batches leave no gap");
            assert!(
                head.oldest >= durable.oldest,
                "a retired batch stays retired"
            );
        }
    }
}
