//! This shard's write-ahead log (WAL), which sits between its sessions and its driver (the code
//! that performs the I/O). *Hot path.*
//!
//! All file operations and all updates of Raft members pass through it. Sessions queue them in
//! their requests, and the WAL receives them at the end of the turn (one pass of the event loop),
//! so that they share one write.
//!
//! Invariant: when the driver reports a result, the waiting sessions are notified in the same call,
//! so they resume in that turn's jobs.

use super::NO_SESSION;
use crate::message::ShardMessage;
use crate::session::role::{FileCompletion, FileRequest, WalRequest};
use crate::shard::sessions::Sessions;
use crate::shard::{Effect, Shard};
use bytes::Bytes;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_jetstream::file_work::WalEvent;
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_log::FileError;
use trunkline_wal::{
    BatchWrite, Output, RecoveredState, Wal, WalJobId, WalMessage, WalMetrics, WalSettings,
};

#[derive(Debug)]
pub(in crate::shard) struct ShardWal {
    wal: Wal<Owner>,
    outputs: Vec<Output<Owner>>,
    /// The next batch for the driver.
    next_write: Option<BatchWrite>,
    /// Number of file operations that have not completed, including those that the driver has yet
    /// to take.
    in_flight: usize,
    /// A session has received a result, and may not have run since.
    pub(in crate::shard) has_woken_session: bool,
    is_stopping: bool,
}

/// A log, and the session that owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    slot: Slot,
    generation: u32,
    log: LogId,
}

impl Owner {
    fn new(ConnectionId { slot, generation }: ConnectionId, log: LogId) -> Owner {
        Owner {
            slot,
            generation,
            log,
        }
    }

    fn session(self) -> ConnectionId {
        let Owner {
            slot, generation, ..
        } = self;
        ConnectionId { slot, generation }
    }
}

impl ShardWal {
    /// The WAL of a shard without a store, which passes all file operations through.
    pub(in crate::shard) fn unopened(shard: ShardId) -> ShardWal {
        let settings = WalSettings {
            busy_commit_batches: None,
            ..WalSettings::new(shard, 1, 0)
        };
        ShardWal {
            wal: Wal::new(settings, RecoveredState::default()),
            outputs: Vec::new(),
            next_write: None,
            in_flight: 0,
            has_woken_session: false,
            is_stopping: false,
        }
    }

    /// The WAL's next timer, if any.
    #[inline]
    pub(in crate::shard) fn deadline(&self) -> Option<MonoTime> {
        Some(self.wal.next_time()).filter(|at| *at < MonoTime::NEVER)
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            wal,
            // No invariants for these fields.
            outputs: _,
            next_write: _,
            in_flight: _,
            has_woken_session: _,
            is_stopping: _,
        } = self;
        wal.check_invariants();
    }
}

impl Shard {
    /// Opens the shard's WAL, before its first turn. Only the first shard is given recovered state.
    pub fn open_wal(&mut self, settings: WalSettings, recovered: RecoveredState) {
        assert_eq!(settings.shard, self.id());
        let state = self.sessions.wal();
        assert_eq!(state.in_flight, 0, "the shard has had no turn");
        state.wal = Wal::new(settings, recovered);
    }

    /// Takes the batch with this turn's updates, if one is due. A driver calls this before it
    /// sends, so that the disk write starts early. Otherwise the batch is emitted as an
    /// [`Effect::WalWrite`].
    #[inline]
    pub fn take_wal_write(&mut self) -> Option<BatchWrite> {
        self.sessions.run_wal();
        self.sessions.wal().next_write.take()
    }

    /// Reports that a batch is durable, or that its write failed.
    pub fn handle_wal_written(&mut self, write: BatchWrite, result: Result<(), FileError>) {
        let now = self.sessions.now;
        let state = self.sessions.wal();
        state.in_flight -= 1;
        state.wal.handle_write_result(write, result, now);
        state.wal.take_results(&mut state.outputs);
        self.sessions.execute_wal_outputs();
    }

    /// Reports the completion of an [`Effect::WalJob`].
    pub fn handle_wal_job_done(&mut self, id: WalJobId, result: Result<(), FileError>) {
        let now = self.sessions.now;
        let state = self.sessions.wal();
        state.in_flight -= 1;
        state.wal.handle_job_result(id, result, now);
        state.wal.take_results(&mut state.outputs);
        self.sessions.execute_wal_outputs();
    }

    /// Reports the completion of an [`Effect::File`].
    pub fn handle_file_done(&mut self, mut done: FileCompletion) {
        let now = self.sessions.now;
        let state = self.sessions.wal();
        state.in_flight -= 1;
        let owner = Owner::new(done.session, done.log);
        state
            .wal
            .handle_file_result(owner, done.ticket, &mut done.result, now);
        self.sessions.deliver_file_result(done);
        self.sessions.settle();
    }

    /// Sets the free space of the WAL's disk.
    pub fn set_wal_free_space(&mut self, bytes: u64) {
        self.sessions.wal().wal.set_free_space(bytes);
    }

    pub fn wal_stats(&self) -> WalMetrics {
        let state = &self.sessions.members.jetstream_accounts.wal;
        state.wal.metrics()
    }

    /// The error that currently prevents the WAL from writing, if any.
    pub fn wal_error(&self) -> Option<FileError> {
        let state = &self.sessions.members.jetstream_accounts.wal;
        state.wal.write_error()
    }

