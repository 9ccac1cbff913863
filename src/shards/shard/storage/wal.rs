//! This shard's write-ahead log (WAL), which sits between the parts of storage and the driver (the
//! code that performs the I/O). *Hot path.*
//!
//! All file operations and all updates of Raft members pass through it. Hosts and the coordinator
//! queue them in their requests, and the WAL receives them at the end of the turn (one pass of the
//! event loop), so that they share one write.
//!
//! Invariant: when the driver reports a result, the waiting parts are notified in the same call, so
//! they resume in that turn's jobs.

use super::Storage;
use super::part::Part;
use super::recovered::UNHOSTED;
use crate::message::ShardMessage;
use crate::shard::common::Common;
use crate::shard::{Effect, Shard};
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_jetstream::file_work::{FileCompletion, FileRequest, WalEvent, WalRequest};
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_log::FileError;
use trunkline_wal::{
    BatchWrite, Output, RecoveredState, Wal, WalJobId, WalMessage, WalMetrics, WalSettings,
};

#[derive(Debug)]
pub(in crate::shard) struct ShardWal {
    wal: Wal<LogOwner>,
    outputs: Vec<Output<LogOwner>>,
    /// The next batch for the driver.
    next_write: Option<BatchWrite>,
    /// Number of file operations that have not completed, including those that the driver has yet
    /// to take.
    in_flight: usize,
    /// A part has received a result, and may not have run since.
    pub(in crate::shard) has_woken_part: bool,
    is_stopping: bool,
}

/// A log, and the slot of the part that owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LogOwner {
    slot: Slot,
    generation: u32,
    log: LogId,
}

impl LogOwner {
    fn new(part: ConnectionId, log: LogId) -> LogOwner {
        LogOwner {
            slot: part.slot,
            generation: part.generation,
            log,
        }
    }

    fn part(self) -> ConnectionId {
        ConnectionId {
            slot: self.slot,
            generation: self.generation,
        }
    }
}

impl ShardWal {
    /// The WAL of a shard without a store, which passes all file operations through.
    pub(super) fn unopened(shard: ShardId) -> ShardWal {
        let settings = WalSettings {
            busy_commit_batches: None,
            ..WalSettings::new(shard, 1, 0)
        };
        ShardWal {
            wal: Wal::new(settings, RecoveredState::default()),
            outputs: Vec::new(),
            next_write: None,
            in_flight: 0,
            has_woken_part: false,
            is_stopping: false,
        }
    }

    /// The WAL's next timer, if any.
    #[inline]
    pub(in crate::shard) fn deadline(&self) -> Option<MonoTime> {
        Some(self.wal.next_time()).filter(|at| *at < MonoTime::NEVER)
    }

    /// Whether [`Shard::take_wal_write`] has work to do.
    #[inline]
    pub(in crate::shard) fn has_work(&self, common: &Common) -> bool {
        self.next_write.is_some()
            || !self.outputs.is_empty()
            || !common.requests.wal.is_empty()
            || self.wal.next_time() <= common.now
    }

    /// Handles a message from the WAL of another shard.
    pub(in crate::shard) fn handle_message(&mut self, message: WalMessage, now: MonoTime) {
        self.wal.handle_message(message, now);
    }

    /// Stops the WAL at shutdown, after the parts have queued their last operations.
    pub(in crate::shard) fn stop(&mut self, common: &mut Common) {
        self.submit_requests(common);
        self.is_stopping = true;
        self.wal.stop(common.now);
    }

    /// Submits the requests that the parts have queued.
    fn submit_requests(&mut self, common: &mut Common) {
        let now = common.now;
        for (part, request) in common.requests.wal.drain(..) {
            common.router.charge(cost::LOOKUP);
            match request {
                WalRequest::File { log, op, deferral } => {
                    self.wal.submit(LogOwner::new(part, log), op, deferral, now);
                }
                WalRequest::Update(update) => {
                    let owner = LogOwner::new(part, LogId::Stream(StreamId(update.stream)));
                    self.wal.update(owner, update, now);
                }
                WalRequest::Leave(stream) => {
                    let owner = LogOwner::new(part, LogId::Stream(stream));
                    if self.wal.detach_stream(owner, stream.0, now) {
                        self.outputs.push(Output::Detached(owner, stream.0));
                    }
                }
            }
        }
    }

    /// Has the driver perform an operation, whose result it will report.
    fn start_operation(&mut self, common: &mut Common, effect: Effect) {
        self.in_flight += 1;
        common.effects.push(effect);
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            wal,
            // No invariants for these fields.
            outputs: _,
            next_write: _,
            in_flight: _,
            has_woken_part: _,
            is_stopping: _,
        } = self;
        wal.check_invariants();
    }
}

impl Shard {
    /// Opens the shard's WAL, before its first turn. Only the first shard is given recovered state.
    pub fn open_wal(&mut self, settings: WalSettings, recovered: RecoveredState) {
        assert_eq!(settings.shard, self.id());
        let state = &mut self.storage.wal;
        assert_eq!(state.in_flight, 0, "the shard has had no turn");
        state.wal = Wal::new(settings, recovered);
    }

