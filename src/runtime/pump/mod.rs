//! The *pump*: a shard's event loop. [`Pump::turn`] shows one iteration from top to bottom. *Hot
//! path.*
//!
//! Each shard's thread runs one pump, on either driver. A turn moves bytes between the kernel and
//! the shard, in the order that `trunkline_shards::shard` requires. Shards exchange parcels
//! (batches of messages) over lanes (queues). A turn without work is followed by an idle period, in
//! which the pump spins, lingers or sleeps.
//!
//! ```text
//! reap -> drain lanes -> ingest -> timers, jobs, handshakes ---> flush -> rearm, close
//!  ^                                                                          |
//!  +------------------- spin, linger or sleep if idle ------------------------+
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `shard_io` | the shard, its driver and its sockets: the state that a turn works on |
//! | `handshakes` | connections whose sessions have not started |
//! | `uncounted` | the server's own connection, and links to other servers |
//! | `receiving`, `unarmed` | from the kernel's receive buffers to the sessions |
//! | `sending` | from the outboxes to the sockets |
//! | `storing` | stream file I/O, and WAL writes |
//! | `closing` | connections whose sessions have ended |
//! | `socket_move` | connections that migrate between shards |
//! | `directives` | directives from the supervisor and acceptor, and reports back |
//! | `idling` | between turns |

mod closing;
mod directives;
mod handshakes;
mod idling;
mod receiving;
mod sending;
mod shard_io;
pub(super) mod socket_move;
mod storing;
mod unarmed;
mod uncounted;

use super::acceptor::Acceptor;
use super::account_changes::AccountChanges;
use super::directive::{Directive, LookupJob, NewConnection, Report, Reports, WaitingLogin};
use super::doorbell::Directives;
use super::driver::{Driver, Event};
use super::driver_choice::DriverChoice;
use super::environment::Environment;
use super::history_queue::HistoryQueue;
use super::idle::IdleState;
use super::password_worker::PasswordWorkers;
use super::stats_request::Publishing;
use super::trimming::{GrowthTracker, TrimSchedule, trim};
use directives::Mailbox;
use rustix::io::Errno;
use shard_io::ShardIo;
use socket_move::Migrations;
use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;
use storing::Store;
use tokio::sync::mpsc::UnboundedSender;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ClientNumber, ConnectionId};
use trunkline_base::limits::{DRAIN_STEPS, JOB_STEPS};
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::Io;
use trunkline_os::logger::Logger;
use trunkline_os::machine::cores::ThreadId;
use trunkline_protocols::wire::listener::ListenerId;
use trunkline_routing::auth::{Check, CheckResult, GrantLookupResult};
use trunkline_routing::links::LinkEvent;
use trunkline_shards::shard::{Effect, Shard};

/// Maximum number of accepted connections started per turn.
const MAX_NEW_CONNECTIONS_PER_TURN: usize = 32;
/// Minimum interval between warnings that the kernel has no memory for I/O.
const SUBMIT_REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The event loop that drives one shard.
#[derive(Debug)]
pub(super) struct Pump {
    io: ShardIo,
    /// A reusable buffer for the driver's events. Empty between turns.
    events: Vec<Event>,
    /// A reusable buffer for the shard's effects. Empty between turns.
    effects: Vec<Effect>,
    /// Only on shard 0.
    acceptor: Option<Acceptor>,
    /// Connections that have been accepted but not started.
    new_connections: VecDeque<NewConnection>,
    mailbox: Mailbox,
    reports: Reports,
    logger: Logger,
    passwords: PasswordWorkers,
    lookup_jobs: tokio::sync::mpsc::Sender<LookupJob>,
    link_events: UnboundedSender<(ClientNumber, LinkEvent)>,
    store: Option<Store>,
    account_changes: AccountChanges,
    history: HistoryQueue,
    migrations: Migrations,
    idle: IdleState,
    trimming: TrimSchedule,
    growth: GrowthTracker,
    publishing: Publishing,
    /// Builds the io_uring of a shard that is on standby (has never had a session). `None` once
    /// that has been tried, or if it is not needed.
    ring_source: Option<DriverChoice>,
    /// When the kernel's lack of memory for I/O was last logged.
    rejection_logged_at: Option<MonoTime>,
}

