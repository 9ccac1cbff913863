//! A load thread: an epoll loop over its connections. *Hot path.*
//!
//! - Each turn reads once from every connection with data, and writes one batch for every publisher
//!   with messages to send. So a connection waits for at most one read or batch of each other one.
//! - A publisher with a full socket waits for the socket; the others go on.
//! - The thread knows nothing of the other threads. The coordinator begins and ends the phases.

use super::LoadError;
use super::client::{Client, PhaseState, Role, roles};
use super::command::{Command, PhasePlan, Report, RunContext, ThreadResult};
use super::connect::{self, machine};
use super::cost::ThreadTime;
use super::counters::{Counters, SharedCounters};
use super::pacing::{Pacer, Schedule, Timer};
use super::plan::ThreadPlan;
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
    counters: Counters,
    shared_counters: Arc<SharedCounters>,
    buffer: Vec<u8>,
    /// Clients whose sockets have something to read.
    readable: Vec<usize>,
    /// Clients that may have something to send.
    runnable: Vec<usize>,
    /// The client whose subscriptions come and go.
    churn: Option<usize>,
    phase: Option<Phase>,
    /// Flushes that have not been answered yet.
    pending_flushes: usize,
    reports: Sender<Report>,
    began: (u64, ThreadTime),
    /// [`ThreadResult::busy`] and [`ThreadResult::churn_kept_up`] of the phase, once it is over.
    ended: Option<(f64, f64)>,
}

/// The phase, as this thread sees it.
struct Phase {
    plan: PhasePlan,
    pacer: Option<Pacer>,
    is_closed: bool,
    is_given_up: bool,
    unsent: u64,
}

impl<W: Wire> Worker<W> {
    /// Opens this thread's connections. `None` if the run was stopped meanwhile.
    pub(super) fn open(
        context: RunContext,
        plan: &ThreadPlan,
        mut poll: Poll,
        shared_counters: Arc<SharedCounters>,
        reports: Sender<Report>,
    ) -> Result<Option<Worker<W>>, LoadError> {
        let timer_token = Token(plan.specs.len() + 1);
        let timer = Timer::new(poll.registry(), timer_token).map_err(machine("make a timer"))?;
        let (target, stop) = (&context.target, &context.stop);
        let opened = connect::open_all::<W>(&mut poll, target, &plan.specs, stop)?;
        let Some(opened) = opened else {
            return Ok(None);
        };
        let of_publishers = target.server(target.pair(0).map_or(0, |pair| pair.from));
        let mut wire = W::new(&of_publishers.credentials, "");
        if let Some(mqtt) = context.scenario.mqtt {
            wire.configure(&mqtt.options(String::new()));
        }
        let roles = roles(&context, plan, &wire);
        let clients = opened.connections.into_iter().zip(roles);
        let clients: Vec<_> = clients
            .map(|(connection, role)| Client::new(connection, role))
            .collect();
        let churn = clients
            .iter()
            .position(|client| matches!(client.role, Role::Churn(_)));
        let mut worker = Worker {
            churn,
            counters: Counters::new(context.scenario.latency),
            began: (context.clock.now_ns(), ThreadTime::now()),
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
            ended: None,
        };
        for index in 0..worker.clients.len() {
            if worker.clients[index].connection.is_readable {
                worker.list_readable(index);
            }
        }
        worker.report(Report::Connected);
        Ok(Some(worker))
    }

    /// Works until [`Command::End`]. `is_complete` is read then: all deliveries had the time to
    /// arrive.
    pub(super) fn run(
        mut self,
        commands: &Receiver<Command>,
        is_complete: &AtomicBool,
    ) -> Result<ThreadResult, LoadError> {
        let mut events = Events::with_capacity(1024);
        loop {
            while let Ok(command) = commands.try_recv() {
                match command {
                    Command::Begin(plan) => self.begin(plan),
                    Command::Flush => self.flush_receivers()?,
                    Command::ResetLatency => {
                        self.counters.reset_latency();
                        self.report(Report::Done);
                    }
                    Command::End => return Ok(self.result(is_complete.load(Relaxed))),
                }
            }
            self.turn(&mut events)?;
        }
    }

