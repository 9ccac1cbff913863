//! A load thread: an epoll loop over its connections. *Hot path.*
//!
//! - Each turn (one iteration of the loop) reads once from every readable connection, and writes
//!   one batch for every publisher with messages to send. So a connection waits for at most one
//!   read or batch of each other connection.
//! - A publisher with a full socket waits until it is writable, without blocking the others.
//! - Load threads are independent of each other. The coordinator starts and ends the phases
//!   (warm-up and measurement).
//! - An event belongs to the timeline interval in which the thread handles it, so the thread closes
//!   the previous interval before it handles a turn's events.

use super::LoadError;
use super::client::{Client, PhaseState, Role, roles};
use super::command::{Command, PhasePlan, Report, RunContext, ThreadResult};
use super::connect::{self, ConnectionSpec, system_error};
use super::cost::ThreadTime;
use super::counters::{Counters, SharedCounters};
use super::handshake::HandshakeContext;
use super::pacing::{Pacer, Schedule, Timer, duration_ns};
use super::plan::ThreadPlan;
use super::reconnect::Outage;
use crate::timeline::INTERVAL_NS;
use crate::wire::Wire;
use mio::{Events, Poll, Token};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;
use std::{io, mem};

pub(super) struct Worker<W> {
    context: RunContext,
    poll: Poll,
    timer: Timer,
    timer_token: Token,
    clients: Vec<Client<W>>,
    /// Each client's connection spec, for reconnecting.
    specs: Vec<ConnectionSpec>,
    /// Publishers and pullers, which have timeouts.
    clients_with_timeouts: Vec<usize>,
    /// Clients that are reconnecting.
    disconnected: Vec<usize>,
    first_disconnect: Option<String>,
    next_tick_ns: u64,
    /// The shortest keep-alive time that a server has set.
    keep_alive: Option<Duration>,
    next_ping_ns: u64,
    counters: Counters,
    shared_counters: Arc<SharedCounters>,
    buffer: Vec<u8>,
    /// Clients whose sockets are readable.
    readable: Vec<usize>,
    /// Clients that may have something to send.
    runnable: Vec<usize>,
    /// The index of the subscription churn client.
    churn: Option<usize>,
    phase: Option<Phase>,
    /// Number of flushes (round trips such as `PING`) awaiting a response.
    pending_flushes: usize,
    reports: Sender<Report>,
    /// The clock and this thread's CPU time at the start of the phase.
    phase_start: (u64, ThreadTime),
    /// [`ThreadResult::busy_fraction`] and [`ThreadResult::churn_on_time`] of the phase, once it is
    /// over.
    utilization: Option<(f64, f64)>,
}

/// The phase, as this thread sees it.
struct Phase {
    plan: PhasePlan,
    pacer: Option<Pacer>,
    /// Whether `plan.end_ns` has passed, so that no more messages become due.
    is_closed: bool,
    /// Whether `plan.deadline_ns` has passed, so that overdue messages are no longer sent.
    is_aborted: bool,
    /// Index of the current interval.
    interval: usize,
}