    /// Takes the batch with this turn's updates, if one is due. A driver calls this before it
    /// sends, so that the disk write starts early. Otherwise the batch is emitted as an
    /// [`Effect::WalWrite`].
    #[inline]
    pub fn take_wal_write(&mut self) -> Option<BatchWrite> {
        let state = &mut self.storage.wal;
        if state.has_work(&self.common) {
            state.submit_requests(&mut self.common);
            state.wal.take_outputs(self.common.now, &mut state.outputs);
            self.storage.execute_wal_outputs(&mut self.common);
        }
        self.storage.wal.next_write.take()
    }

    /// Reports that a batch is durable, or that its write failed.
    pub fn handle_wal_written(&mut self, write: BatchWrite, result: Result<(), FileError>) {
        let wal = &mut self.storage.wal.wal;
        wal.handle_write_result(write, result, self.common.now);
        self.storage.finish_wal_operation(&mut self.common);
    }

    /// Reports the completion of an [`Effect::WalJob`].
    pub fn handle_wal_job_done(&mut self, id: WalJobId, result: Result<(), FileError>) {
        let wal = &mut self.storage.wal.wal;
        wal.handle_job_result(id, result, self.common.now);
        self.storage.finish_wal_operation(&mut self.common);
    }

    /// Reports the completion of an [`Effect::File`].
    pub fn handle_file_done(&mut self, mut done: FileCompletion) {
        let state = &mut self.storage.wal;
        state.in_flight -= 1;
        let owner = LogOwner::new(done.session, done.log);
        let wal = &mut state.wal;
        wal.handle_file_result(owner, done.ticket, &mut done.result, self.common.now);

        self.storage.deliver_file_result(&mut self.common, done);
        self.settle();
    }

    /// Sets the free space of the WAL's disk.
    pub fn set_wal_free_space(&mut self, bytes: u64) {
        self.storage.wal.wal.set_free_space(bytes);
    }

    pub fn wal_stats(&self) -> WalMetrics {
        self.storage.wal.wal.metrics()
    }

    /// The error that currently prevents the WAL from writing, if any.
    pub fn wal_error(&self) -> Option<FileError> {
        self.storage.wal.wal.write_error()
    }

    /// Whether the driver has file operations in flight. During shutdown, also whether more will
    /// follow.
    pub fn has_file_io_in_flight(&self) -> bool {
        let state = &self.storage.wal;
        if state.in_flight > 0 {
            return true;
        }
        // A woken part can only submit more while jobs are pending.
        state.is_stopping && (state.has_woken_part && self.has_jobs() || !state.wal.is_stopped())
    }
}

impl Storage {
    /// Delivers the results that a completed write or job of the WAL has produced.
    fn finish_wal_operation(&mut self, common: &mut Common) {
        let state = &mut self.wal;
        state.in_flight -= 1;
        state.wal.take_results(&mut state.outputs);
        self.execute_wal_outputs(common);
    }

    fn execute_wal_outputs(&mut self, common: &mut Common) {
        // Take the buffer, because delivering a result borrows all of storage.
        let mut outputs = std::mem::take(&mut self.wal.outputs);
        for output in outputs.drain(..) {
            self.execute_wal_output(common, output);
        }
        self.wal.outputs = outputs;
    }

    #[inline]
    fn execute_wal_output(&mut self, common: &mut Common, output: Output<LogOwner>) {
        match output {
            Output::File(owner, op) => {
                let request = FileRequest {
                    session: owner.part(),
                    log: owner.log,
                    op,
                };
                self.wal.start_operation(common, Effect::File(request));
            }
            Output::Job(id, job) => self.wal.start_operation(common, Effect::WalJob(id, job)),
            Output::BatchWrite(write) if write.file.is_early_log() => {
                self.wal.start_operation(common, Effect::WalWrite(write));
            }
            Output::BatchWrite(write) => {
                self.wal.in_flight += 1;
                let previous = self.wal.next_write.replace(write);
                assert!(previous.is_none(), "one batch is out at a time");
            }
            Output::FileDone(owner, ticket, result) => {
                let done = FileCompletion {
                    session: owner.part(),
                    log: owner.log,
                    ticket,
                    result: result.map(|()| Bytes::new()),
                };
                self.deliver_file_result(common, done);
            }
            Output::MemberEvent(owner, stream, event) => self.wake(common, owner.part(), |part| {
                part.handle_wal_event(StreamId(stream), WalEvent::Member(event));
            }),
            Output::Detached(owner, stream) => self.wake(common, owner.part(), |part| {
                part.handle_wal_event(StreamId(stream), WalEvent::Left);
            }),
            Output::Message(to, message) => {
                ShardMessage::Wal(message).send(&mut common.router.lanes, to, AccountId::default());
            }
        }
    }

    fn deliver_file_result(&mut self, common: &mut Common, done: FileCompletion) {
        if done.session == UNHOSTED {
            self.handle_purged(common, &done);
        } else {
            self.wake(common, done.session, |part| part.handle_file_done(done));
        }
    }

    /// Delivers a result to the part that is waiting for it, and queues that part.
    fn wake(&mut self, common: &mut Common, id: ConnectionId, deliver: impl FnOnce(&mut dyn Part)) {
        if let Some(part) = self.part(&common.slots, id) {
            deliver(part);
            part.enqueue(&mut common.scheduler);
        }
        self.wal.has_woken_part = true;
    }
}