    fn turn(&mut self, events: &mut Events) -> Result<(), LoadError> {
        let wait = self.wait()?;
        match self.poll.poll(events, Some(wait)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            other => other.map_err(machine("wait for events"))?,
        }
        for event in events.iter() {
            let index = event.token().0;
            if event.token() == self.timer_token {
                self.timer.expired();
            } else if index < self.clients.len() {
                self.note(
                    index,
                    event.is_readable() || event.is_read_closed() || event.is_error(),
                    event.is_writable(),
                    event.is_read_closed(),
                );
            }
        }
        self.receive()?;
        self.send()?;
        let now_ns = self.context.clock.now_ns();
        self.counters.share(&self.shared_counters, now_ns);
        Ok(())
    }

    fn note(&mut self, index: usize, is_readable: bool, is_writable: bool, is_ending: bool) {
        let client = &mut self.clients[index];
        if is_readable {
            client.connection.is_readable = true;
            client.connection.is_ending |= is_ending;
        }
        if is_writable && mem::take(&mut client.is_blocked) {
            self.list_runnable(index);
        }
        if self.clients[index].connection.is_readable {
            self.list_readable(index);
        }
    }

    fn receive(&mut self) -> Result<(), LoadError> {
        let mut kept = 0;
        for position in 0..self.readable.len() {
            let index = self.readable[position];
            if self.receive_from(index)? {
                self.readable[kept] = index;
                kept += 1;
            } else {
                self.clients[index].is_readable_listed = false;
            }
        }
        self.readable.truncate(kept);
        Ok(())
    }

    /// Reads once. Returns whether there is more to read.
    fn receive_from(&mut self, index: usize) -> Result<bool, LoadError> {
        let client = &mut self.clients[index];
        if client.has_full_outbox() {
            return Ok(false);
        }
        let clock = &self.context.clock;
        let flushed = client.receive(&mut self.buffer, clock, &mut self.counters)?;
        let is_readable = client.connection.is_readable;
        let may_publish = client.may_publish();
        if flushed > 0 && mem::take(&mut client.is_flushing) {
            self.flush_answered();
        }
        if may_publish {
            self.list_runnable(index);
        }
        Ok(is_readable)
    }

    fn send(&mut self) -> Result<(), LoadError> {
        self.advance_phase();
        let runnable = mem::take(&mut self.runnable);
        for &index in &runnable {
            self.clients[index].is_runnable_listed = false;
        }
        for index in runnable {
            if self.send_from(index)? {
                self.list_runnable(index);
            }
        }
        Ok(())
    }

    /// Sends one batch. Returns whether there may be more to send at once.
    fn send_from(&mut self, index: usize) -> Result<bool, LoadError> {
        let now_ns = self.context.clock.now_ns();
        let phase = match &self.phase {
            None => PhaseState::None,
            Some(phase) if phase.is_closed => PhaseState::Closed,
            Some(_) => PhaseState::Open,
        };
        let client = &mut self.clients[index];
        if client.is_blocked {
            if let Role::Publisher(publisher) = &mut client.role {
                publisher.was_blocked = true;
            }
            return Ok(false);
        }
        let has_more = client.send(now_ns, phase, &mut self.counters)?;
        // With a full outbox, the client did not read. Now it may.
        if client.connection.is_readable {
            self.list_readable(index);
        }
        Ok(has_more)
    }

    /// Tells publishers which messages are due, and when the phase is over.
    fn advance_phase(&mut self) {
        let now_ns = self.context.clock.now_ns();
        let Some(phase) = &mut self.phase else {
            return;
        };
        let plan = phase.plan;
        if let Some(pacer) = &mut phase.pacer {
            let (clients, runnable) = (&mut self.clients, &mut self.runnable);
            pacer.advance(now_ns.min(plan.end_ns.saturating_sub(1)), |index| {
                let client = &mut clients[index];
                if let Role::Publisher(publisher) = &mut client.role {
                    publisher.add_due();
                }
                if !mem::replace(&mut client.is_runnable_listed, true) {
                    runnable.push(index);
                }
            });
        }
        let is_closing = now_ns >= plan.end_ns && !mem::replace(&mut phase.is_closed, true);
        let is_giving_up = now_ns >= plan.give_up_ns && !mem::replace(&mut phase.is_given_up, true);
        if is_closing || is_giving_up {
            self.close_phase(is_giving_up);
        }
    }