impl Pump {
    /// Creates a pump. It is boxed, because each copy of it on the stack would keep that stack
    /// memory resident for the thread's lifetime.
    pub(super) fn new(
        shard: Shard,
        mut driver: Driver,
        directives: Directives,
        acceptor: Option<Acceptor>,
        environment: Environment,
    ) -> Box<Pump> {
        let Environment {
            doorbells,
            driver_choice,
            reports,
            logger,
            passwords,
            lookup_jobs,
            link_events,
            store,
            clock,
            idle_policy,
            account_changes,
            history,
            listener_policies,
            loads,
        } = environment;
        let needs_ring = driver.ring().is_none() && driver_choice.chosen() == Io::IoUring;

        Box::new(Pump {
            logger: logger.for_shard(shard.id()),
            store: store.map(|workers| Store::new(workers, shard.id())),
            io: ShardIo::new(shard, driver, doorbells, clock, listener_policies, loads),
            events: Vec::new(),
            effects: Vec::new(),
            acceptor,
            new_connections: VecDeque::new(),
            mailbox: Mailbox::new(directives),
            reports,
            passwords,
            lookup_jobs,
            link_events,
            account_changes,
            history,
            migrations: Migrations::default(),
            idle: IdleState::new(idle_policy),
            trimming: TrimSchedule::default(),
            growth: GrowthTracker::default(),
            publishing: Publishing::WithoutSums,
            ring_source: needs_ring.then_some(driver_choice),
            rejection_logged_at: None,
        })
    }

    /// Runs turns until the shard has shut down.
    ///
    /// # Errors
    /// If the driver fails.
    pub(super) fn run(&mut self) -> io::Result<()> {
        self.io.arm_doorbell();

        // Let streams announce their subjects before any shard has a client.
        self.turn()?;
        while (self.io.shard.has_jobs() || !self.io.shard.may_send()) && !self.io.is_stopping {
            self.turn()?;
        }

        let thread = ThreadId::current();
        self.reports.send(Report::Ready(self.io.id(), thread));

        loop {
            if self.ring_source.is_some() && !self.io.shard.is_unused() {
                self.switch_to_ring();
            }

            let messages_before = self.io.shard.messages();
            let has_more = self.turn()?;
            // Check before idling, because nothing would wake the shard after its last turn.
            if self.is_finished() {
                break;
            }

            let messages = self.io.shard.messages() - messages_before;
            if self
                .trimming
                .end_turn(self.io.now, || self.io.shard.is_over_budget())
            {
                trim();
            }
            self.idle_after(has_more, messages)?;
        }

        self.report(Report::Stopped);
        Ok(())
    }

    /// Switches a shard that was on standby from epoll to io_uring. Must be called before it has a
    /// socket.
    fn switch_to_ring(&mut self) {
        if let Some(source) = self.ring_source.take()
            && let Some(ring_driver) = source.build_deferred_ring(self.io.id())
        {
            assert!(self.io.sockets.are_all_closed(), "epoll has a socket");
            self.io.driver = ring_driver;
            self.io.arm_doorbell();
        }
    }

    fn is_finished(&self) -> bool {
        let are_all_closed = self.new_connections.is_empty() && self.io.sockets.are_all_closed();
        // Streams may still have messages that wait for the disk.
        self.io.is_stopping && are_all_closed && !self.io.shard.has_file_io_in_flight()
    }

    /// Runs one turn. Returns whether another should follow immediately.
    ///
    /// The order is reap before drain, drain before ingest, and parcels before sends.
    /// docs/internals/architecture.md explains why.
    fn turn(&mut self) -> io::Result<bool> {
        self.io.start_turn();
        let started_at = self.io.now;
        self.rebalance();

        // Reap: collect the kernel's completions. Received bytes are only queued.
        let mut has_input = self.reap()?;

        // Drain: process what the other shards have pushed.
        self.io.shard.set_budget(DRAIN_STEPS);
        self.io.drain_lanes();

        // Ingest: pass received bytes to their sessions.
        self.io.shard.set_budget(JOB_STEPS);
        let mut has_worked = self.handle_directives();
        has_worked |= self.start_accepted_connections();
        has_input |= self.io.ingest();

        // Timers, then background jobs, then handshakes, which cost the most.
        self.io.shard.set_budget(JOB_STEPS);
        self.io.run_timers();
        has_worked |= self.io.run_handshakes();
        self.retry_accept();

        // Flush: start the WAL write, push parcels, then send.
        if let Some(write) = self.io.shard.take_wal_write() {
            self.start_write(write);
        }
        if self.migrations.has_leaving() {
            self.hand_over_leaving();
        }
        let lingers = self.idle.lingers();
        self.io.flush(lingers);
        self.perform_effects();
        if self.io.shard.has_output() {
            self.io.flush(lingers);
        }
        self.migrations
            .send_queued(&self.io.doorbells, self.io.is_stopping);
        self.io.shard.end_borrowing();

        // Leave the sockets ready for the next turn.
        self.io.rearm_receives();
        self.io.close_sockets();

        self.write_log();
        self.send_pending_reports();
        let has_more =
            has_worked || self.has_more_work() || has_input && self.io.has_pending_input();
        self.io.stats.end_turn(started_at, has_input || has_more);
        Ok(has_more)
    }

