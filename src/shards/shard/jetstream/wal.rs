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
use crate::session::role::{FileDone, FileWork, WalRequest};
use crate::shard::sessions::Sessions;
use crate::shard::{Effect, Shard};
use bytes::Bytes;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ConnectionId, ShardId, Slot};
use trunkline_jetstream::file_work::WalEvent;
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_log::FileError;
use trunkline_wal::{ChoreId, Figures, Inheritance, Note, Output, Settings, Wal, Write};

#[derive(Debug)]
pub(in crate::shard) struct ShardWal {
    wal: Wal<Owner>,
    outputs: Vec<Output<Owner>>,
    /// The next batch for the driver.
    write: Option<Write>,
    /// Number of file operations that have not completed, including those that the driver has yet
    /// to take.
    orders_out: usize,
    /// A session has received a result, and may not have run since.
    pub(in crate::shard) has_woken: bool,
    is_stopping: bool,
}

/// A log, and the session that owns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    slot: Slot,
    reuse: u32,
    log: LogId,
}

impl Owner {
    fn new(ConnectionId { slot, reuse }: ConnectionId, log: LogId) -> Owner {
        Owner { slot, reuse, log }
    }

    fn session(self) -> ConnectionId {
        let Owner { slot, reuse, .. } = self;
        ConnectionId { slot, reuse }
    }
}

impl ShardWal {
    /// The WAL of a shard without a store, which passes all file operations through.
    pub(in crate::shard) fn unopened(shard: ShardId) -> ShardWal {
        let settings = Settings {
            busy_commit_batches: None,
            ..Settings::new(shard, 1, 0)
        };
        ShardWal {
            wal: Wal::new(settings, Inheritance::default()),
            outputs: Vec::new(),
            write: None,
            orders_out: 0,
            has_woken: false,
            is_stopping: false,
        }
    }

    /// The WAL's next timer, if any.
    #[inline]
    pub(in crate::shard) fn deadline(&self) -> Option<Now> {
        Some(self.wal.next_time()).filter(|at| *at < Now::NEVER)
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            wal,
            // No invariants for these fields.
            outputs: _,
            write: _,
            orders_out: _,
            has_woken: _,
            is_stopping: _,
        } = self;
        wal.check_invariants();
    }
}

impl Shard {
    /// Opens the shard's WAL, before its first turn. Only the first shard is given recovered state.
    pub fn open_wal(&mut self, settings: Settings, inheritance: Inheritance) {
        assert_eq!(settings.shard, self.id());
        let own = self.sessions.wal();
        assert_eq!(own.orders_out, 0, "the shard has had no turn");
        own.wal = Wal::new(settings, inheritance);
    }

    /// Takes the batch with this turn's updates, if one is due. A driver calls this before it
    /// sends, so that the disk write starts early. Otherwise the batch is emitted as an
    /// [`Effect::WalWrite`].
    #[inline]
    pub fn take_wal_write(&mut self) -> Option<Write> {
        self.sessions.run_wal();
        self.sessions.wal().write.take()
    }

    /// Reports that a batch is durable, or that its write failed.
    pub fn wal_written(&mut self, write: Write, result: Result<(), FileError>) {
        let now = self.sessions.now;
        let own = self.sessions.wal();
        own.orders_out -= 1;
        own.wal.written(write, result, now);
        own.wal.take_results(&mut own.outputs);
        self.sessions.execute_wal_outputs();
    }

    /// Reports the completion of an [`Effect::WalChore`].
    pub fn wal_chore_done(&mut self, id: ChoreId, result: Result<(), FileError>) {
        let now = self.sessions.now;
        let own = self.sessions.wal();
        own.orders_out -= 1;
        own.wal.chore_done(id, result, now);
        own.wal.take_results(&mut own.outputs);
        self.sessions.execute_wal_outputs();
    }

    /// Reports the completion of an [`Effect::File`].
    pub fn file_done(&mut self, mut done: FileDone) {
        let now = self.sessions.now;
        let own = self.sessions.wal();
        own.orders_out -= 1;
        let owner = Owner::new(done.session, done.log);
        own.wal.file_done(owner, done.ticket, &mut done.result, now);
        self.sessions.give_file_result(done);
        self.sessions.settle();
    }

    /// Sets the free space of the WAL's disk.
    pub fn set_wal_disk_room(&mut self, bytes: u64) {
        self.sessions.wal().wal.set_disk_room(bytes);
    }

    pub fn wal_stats(&self) -> Figures {
        let own = &self.sessions.members.jetstream_accounts.wal;
        own.wal.figures()
    }