    /// Whether the driver has file operations in flight. During shutdown, also whether more will
    /// follow.
    pub fn has_file_io_in_flight(&self) -> bool {
        let state = &self.sessions.members.jetstream_accounts.wal;
        // A woken session counts only while jobs are pending, since it may have ended.
        let has_woken = || state.has_woken_session && self.has_jobs();
        state.in_flight > 0 || state.is_stopping && (has_woken() || !state.wal.is_stopped())
    }
}

impl Sessions {
    #[inline]
    pub(in crate::shard) fn wal(&mut self) -> &mut ShardWal {
        &mut self.members.jetstream_accounts.wal
    }

    /// Whether [`Sessions::take_wal_effects`] has work to do.
    #[inline]
    pub(in crate::shard) fn has_wal_work(&self) -> bool {
        let state = &self.members.jetstream_accounts.wal;
        let has_outputs = state.next_write.is_some() || !state.outputs.is_empty();
        has_outputs || !self.requests.wal.is_empty() || state.wal.next_time() <= self.now
    }

    /// Adds the pending disk operations to the effects.
    #[inline]
    pub(in crate::shard) fn take_wal_effects(&mut self) {
        self.run_wal();
        if let Some(write) = self.wal().next_write.take() {
            self.effects.push(Effect::WalWrite(write));
        }
    }

    /// Stops the WAL at shutdown, after the sessions have submitted their last operations.
    pub(in crate::shard) fn stop_wal(&mut self) {
        self.submit_wal_requests();
        let now = self.now;
        let state = self.wal();
        state.is_stopping = true;
        state.wal.stop(now);
    }

    pub(super) fn handle_wal_message(&mut self, message: WalMessage) {
        let now = self.now;
        self.wal().wal.handle_message(message, now);
    }

    #[inline]
    fn run_wal(&mut self) {
        if self.has_wal_work() {
            self.submit_wal_requests();
            let now = self.now;
            let state = self.wal();
            state.wal.take_outputs(now, &mut state.outputs);
            self.execute_wal_outputs();
        }
    }

    /// Submits the sessions' queued requests to the WAL.
    fn submit_wal_requests(&mut self) {
        let now = self.now;
        let state = &mut self.members.jetstream_accounts.wal;
        for (session, request) in self.requests.wal.drain(..) {
            self.router.charge(cost::LOOKUP);
            let owner = |stream| Owner::new(session, LogId::Stream(StreamId(stream)));
            match request {
                WalRequest::File { log, op, deferral } => {
                    (state.wal).submit(Owner::new(session, log), op, deferral, now)
                }
                WalRequest::Update(update) => state.wal.update(owner(update.stream), update, now),
                WalRequest::Leave(StreamId(stream)) => {
                    if state.wal.detach_stream(owner(stream), stream, now) {
                        state.outputs.push(Output::Detached(owner(stream), stream));
                    }
                }
            }
        }
    }

    /// Executes the WAL's outputs.
    fn execute_wal_outputs(&mut self) {
        let mut outputs = std::mem::take(&mut self.wal().outputs);
        for output in outputs.drain(..) {
            match output {
                Output::File(owner, op) => {
                    let session = owner.session();
                    let log = owner.log;
                    self.wal().in_flight += 1;
                    self.effects
                        .push(Effect::File(FileRequest { session, log, op }));
                }
                Output::FileDone(owner, ticket, result) => {
                    self.deliver_file_result(FileCompletion {
                        session: owner.session(),
                        log: owner.log,
                        ticket,
                        result: result.map(|()| Bytes::new()),
                    })
                }
                Output::BatchWrite(write) if write.file.is_early_log() => {
                    self.wal().in_flight += 1;
                    self.effects.push(Effect::WalWrite(write));
                }
                Output::BatchWrite(write) => {
                    let state = self.wal();
                    state.in_flight += 1;
                    let previous = state.next_write.replace(write);
                    assert!(previous.is_none(), "one batch is out at a time");
                }
                Output::Job(id, job) => {
                    self.wal().in_flight += 1;
                    self.effects.push(Effect::WalJob(id, job));
                }
                Output::MemberEvent(owner, stream, event) => {
                    self.deliver_wal_event(owner, stream, WalEvent::Member(event));
                }
                Output::Detached(owner, stream) => {
                    self.deliver_wal_event(owner, stream, WalEvent::Left)
                }
                Output::Message(to, message) => {
                    let lanes = &mut self.router.lanes;
                    ShardMessage::Wal(message).send(lanes, to, AccountId::default());
                }
            }
        }
        self.wal().outputs = outputs;
    }

    fn deliver_file_result(&mut self, done: FileCompletion) {
        let id = done.session;
        if id == NO_SESSION {
            return self.handle_purged(&done);
        }
        self.step(id, |session, context| {
            session.handle_file_done(done, context)
        });
        self.wake_owner(id);
    }

    fn deliver_wal_event(&mut self, owner: Owner, stream: u64, event: WalEvent) {
        self.step(owner.session(), |session, _| {
            session.handle_wal_event(StreamId(stream), event);
            Ok(())
        });
        self.wake_owner(owner.session());
    }

    fn wake_owner(&mut self, id: ConnectionId) {
        self.enqueue(id);
        self.wal().has_woken_session = true;
    }
}