    /// Migrates connections and streams away if this shard is overloaded or nearly idle.
    fn rebalance(&mut self) {
        if let Some(balance) = &mut self.io.balancer {
            let moves = balance.start_turn(self.io.now, &self.io.shard);
            if balance.streams.is_due() {
                let work = self.io.shard.take_stream_work();
                for (stream, to) in balance.streams.decide(self.io.now, work) {
                    self.io.shard.move_stream(stream, to);
                }
            }
            self.migrations.rebalance(&mut self.io, moves);
        }
    }

    /// Submits queued operations and handles completions. Returns whether any input arrived.
    fn reap(&mut self) -> io::Result<bool> {
        let mut events = std::mem::take(&mut self.events);
        self.io.driver.reap(&mut events)?;
        if self.io.driver.submit_rejection().is_some() {
            self.log_submit_rejection();
        }

        let has_input = !events.is_empty() || self.io.shard.has_arrivals();
        self.io.defer_late_events(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Received { id, bytes, is_last } => {
                    self.io.handle_received(id, bytes, is_last)
                }
                Event::ReceiveEnded { id, error } => self.io.handle_empty_receive(id, error),
                Event::Sent { id, result } => self.io.handle_sent(id, result),
                Event::Writable { id } => self.io.send_rest(id),
                Event::Written { result } => self.handle_ring_write(result),
                Event::Doorbell { is_last: true } => self.io.arm_doorbell(),
                Event::Doorbell { is_last: false } => {}
                Event::Accepted {
                    listener,
                    result,
                    is_last,
                } => self.handle_accept(listener, result, is_last),
            }
        }