impl<W: Wire> Worker<W> {
    /// Opens this thread's connections. `None` if the run was stopped meanwhile.
    pub(super) fn open(
        context: RunContext,
        plan: ThreadPlan,
        mut poll: Poll,
        shared_counters: Arc<SharedCounters>,
        reports: Sender<Report>,
    ) -> Result<Option<Worker<W>>, LoadError> {
        let timer_token = Token(plan.specs.len() + 1);
        let timer =
            Timer::new(poll.registry(), timer_token).map_err(system_error("make a timer"))?;
        let target = &context.target;
        let stop = &context.stop;
        let opened = connect::open_all::<W>(&mut poll, target, &plan.specs, stop)?;
        let Some(opened) = opened else {
            return Ok(None);
        };
        let publisher_server = target.server(target.pair(0).map_or(0, |pair| pair.from));
        let mut wire = W::new(&publisher_server.credentials, "");
        if let Some(mqtt) = context.scenario.mqtt {
            wire.configure(&mqtt.options(String::new()));
        }
        let roles = roles(&context, &plan, &wire);
        let clients = opened.connections.into_iter().zip(roles).zip(&plan.specs);
        let clients: Vec<_> = clients
            .map(|((connection, role), spec)| Client::new(connection, role, spec.server))
            .collect();
        let has_timeouts =
            |&index: &usize| matches!(clients[index].role, Role::Publisher(_) | Role::Puller(_));
        let churn = clients
            .iter()
            .position(|client| matches!(client.role, Role::Churn(_)));
        let keep_alive = clients
            .iter()
            .filter_map(|client| client.connection.wire.keep_alive())
            .min();

        let mut worker = Worker {
            keep_alive,
            next_ping_ns: 0,
            churn,
            clients_with_timeouts: (0..clients.len()).filter(has_timeouts).collect(),
            specs: plan.specs,
            disconnected: Vec::new(),
            first_disconnect: None,
            next_tick_ns: 0,
            counters: Counters::new(context.scenario.latency),
            phase_start: (context.clock.now_ns(), ThreadTime::now()),
            context,
            poll,
            timer,
            timer_token,
            readable: Vec::with_capacity(clients.len()),
            runnable: Vec::with_capacity(clients.len()),
            clients,
            shared_counters,
            buffer: vec![0; BUFFER_BYTES],
            phase: None,
            pending_flushes: 0,
            reports,
            utilization: None,
        };
        for index in 0..worker.clients.len() {
            if worker.clients[index].connection.is_readable {
                worker.mark_readable(index);
            }
        }
        worker.report(Report::Connected);
        Ok(Some(worker))
    }

    /// Runs until [`Command::End`], or until an error, which is reported to the coordinator. At the
    /// end, `is_complete` indicates whether all deliveries had time to arrive.
    pub(super) fn run(
        mut self,
        commands: &Receiver<Command>,
        is_complete: &AtomicBool,
    ) -> ThreadResult {
        match self.run_loop(commands) {
            Ok(()) => self.finish(is_complete.load(Relaxed)),
            Err(error) => {
                self.report(Report::Failed(error));
                self.finish(false)
            }
        }
    }

    fn run_loop(&mut self, commands: &Receiver<Command>) -> Result<(), LoadError> {
        let mut events = Events::with_capacity(1024);
        loop {
            while let Ok(command) = commands.try_recv() {
                match command {
                    Command::Start(plan) => self.start_phase(plan),
                    Command::Flush => self.flush_receivers()?,
                    Command::EndWarmUp => {
                        self.end_phase();
                        self.counters.lag.reset();
                        self.report(Report::Done);
                    }
                    Command::End => return Ok(()),
                }
            }
            self.turn(&mut events)?;
        }
    }

    fn turn(&mut self, events: &mut Events) -> Result<(), LoadError> {
        let wait = self.poll_timeout()?;
        match self.poll.poll(events, Some(wait)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            other => other.map_err(system_error("wait for events"))?,
        }
        let now_ns = self.context.clock.now_ns();
        self.report_intervals(now_ns);
        for event in events.iter() {
            let index = event.token().0;
            if event.token() == self.timer_token {
                self.timer.on_expired();
            } else if let Some(client) = self.clients.get(index) {
                if client.outage.is_some() {
                    self.continue_reconnect(index, event.is_read_closed(), now_ns);
                    continue;
                }
                self.record_readiness(
                    index,
                    event.is_readable() || event.is_read_closed() || event.is_error(),
                    event.is_writable(),
                    event.is_read_closed(),
                );
            }
        }
        self.receive()?;
        if now_ns >= self.next_tick_ns {
            self.tick(now_ns)?;
        }
        self.send()?;
        self.counters.publish_to(&self.shared_counters);
        Ok(())
    }

    /// Reports a slice (this thread's counts and latencies) for each interval that has ended.
    fn report_intervals(&mut self, now_ns: u64) {
        while let Some(phase) = &mut self.phase
            && now_ns >= phase.plan.start_ns + (phase.interval as u64 + 1) * INTERVAL_NS
        {
            let report = Report::Slice {
                phase_start_ns: phase.plan.start_ns,
                index: phase.interval,
                slice: Box::new(self.counters.take_slice()),
            };
            phase.interval += 1;
            self.report(report);
        }
    }