    /// Lets every publisher check whether it has anything left to send.
    fn close_phase(&mut self, is_giving_up: bool) {
        let mut unsent = 0;
        for index in 0..self.clients.len() {
            let client = &mut self.clients[index];
            let Role::Publisher(publisher) = &mut client.role else {
                continue;
            };
            if client.is_done {
                continue;
            }
            let has_rate = self
                .phase
                .as_ref()
                .is_some_and(|phase| phase.pacer.is_some());
            match has_rate && !is_giving_up {
                true => publisher.close_schedule(),
                false => unsent += publisher.give_up(),
            }
            self.list_runnable(index);
        }
        if let Some(phase) = &mut self.phase {
            phase.unsent += unsent;
        }
    }

    fn begin(&mut self, plan: PhasePlan) {
        self.began = (plan.begin_ns, ThreadTime::now());
        self.ended = None;
        let publishers = self.context.scenario.publishers;
        let schedule = plan
            .rate_per_s
            .map(|rate| Schedule::new(plan.begin_ns, rate, publishers));
        let (mut own, mut pullers) = (Vec::new(), Vec::new());
        for (index, client) in self.clients.iter_mut().enumerate() {
            match &mut client.role {
                Role::Publisher(publisher) => {
                    let quota = part(plan.quota, publisher.id(), publishers);
                    publisher.begin(schedule, quota);
                    client.is_done = false;
                    own.push((u32::from(publisher.id()), index));
                }
                Role::Churn(churn) => churn.begin(plan.begin_ns),
                Role::Puller(puller) => {
                    puller.begin();
                    pullers.push(index);
                }
                _ => {}
            }
        }
        self.pending_flushes = own.len();
        for (_, index) in &own {
            self.list_runnable(*index);
        }
        for index in pullers {
            self.list_runnable(index);
        }
        self.phase = Some(Phase {
            plan,
            pacer: schedule.map(|schedule| Pacer::new(schedule, own)),
            is_closed: false,
            is_given_up: false,
            unsent: 0,
        });
        if self.pending_flushes == 0 {
            self.report(Report::Done);
        }
    }

    fn flush_receivers(&mut self) -> Result<(), LoadError> {
        self.note_end();
        self.pending_flushes = 0;
        for client in &mut self.clients {
            if matches!(client.role, Role::Churn(_) | Role::Idle) || client.is_flushing {
                continue;
            }
            self.pending_flushes += 1;
            client.flush()?;
        }
        if self.pending_flushes == 0 {
            self.report(Report::Done);
        }
        Ok(())
    }

    fn flush_answered(&mut self) {
        self.pending_flushes = self.pending_flushes.saturating_sub(1);
        if self.pending_flushes == 0 {
            let now_ns = self.context.clock.now_ns();
            self.counters.share(&self.shared_counters, now_ns);
            self.report(Report::Done);
        }
    }

    /// Notes how busy the thread was. From now on it only waits, and this must not change the
    /// figure.
    fn note_end(&mut self) {
        if self.ended.is_some() {
            return;
        }
        let now_ns = self.context.clock.now_ns();
        let (began_ns, time) = &self.began;
        let spent_ns = ThreadTime::now().since(time).sum_ns();
        let kept_up = self.clients.iter().find_map(|client| match &client.role {
            Role::Churn(churn) => {
                let phase = self.phase.as_ref();
                let end_ns = phase.map_or(now_ns, |phase| phase.plan.end_ns);
                Some(churn.kept_up(now_ns.min(end_ns)))
            }
            _ => None,
        });
        #[expect(clippy::cast_precision_loss, reason = "a share")]
        let busy = spent_ns as f64 / now_ns.saturating_sub(*began_ns).max(1) as f64;
        self.ended = Some((busy.min(1.0), kept_up.unwrap_or(1.0)));
    }