        self.events = events;
        Ok(has_input)
    }

    fn handle_accept(
        &mut self,
        listener: ListenerId,
        result: Result<OwnedFd, Errno>,
        is_last: bool,
    ) {
        let Some(acceptor) = &mut self.acceptor else {
            return;
        };

        let has_tls = self.io.handshakes.policy(listener).tls.is_some();
        let connection =
            acceptor.handle_accept(listener, result, has_tls, self.io.now, &mut self.io.log);
        if let Some(failure) = acceptor.take_failure() {
            self.io.shard.count_server_failure(failure);
        }

        if is_last {
            acceptor.handle_accept_ended(listener, &mut self.io.driver);
        }
        self.new_connections.extend(connection);
    }

    /// Starts a bounded number of accepted connections. Returns whether there were any.
    fn start_accepted_connections(&mut self) -> bool {
        let count = self.new_connections.len().min(MAX_NEW_CONNECTIONS_PER_TURN);
        for connection in self.new_connections.drain(..count) {
            self.io.adopt(connection);
        }
        count > 0
    }

    /// Hands over migrating connections, after pushing parcels and before sends.
    #[cold]
    fn hand_over_leaving(&mut self) {
        self.io.push_parcels();
        if self.io.shard.may_send() {
            self.migrations.hand_over(&mut self.io);
        }
    }

    fn retry_accept(&mut self) {
        if let Some(acceptor) = &mut self.acceptor
            && acceptor.retry_at().is_some_and(|at| at <= self.io.now)
        {
            acceptor.arm(&mut self.io.driver);
        }
    }

    /// Performs the effects that the shard requested.
    fn perform_effects(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        self.io.shard.take_effects(&mut effects);
        // One effect may cause another. Loop until none is left, because the shard may sleep after
        // this turn.
        while !effects.is_empty() {
            for effect in effects.drain(..) {
                self.perform(effect);
            }
            self.io.shard.take_effects(&mut effects);
        }
        self.effects = effects;
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Close(id, reason) => self.io.start_close(id, reason),
            Effect::Drain(id) => self.io.drain(id),
            Effect::PauseReading(id) => self.io.pause_reading(id),
            Effect::ResumeReading(id) => self.io.resume_reading(id),
            Effect::Check(id, check) => self.start_check(id, check),
            // Connections that have not started yet are clients too. The shard reports again once
            // it has closed them.
            Effect::LameDuckDone if !self.new_connections.is_empty() => {}
            Effect::LameDuckDone => self.report(Report::LameDuckDone),
            Effect::Arrived(id) => socket_move::handle_arrived(&mut self.io, id),
            Effect::SendRemainder(to, remainder) => {
                self.migrations
                    .post(&self.io, to, Directive::CompleteMove(remainder));
            }
            Effect::AccountChanged(change) => self.account_changes.record(change),
            Effect::History(event) => self.history.push(*event),
            Effect::LoadAccount(key) => self.reports.send(Report::LoadAccountForStream(key)),
            // Ignore errors: the receiving thread is gone when the server stops.
            Effect::Link(number, event) => drop(self.link_events.send((number, event))),
            Effect::StartFraming(id, is_on) => uncounted::start_framing(&mut self.io, id, is_on),
            Effect::Linked(id) => uncounted::convert_to_link(&mut self.io, id),
            Effect::MeasureSendQueue(id) => self.io.measure_send_queue(id),
            Effect::Compress(id, is_on) => {
                if let Some(socket) = self.io.sockets.get(id)
                    && let Some(stages) = &mut socket.transport.stages
                    && let Some(s2) = stages.s2()
                {
                    s2.set_compression(is_on);
                }
            }
            Effect::File(work) => self.start_file_work(work),
            Effect::WalWrite(write) => self.start_write(write),
            Effect::WalJob(id, job) => self.start_wal_job(id, job),
        }
    }

    /// Submits a check to the thread that handles its kind.
    fn start_check(&mut self, connection: ConnectionId, check: Check) {
        let shard = self.io.id();
        let login = WaitingLogin { shard, connection };
        let is_queued = match check {
            Check::Password(check) => self.passwords.submit(shard, connection, check),
            Check::Callout(_) | Check::Token(_) => {
                self.lookup_jobs.try_send((login, check)).is_ok()
            }
            Check::GrantLookup(_) => {
                // If the queue is full, the client gets an error for its message, but stays
                // connected.
                if let Err(rejected) = self.lookup_jobs.try_send((login, check))
                    && let (_, Check::GrantLookup(inquiry)) = rejected.into_inner()
                {
                    let result = CheckResult::GrantLookup(Box::new((
                        *inquiry,
                        GrantLookupResult::NoResponse,
                    )));
                    self.io.shard.handle_check_result(connection, result);
                }
                true
            }
            Check::Account(key) => {
                return self.reports.send(Report::LoadAccountForLogin(login, key));
            }
        };

        if !is_queued {
            self.io.shard.handle_check_dropped(connection);
        }
    }

    /// Whether the next turn has work that it can start immediately.
    fn has_more_work(&mut self) -> bool {
        self.io.driver.has_queued()
            || self.mailbox.has_more()
            || !self.new_connections.is_empty()
            || self.migrations.has_more()
            || self.io.has_more_work()
    }

    fn write_log(&mut self) {
        for record in self.io.log.drain(..) {
            self.logger.log(record);
        }
        if self.io.shard.has_log() {
            for record in self.io.shard.take_log() {
                self.logger.log(record);
            }
        }
    }

    /// Logs, with rate limiting, that the kernel rejects submissions.
    #[cold]
    fn log_submit_rejection(&mut self) {
        let now = self.io.now;
        if let Some(error) = self.io.driver.submit_rejection()
            && self
                .rejection_logged_at
                .is_none_or(|at| now.since(at) >= SUBMIT_REJECTION_LOG_INTERVAL)
        {
            self.rejection_logged_at = Some(now);
            let error = io::Error::from(error);
            let text =
                format!("The kernel is temporarily out of memory for I/O, retrying: {error}");
            self.io.log.push(Record::new(Level::Warn, text));
        }
    }
}

impl Drop for Pump {
    fn drop(&mut self) {
        for socket in self.io.sockets.drain() {
            if let Some(in_flight) = socket.in_flight.filter(|send| send.in_kernel) {
                // Leak the buffer, because the kernel may read it until the process exits.
                std::mem::forget(in_flight.load);
            }
        }
        if std::thread::panicking() {
            self.logger
                .log(Record::new(Level::Fatal, "A shard has panicked"));
        }
    }
}