    /// Reports the last slice of the phase.
    fn end_phase(&mut self) {
        if let Some(phase) = self.phase.take() {
            let slice = Box::new(self.counters.take_slice());
            self.report(Report::Slice {
                phase_start_ns: phase.plan.start_ns,
                index: phase.interval,
                slice,
            });
        }
    }

    fn keep_connections_alive(&mut self, now_ns: u64) {
        let Some(keep_alive) = self.keep_alive else {
            return;
        };
        if now_ns < self.next_ping_ns {
            return;
        }

        self.next_ping_ns = now_ns + duration_ns(keep_alive) / 2;
        for index in 0..self.clients.len() {
            let connection = &mut self.clients[index].connection;
            connection.wire.ping(&mut connection.out.bytes);
            self.mark_runnable(index);
        }
    }

    /// Handles the timeouts of replies, pull requests and reconnects.
    fn tick(&mut self, now_ns: u64) -> Result<(), LoadError> {
        self.next_tick_ns = now_ns + duration_ns(TICK);
        self.keep_connections_alive(now_ns);

        for position in 0..self.clients_with_timeouts.len() {
            let index = self.clients_with_timeouts[position];
            if self.clients[index].tick(now_ns, &mut self.counters) {
                self.mark_runnable(index);
            }
        }
        let limit = self.context.reconnect_timeout.unwrap_or_default();
        for position in 0..self.disconnected.len() {
            let index = self.disconnected[position];
            let outage = self.clients[index].outage.as_ref();
            let outage = outage.expect("a listed client is reconnecting");
            if now_ns.saturating_sub(outage.start_ns) > duration_ns(limit) {
                return Err(LoadError::ReconnectFailed {
                    waited_s: limit.as_secs_f64(),
                    last_error: outage.error.to_string(),
                });
            }
            self.redial(index, now_ns);
        }
        Ok(())
    }

    /// Starts to reconnect a client whose connection has failed. Returns the error if the run
    /// cannot continue.
    #[cold]
    fn disconnect(&mut self, index: usize, error: LoadError) -> Result<(), LoadError> {
        if self.context.reconnect_timeout.is_none() || !error.is_disconnect() {
            return Err(error);
        }
        self.first_disconnect
            .get_or_insert_with(|| error.to_string());
        let now_ns = self.context.clock.now_ns();
        let client = &mut self.clients[index];
        let outage = Outage::new(error, client.server, index, &self.context.pool, now_ns);
        client.disconnect(outage, &mut self.counters);
        self.disconnected.push(index);
        self.redial(index, now_ns);
        Ok(())
    }

    fn redial(&mut self, index: usize, now_ns: u64) {
        let client = &mut self.clients[index];
        let outage = client.outage.as_mut().expect("the client is reconnecting");
        let registry = self.poll.registry();
        let spec = &self.specs[index];
        if let Some(connection) =
            outage.poll_dial(registry, Token(index), &self.context.pool, spec, now_ns)
        {
            client.connection = connection;
        }
    }

    #[cold]
    fn continue_reconnect(&mut self, index: usize, is_read_closed: bool, now_ns: u64) {
        let client = &mut self.clients[index];
        let outage = client.outage.as_mut().expect("the client is reconnecting");
        let pool = &self.context.pool;
        client.connection.is_read_closed |= is_read_closed;
        let mut attempt = HandshakeContext {
            connection: &mut client.connection,
            target: &pool[outage.server],
            spec: &self.specs[index],
            buffer: &mut self.buffer,
            counters: &mut self.counters,
        };
        if !outage.handle_event(&mut attempt, pool.len(), now_ns) {
            return self.redial(index, now_ns);
        }
        client.resume(&mut self.counters);
        self.disconnected.retain(|other| *other != index);
        self.mark_readable(index);
        self.mark_runnable(index);
    }