    /// The error that currently prevents the WAL from writing, if any.
    pub fn wal_fault(&self) -> Option<FileError> {
        let own = &self.sessions.members.jetstream_accounts.wal;
        own.wal.fault()
    }

    /// Whether the driver has file operations in flight. During shutdown, also whether more will
    /// follow.
    pub fn has_file_io_in_flight(&self) -> bool {
        let own = &self.sessions.members.jetstream_accounts.wal;
        // A woken session counts only while jobs are pending, since it may have ended.
        let has_woken = || own.has_woken && self.has_chores();
        own.orders_out > 0 || own.is_stopping && (has_woken() || !own.wal.is_stopped())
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
        let own = &self.members.jetstream_accounts.wal;
        let has_outputs = own.write.is_some() || !own.outputs.is_empty();
        has_outputs || !self.requests.wal.is_empty() || own.wal.next_time() <= self.now
    }

    /// Adds the pending disk operations to the effects.
    #[inline]
    pub(in crate::shard) fn take_wal_effects(&mut self) {
        self.run_wal();
        if let Some(write) = self.wal().write.take() {
            self.effects.push(Effect::WalWrite(write));
        }
    }

    /// Stops the WAL at shutdown, after the sessions have submitted their last operations.
    pub(in crate::shard) fn stop_wal(&mut self) {
        self.feed_wal();
        let now = self.now;
        let own = self.wal();
        own.is_stopping = true;
        own.wal.stop(now);
    }

    pub(super) fn handle_wal_note(&mut self, note: Note) {
        let now = self.now;
        self.wal().wal.hear(note, now);
    }

    #[inline]
    fn run_wal(&mut self) {
        if self.has_wal_work() {
            self.feed_wal();
            let now = self.now;
            let own = self.wal();
            own.wal.take_outputs(now, &mut own.outputs);
            self.execute_wal_outputs();
        }
    }

    /// Submits the sessions' queued requests to the WAL.
    fn feed_wal(&mut self) {
        let now = self.now;
        let own = &mut self.members.jetstream_accounts.wal;
        for (session, request) in self.requests.wal.drain(..) {
            self.router.charge(price::LOOK_UP);
            let owner = |stream| Owner::new(session, LogId::Stream(StreamId(stream)));
            match request {
                WalRequest::File {
                    log,
                    order,
                    deferral,
                } => (own.wal).submit(Owner::new(session, log), order, deferral, now),
                WalRequest::Update(update) => own.wal.update(owner(update.stream), update, now),
                WalRequest::Leave(StreamId(stream)) => {
                    if own.wal.leave(owner(stream), stream, now) {
                        own.outputs.push(Output::Left(owner(stream), stream));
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
                Output::File(owner, order) => {
                    let session = owner.session();
                    let log = owner.log;
                    self.wal().orders_out += 1;
                    self.effects.push(Effect::File(FileWork {
                        session,
                        log,
                        order,
                    }));
                }
                Output::FileDone(owner, ticket, result) => self.give_file_result(FileDone {
                    session: owner.session(),
                    log: owner.log,
                    ticket,
                    result: result.map(|()| Bytes::new()),
                }),
                Output::Write(write) if write.file.is_early_log() => {
                    self.wal().orders_out += 1;
                    self.effects.push(Effect::WalWrite(write));
                }
                Output::Write(write) => {
                    let own = self.wal();
                    own.orders_out += 1;
                    let before = own.write.replace(write);
                    assert!(before.is_none(), "one batch is out at a time");
                }
                Output::Chore(id, chore) => {
                    self.wal().orders_out += 1;
                    self.effects.push(Effect::WalChore(id, chore));
                }
                Output::MemberEvent(owner, stream, news) => {
                    self.deliver_wal_event(owner, stream, WalEvent::Member(news));
                }
                Output::Left(owner, stream) => {
                    self.deliver_wal_event(owner, stream, WalEvent::Left)
                }
                Output::Note(to, note) => {
                    let lanes = &mut self.router.lanes;
                    lanes.send_host_message(to, AccountId::default(), Box::new(note));
                }
            }
        }
        self.wal().outputs = outputs;
    }

    fn give_file_result(&mut self, done: FileDone) {
        let id = done.session;
        if id == NO_SESSION {
            return self.handle_purged(&done);
        }
        self.step(id, |session, context| session.file_done(done, context));
        self.wake_owner(id);
    }

    fn deliver_wal_event(&mut self, owner: Owner, stream: u64, news: WalEvent) {
        self.step(owner.session(), |session, _| {
            session.hear_wal(StreamId(stream), news);
            Ok(())
        });
        self.wake_owner(owner.session());
    }

    fn wake_owner(&mut self, id: ConnectionId) {
        self.enqueue(id);
        self.wal().has_woken = true;
    }
}