    fn result(mut self, is_complete: bool) -> ThreadResult {
        self.note_end();
        let (busy, churn_kept_up) = self.ended.unwrap_or((0.0, 1.0));
        let spent = ThreadTime::now().since(&self.began.1);
        let (mut sent, mut findings) = (Vec::new(), Vec::new());
        for client in self.clients {
            match client.role {
                Role::Publisher(publisher) => sent.push(publisher.result(is_complete)),
                Role::Subscriber(subscriber) => findings.extend(subscriber.result()),
                Role::Puller(puller) => findings.extend(puller.result()),
                Role::Responder | Role::Churn(_) | Role::Idle => {}
            }
        }
        let now_ns = self.context.clock.now_ns();
        self.counters.share(&self.shared_counters, now_ns);
        ThreadResult {
            counters: self.counters,
            sent,
            findings,
            unsent: self.phase.map_or(0, |phase| phase.unsent),
            spent,
            busy,
            churn_kept_up,
        }
    }

    fn list_readable(&mut self, index: usize) {
        if !mem::replace(&mut self.clients[index].is_readable_listed, true) {
            self.readable.push(index);
        }
    }

    fn list_runnable(&mut self, index: usize) {
        if !mem::replace(&mut self.clients[index].is_runnable_listed, true) {
            self.runnable.push(index);
        }
    }

    /// How long the loop may sleep without an event. The timer wakes it for the next message.
    fn wait(&mut self) -> Result<Duration, LoadError> {
        if !self.readable.is_empty() || !self.runnable.is_empty() {
            return Ok(Duration::ZERO);
        }
        let Some(next_ns) = self.next_ns() else {
            return Ok(IDLE_WAIT);
        };
        let may_spin = self.context.may_spin;
        let left_ns = next_ns.saturating_sub(self.context.clock.now_ns());
        if left_ns == 0 || (may_spin && left_ns < SPIN_NS) {
            return Ok(Duration::ZERO);
        }
        let at_ns = if may_spin { next_ns - SPIN_NS } else { next_ns };
        self.timer
            .wake_at(at_ns, &self.context.clock)
            .map_err(machine("set a timer"))?;
        Ok(IDLE_WAIT)
    }

    /// The time of the next work that needs no event.
    fn next_ns(&mut self) -> Option<u64> {
        let phase = self.phase.as_ref()?;
        let plan = &phase.plan;
        match (phase.is_closed, phase.is_given_up) {
            (false, _) => {}
            (true, false) => return Some(plan.give_up_ns),
            (true, true) => return None,
        }
        let end_ns = plan.end_ns;
        let due_ns = phase.pacer.as_ref().and_then(Pacer::next_ns);
        let mut next_ns = due_ns.map_or(end_ns, |due_ns| due_ns.min(end_ns));
        if let Some((index, churn_ns)) = self.next_churn_ns() {
            next_ns = next_ns.min(churn_ns);
            if churn_ns <= self.context.clock.now_ns() {
                self.list_runnable(index);
            }
        }
        Some(next_ns)
    }

    fn next_churn_ns(&self) -> Option<(usize, u64)> {
        let index = self.churn?;
        let client = &self.clients[index];
        match &client.role {
            Role::Churn(churn) if !client.is_blocked => Some((index, churn.next_ns())),
            _ => None,
        }
    }

    fn report(&self, report: Report) {
        // Fails if the coordinator has ended. Then there is nothing to tell.
        let _ = self.reports.send(report);
    }
}

/// A publisher's part of the quota of all.
fn part(quota: u64, publisher: u16, publishers: u32) -> u64 {
    if quota == u64::MAX {
        return u64::MAX;
    }
    let publishers = u64::from(publishers);
    quota / publishers + u64::from(u64::from(publisher) < quota % publishers)
}

const BUFFER_BYTES: usize = 256 << 10;
/// Limits the delay if an event were missed.
const IDLE_WAIT: Duration = Duration::from_millis(100);
/// With a core of its own, a thread spins for this time before a message is due.
const SPIN_NS: u64 = 60_000;