    fn record_readiness(
        &mut self,
        index: usize,
        is_readable: bool,
        is_writable: bool,
        is_read_closed: bool,
    ) {
        let client = &mut self.clients[index];
        if is_readable {
            client.connection.is_readable = true;
            client.connection.is_read_closed |= is_read_closed;
        }
        if is_writable && mem::take(&mut client.is_blocked) {
            self.mark_runnable(index);
        }
        if self.clients[index].connection.is_readable {
            self.mark_readable(index);
        }
    }

    fn receive(&mut self) -> Result<(), LoadError> {
        let mut retained = 0;
        for position in 0..self.readable.len() {
            let index = self.readable[position];
            if self.receive_from(index)? {
                self.readable[retained] = index;
                retained += 1;
            } else {
                self.clients[index].in_readable_list = false;
            }
        }
        self.readable.truncate(retained);
        Ok(())
    }

    /// Reads once. Returns whether there is more to read.
    fn receive_from(&mut self, index: usize) -> Result<bool, LoadError> {
        let client = &mut self.clients[index];
        if client.has_full_outbox() || client.outage.is_some() {
            return Ok(false);
        }
        let clock = &self.context.clock;
        let flushed = match client.receive(&mut self.buffer, clock, &mut self.counters) {
            Ok(flushed) => flushed,
            Err(error) => return self.disconnect(index, error).map(|()| false),
        };
        let is_readable = client.connection.is_readable;
        let may_publish = client.may_publish();
        if flushed > 0 && mem::take(&mut client.is_flushing) {
            self.handle_flush_response();
        }
        if may_publish {
            self.mark_runnable(index);
        }
        Ok(is_readable)
    }

    fn send(&mut self) -> Result<(), LoadError> {
        self.advance_phase();
        let runnable = mem::take(&mut self.runnable);
        for &index in &runnable {
            self.clients[index].in_runnable_list = false;
        }
        for index in runnable {
            if self.send_from(index)? {
                self.mark_runnable(index);
            }
        }
        Ok(())
    }

    /// Sends one batch. Returns whether more may be ready immediately.
    fn send_from(&mut self, index: usize) -> Result<bool, LoadError> {
        let now_ns = self.context.clock.now_ns();
        let phase = match &self.phase {
            None => PhaseState::None,
            Some(phase) if phase.is_closed => PhaseState::Expired,
            Some(_) => PhaseState::Active,
        };
        let client = &mut self.clients[index];
        if client.is_blocked {
            if let Role::Publisher(publisher) = &mut client.role {
                publisher.was_blocked = true;
            }
            return Ok(false);
        }
        let has_more = match client.send(now_ns, phase, &mut self.counters) {
            Ok(has_more) => has_more,
            Err(error) => return self.disconnect(index, error).map(|()| false),
        };
        // Reading may have been suspended by a full outbox. Resume it.
        if client.connection.is_readable {
            self.mark_readable(index);
        }
        Ok(has_more)
    }

    /// Marks messages as due, and closes the phase when its time is up.
    fn advance_phase(&mut self) {
        let now_ns = self.context.clock.now_ns();
        let Some(phase) = &mut self.phase else {
            return;
        };
        let plan = phase.plan;
        if let Some(pacer) = &mut phase.pacer {
            let clients = &mut self.clients;
            let runnable = &mut self.runnable;
            pacer.advance(now_ns.min(plan.end_ns.saturating_sub(1)), |index| {
                let client = &mut clients[index];
                if let Role::Publisher(publisher) = &mut client.role {
                    publisher.add_due();
                }
                if !mem::replace(&mut client.in_runnable_list, true) {
                    runnable.push(index);
                }
            });
        }
        let is_closing = now_ns >= plan.end_ns && !mem::replace(&mut phase.is_closed, true);
        let is_aborting = now_ns >= plan.deadline_ns && !mem::replace(&mut phase.is_aborted, true);
        if is_closing || is_aborting {
            self.close_phase(is_aborting);
        }
    }

    /// Closes each publisher's schedule, and makes it runnable so that it sends whatever remains.
    fn close_phase(&mut self, is_aborting: bool) {
        for index in 0..self.clients.len() {
            let client = &mut self.clients[index];
            let Role::Publisher(publisher) = &mut client.role else {
                continue;
            };
            if client.sent_final_flush {
                continue;
            }
            let has_rate = self
                .phase
                .as_ref()
                .is_some_and(|phase| phase.pacer.is_some());
            if has_rate && !is_aborting {
                publisher.close_schedule();
            } else {
                publisher.abort_phase(&mut self.counters);
            }
            self.mark_runnable(index);
        }
    }

    fn start_phase(&mut self, plan: PhasePlan) {
        self.phase_start = (plan.start_ns, ThreadTime::now());
        self.utilization = None;
        let publishers = self.context.scenario.publishers;
        let schedule = plan
            .rate_per_s
            .map(|rate| Schedule::new(plan.start_ns, rate, publishers));
        let mut local_publishers = Vec::new();
        let mut pullers = Vec::new();
        for (index, client) in self.clients.iter_mut().enumerate() {
            match &mut client.role {
                Role::Publisher(publisher) => {
                    let quota = quota_share(plan.quota, publisher.id(), publishers);
                    publisher.start_phase(schedule, quota, plan.end_ns);
                    client.sent_final_flush = false;
                    local_publishers.push((u32::from(publisher.id()), index));
                }
                Role::Churn(churn) => churn.start(plan.start_ns),
                Role::Puller(puller) => {
                    puller.start();
                    pullers.push(index);
                }
                _ => {}
            }
        }
        self.pending_flushes = local_publishers.len();
        for (_, index) in &local_publishers {
            self.mark_runnable(*index);
        }
        for index in pullers {
            self.mark_runnable(index);
        }
        self.phase = Some(Phase {
            plan,
            pacer: schedule.map(|schedule| Pacer::new(schedule, local_publishers)),
            is_closed: false,
            is_aborted: false,
            interval: 0,
        });
        if self.pending_flushes == 0 {
            self.report(Report::Done);
        }
    }

    fn flush_receivers(&mut self) -> Result<(), LoadError> {
        self.record_utilization();
        self.pending_flushes = 0;
        for index in 0..self.clients.len() {
            let client = &mut self.clients[index];
            if matches!(client.role, Role::Churn(_) | Role::Idle) || client.is_flushing {
                continue;
            }
            self.pending_flushes += 1;
            if let Err(error) = client.flush() {
                self.disconnect(index, error)?;
            }
        }
        if self.pending_flushes == 0 {
            self.report(Report::Done);
        }
        Ok(())
    }

    fn handle_flush_response(&mut self) {
        self.pending_flushes = self.pending_flushes.saturating_sub(1);
        if self.pending_flushes == 0 {
            self.counters.publish_to(&self.shared_counters);
            self.report(Report::Done);
        }
    }

    /// Records the thread's utilization. From here on the thread only waits, which must not lower
    /// the value.
    fn record_utilization(&mut self) {
        if self.utilization.is_some() {
            return;
        }
        let now_ns = self.context.clock.now_ns();
        let (start_ns, time) = &self.phase_start;
        let cpu_ns = ThreadTime::now().since(time).total_ns();
        let churn_on_time = self.clients.iter().find_map(|client| match &client.role {
            Role::Churn(churn) => {
                let phase = self.phase.as_ref();
                let end_ns = phase.map_or(now_ns, |phase| phase.plan.end_ns);
                Some(churn.on_time_fraction(now_ns.min(end_ns)))
            }
            _ => None,
        });
        #[expect(clippy::cast_precision_loss, reason = "a share")]
        let busy = cpu_ns as f64 / now_ns.saturating_sub(*start_ns).max(1) as f64;
        self.utilization = Some((busy.min(1.0), churn_on_time.unwrap_or(1.0)));
    }

    fn finish(mut self, is_complete: bool) -> ThreadResult {
        self.record_utilization();
        let (busy_fraction, churn_on_time) = self.utilization.unwrap_or((0.0, 1.0));
        let cpu_time = ThreadTime::now().since(&self.phase_start.1);
        let mut publisher_results = Vec::new();
        let mut subscriber_results = Vec::new();
        for client in mem::take(&mut self.clients) {
            match client.role {
                Role::Publisher(publisher) => {
                    publisher_results.push(publisher.finish(is_complete, &mut self.counters));
                }
                Role::Subscriber(subscriber) => subscriber_results.extend(subscriber.finish()),
                Role::Puller(puller) => subscriber_results.extend(puller.finish()),
                Role::Responder | Role::Churn(_) | Role::Idle => {}
            }
        }
        self.counters.publish_to(&self.shared_counters);
        self.end_phase();
        ThreadResult {
            counters: self.counters,
            publishers: publisher_results,
            subscribers: subscriber_results,
            first_disconnect: self.first_disconnect,
            cpu_time,
            busy_fraction,
            churn_on_time,
        }
    }

    fn mark_readable(&mut self, index: usize) {
        if !mem::replace(&mut self.clients[index].in_readable_list, true) {
            self.readable.push(index);
        }
    }

    fn mark_runnable(&mut self, index: usize) {
        if !mem::replace(&mut self.clients[index].in_runnable_list, true) {
            self.runnable.push(index);
        }
    }

    /// Returns the poll timeout, and arms the timer for the next due message.
    fn poll_timeout(&mut self) -> Result<Duration, LoadError> {
        if !self.readable.is_empty() || !self.runnable.is_empty() {
            return Ok(Duration::ZERO);
        }
        let Some(next_ns) = self.next_deadline_ns() else {
            return Ok(TICK);
        };
        let may_spin = self.context.may_spin;
        let remaining_ns = next_ns.saturating_sub(self.context.clock.now_ns());
        if remaining_ns == 0 || (may_spin && remaining_ns < SPIN_NS) {
            return Ok(Duration::ZERO);
        }
        let at_ns = if may_spin { next_ns - SPIN_NS } else { next_ns };
        self.timer
            .wake_at(at_ns, &self.context.clock)
            .map_err(system_error("set a timer"))?;
        Ok(TICK)
    }

    /// Returns the time of the next scheduled work. Also marks the churn client as runnable if it
    /// is due.
    fn next_deadline_ns(&mut self) -> Option<u64> {
        let phase = self.phase.as_ref()?;
        let plan = &phase.plan;
        match (phase.is_closed, phase.is_aborted) {
            (false, _) => {}
            (true, false) => return Some(plan.deadline_ns),
            (true, true) => return None,
        }
        let end_ns = plan.end_ns;
        let due_ns = phase.pacer.as_ref().and_then(Pacer::next_ns);
        let mut next_ns = due_ns.map_or(end_ns, |due_ns| due_ns.min(end_ns));
        if let Some((index, churn_ns)) = self.next_churn_ns() {
            next_ns = next_ns.min(churn_ns);
            if churn_ns <= self.context.clock.now_ns() {
                self.mark_runnable(index);
            }
        }
        Some(next_ns)
    }

    fn next_churn_ns(&self) -> Option<(usize, u64)> {
        let index = self.churn?;
        let client = &self.clients[index];
        match &client.role {
            Role::Churn(churn) if !client.is_blocked => Some((index, churn.next_due_ns())),
            _ => None,
        }
    }

    fn report(&self, report: Report) {
        // Sending fails only if the coordinator has exited, so the report has no reader.
        let _ = self.reports.send(report);
    }
}

/// Returns one publisher's share of the total quota.
fn quota_share(quota: u64, publisher: u16, publishers: u32) -> u64 {
    if quota == u64::MAX {
        return u64::MAX;
    }
    let publishers = u64::from(publishers);
    quota / publishers + u64::from(u64::from(publisher) < quota % publishers)
}

const BUFFER_BYTES: usize = 256 << 10;
/// Resolution of timeouts, and the longest sleep of the loop.
const TICK: Duration = Duration::from_millis(50);
/// A thread with a dedicated core spins for this long before a message is due.
const SPIN_NS: u64 = 60_000;
