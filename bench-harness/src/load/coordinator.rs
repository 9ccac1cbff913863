//! The coordinator runs on the thread that called [`run`]. It starts the load threads, starts and
//! ends the phases (warm-up and measurement), and collects the results.
//!
//! - It generates no load, and sleeps nearly all the time.
//! - A phase is over when all messages are delivered, or when none has arrived for a while.
//! - Once the measurement has started, losing the server ends the run but keeps its record.

use super::command::{Command, PhasePlan, Report, RunContext};
use super::counters::Totals;
use super::jetstream::Streams;
use super::pacing::{Clock, duration_ns, unix_ns};
use super::preflight::{self, raise_file_limit};
use super::recorder::Recorder;
use super::summary::{Summary, seconds};
use super::threads::{LoadThreads, tag, tag_of};
use super::{LoadError, Measurement, Observer, Phase, Progress, Role, Settings, Target};
use super::{cores, plan, propagation, reconnect};
use crate::scenario::subjects::{self, Names};
use crate::scenario::{Exchange, Length, Rate, Scenario};
use crate::timeline::Counts;
use crate::wire::{Protocol, Wire};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, SystemTime};

pub(super) fn run<W: Wire>(
    scenario: &Scenario,
    target: &Target,
    settings: &Settings,
    observer: &mut dyn Observer,
    stop: &AtomicBool,
) -> Result<Measurement, LoadError> {
    preflight::check_protocol::<W>(scenario, target)?;
    preflight::check_role(scenario, settings)?;
    let count = plan::thread_count(scenario, settings)?;
    cores::check(&settings.pin)?;
    raise_file_limit(plan::connections(scenario), 8 * u64::from(count) + 64)?;
    let target = &target.with_inbox_prefix(&scenario.subjects.inbox_prefix);
    let greeting = preflight::greet::<W>(target)?;
    preflight::check_payloads(scenario, target, &greeting)?;
    let names = Names::new(scenario, &tag_for(scenario, settings))
        .with_prefixes(&target.inbox_prefix, &target.api_prefix);
    // A new route receives existing subscriptions in arbitrary order, so wait for the routes first.
    propagation::wait(target, &marker(&names, "routes"), ROUTES_WITHIN, stop)?;
    let streams = match &scenario.jetstream {
        Some(jetstream) => {
            let pool = reconnect::pool(target, &greeting);
            let streams = Streams::new(scenario, jetstream, &names, pool, settings, stop);
            Some(streams.create(target)?)
        }
        None => None,
    };
    let target = match &streams {
        Some(streams) => streams.leader_first(target)?,
        None => target.clone(),
    };
    let context = RunContext {
        scenario: Arc::new(scenario.clone()),
        pool: reconnect::pool(&target, &greeting).into(),
        target,
        // MQTT and Redis clients would have to restore sessions that the generator does not keep.
        reconnect: settings.reconnect.filter(|_| W::PROTOCOL == Protocol::Nats),
        timeout: settings.timeout,
        names,
        clock: Clock::start_at_unix_time(),
        may_spin: settings.pin.len() >= count as usize,
        stop: Arc::default(),
    };
    let plans = plan::threads(scenario, &context.target, &context.names, settings, count);
    let threads = LoadThreads::start::<W>(&context, settings, plans)?;
    let coordinator = Coordinator {
        scenario,
        settings,
        context: &context,
        recorder: Recorder::new(threads.count()),
        streams,
        threads,
        observer,
        stop,
        phase: Phase::Connecting,
        plan: None,
        stalled_ns: None,
    };
    let measurement = coordinator.measure()?;
    Ok(Measurement {
        server_version: greeting.version,
        cluster_size: greeting.connect_urls.len().max(1),
        ..measurement
    })
}

/// Returns the run's subject tag. If publishers and subscribers run in separate processes
/// (`--role`), both need the same subjects, so their tag is derived from their shared settings. Any
/// other run gets a random tag.
fn tag_for(scenario: &Scenario, settings: &Settings) -> String {
    match (settings.role, settings.start_at) {
        (Some(_), Some(start)) => {
            let mix = |seed: u64, byte: u8| seed.rotate_left(7) ^ u64::from(byte);
            tag_of(scenario.subjects.prefix.bytes().fold(unix_ns(start), mix))
        }
        _ => tag(),
    }
}

/// Returns a subject for probe messages, which test that subscriptions have propagated through a
/// cluster. It is unique even if another process has the same names.
fn marker(names: &Names, purpose: &str) -> String {
    names.silent(&format!("{purpose}-{}", tag()), 0)
}

struct Coordinator<'a> {
    scenario: &'a Scenario,
    settings: &'a Settings,
    context: &'a RunContext,
    threads: LoadThreads,
    /// Declared after `threads`, so that the threads end before the streams are deleted.
    streams: Option<Streams<'a>>,
    observer: &'a mut dyn Observer,
    stop: &'a AtomicBool,
    phase: Phase,
    /// The plan and the timeline of the current phase.
    plan: Option<PhasePlan>,
    recorder: Recorder,
    /// The timeout that expired, if a phase ended because the server made no progress.
    stalled_ns: Option<u64>,
}

/// How a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waited {
    Reached,
    Stopped,
    /// The run made no progress for the whole timeout.
    Stalled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Until {
    /// Each thread has reported that it is connected, or that its command is done.
    Reported,
    Delivered,
    /// The clock reaches this time.
    Time(u64),
    /// No condition: only the timeout ends the wait.
    Quiet,
}

impl Coordinator<'_> {
    fn measure(mut self) -> Result<Measurement, LoadError> {
        self.show_progress();
        let mut waited = self.prepare()?;
        let warm_up = self.recorder.counts();
        self.recorder = Recorder::new(self.threads.count());
        self.plan = None;
        let mut failure = None;
        if waited != Waited::Stopped {
            self.observer.on_measurement_start();
            let begin_ns = self.scheduled_ns(self.measurement_offset_ns());
            match self.run_phase(Phase::Measuring, self.scenario.length, begin_ns) {
                Ok(ended) => waited = ended,
                Err(error) => failure = Some(error),
            }
            self.observer.on_measurement_end();
        }
        let interrupted = waited == Waited::Stopped;
        let end_ns = self.end_ns(warm_up, !interrupted && failure.is_none());
        let results = self.threads.results(!interrupted && failure.is_none());
        // A thread may also have failed just before its end.
        while let Ok(report) = self.threads.reports.try_recv() {
            if let Err(error) = self.handle_report(report) {
                failure.get_or_insert(error);
            }
        }
        self.recorder.finish();
        // With reconnection enabled, losing the server only aborts the run, and its record is kept.
        // Any other failure is an error.
        let aborted = match failure {
            Some(error) if !error.is_disconnect() || self.settings.reconnect.is_none() => {
                return Err(error);
            }
            failure => failure.map(|error| error.to_string()),
        };
        let begin_ns = self.plan.map_or(end_ns, |plan| plan.begin_ns);
        let summary = Summary {
            scenario: self.scenario,
            role: self.settings.role,
            began: SystemTime::UNIX_EPOCH + Duration::from_nanos(begin_ns),
            measured_s: seconds(end_ns.saturating_sub(begin_ns)),
            interrupted,
            aborted,
            stalled_ns: self.stalled_ns,
            warm_up,
            recorder: self.recorder,
        };
        Ok(summary.measurement(results, self.streams))
    }

    /// Waits for the connections and for the start time, and runs the warm-up.
    fn prepare(&mut self) -> Result<Waited, LoadError> {
        if self.wait(Until::Reported, FOREVER)? == Waited::Stopped {
            return Ok(Waited::Stopped);
        }
        let RunContext { target, names, .. } = self.context;
        let marker = marker(names, "interest");
        propagation::wait(target, &marker, propagation::WITHIN, self.stop)?;
        if let Some(start_ns) = self.scheduled_ns(0) {
            let late_ns = self.threads.clock.now_ns().saturating_sub(start_ns);
            if late_ns > 0 {
                return Err(LoadError::Settings(format!(
                    "the clients were ready {:.1} s after --start-at. Choose a later time",
                    seconds(late_ns)
                )));
            }
            if self.wait(Until::Time(start_ns), FOREVER)? == Waited::Stopped {
                return Ok(Waited::Stopped);
            }
        }
        if !self.has_warm_up() {
            return Ok(Waited::Reached);
        }
        let length = Length::Seconds(self.scenario.warm_up_s);
        let mut waited = self.run_phase(Phase::WarmUp, length, self.scheduled_ns(0))?;
        // All threads must end the warm-up before any publishes again. Otherwise a late thread
        // would attribute measured deliveries to the warm-up.
        self.threads.send(Command::EndWarmUp);
        if waited != Waited::Stopped {
            waited = self.wait(Until::Reported, FOREVER)?;
        }
        self.recorder.finish();
        match self.scheduled_ns(self.measurement_offset_ns()) {
            Some(begin_ns) if waited != Waited::Stopped => {
                self.wait(Until::Time(begin_ns), FOREVER)
            }
            _ => Ok(waited),
        }
    }

    /// Whether the run has a warm-up. Pre-stored messages can be read only once, so a run that
    /// reads them has none.
    fn has_warm_up(&self) -> bool {
        self.scenario.warm_up_s > 0.0 && self.stored() == 0
    }

    /// The time from `--start-at` to the measurement.
    fn measurement_offset_ns(&self) -> u64 {
        u64::from(self.has_warm_up()) * (nanoseconds(self.scenario.warm_up_s) + WARM_UP_PAUSE_NS)
    }

    /// The clock's value at this offset from `--start-at`, if that is set.
    fn scheduled_ns(&self, offset_ns: u64) -> Option<u64> {
        Some(unix_ns(self.settings.start_at?) + offset_ns)
    }

    /// Runs one phase, from its first publish to its last delivery.
    fn run_phase(
        &mut self,
        phase: Phase,
        length: Length,
        begin_ns: Option<u64>,
    ) -> Result<Waited, LoadError> {
        let begin_ns = begin_ns.unwrap_or_else(|| self.threads.clock.now_ns() + LEAD_NS);
        let plan = phase_plan(self.scenario.rate, length, begin_ns);
        self.phase = phase;
        self.plan = Some(plan);
        self.threads.send(Command::Begin(plan));
        self.show_progress();
        let reconnect_ns = self.settings.reconnect.map_or(0, duration_ns);
        let stall_ns = STALL_NS.max(reconnect_ns);
        let timeout_ns = match plan.rate_per_s {
            // At a low rate there may be seconds between two messages.
            Some(_) => (plan.give_up_ns - plan.begin_ns).saturating_add(stall_ns),
            None => stall_ns,
        };
        match self.wait(Until::Reported, timeout_ns)? {
            Waited::Stopped => return Ok(Waited::Stopped),
            Waited::Stalled => self.stalled_ns = Some(stall_ns),
            Waited::Reached => {}
        }
        if self.drain(plan)? == Waited::Stopped {
            return Ok(Waited::Stopped);
        }
        if self.stalled_ns.is_some() {
            return Ok(Waited::Stalled);
        }
        // Any duplicate would arrive before the response to a flush.
        self.threads.send(Command::Flush);
        self.wait(Until::Reported, DRAIN_NS)
    }

    /// Waits for the outstanding deliveries and replies of a phase.
    fn drain(&mut self, plan: PhasePlan) -> Result<Waited, LoadError> {
        let is_warm_up = self.phase == Phase::WarmUp;
        // With `--role`, the publishers run in another process, so the subscribers cannot know how
        // many messages to expect.
        let is_remote = self.settings.role == Some(Role::Subscribers);
        if is_remote {
            let end_ns = plan.end_ns + WARM_UP_PAUSE_NS / 2;
            let waited = self.wait(Until::Time(end_ns), FOREVER)?;
            if is_warm_up || waited == Waited::Stopped {
                return Ok(waited);
            }
        }
        if !is_warm_up && self.stored() == 0 {
            self.phase = Phase::Draining;
        }
        let waited = if is_remote {
            self.wait(Until::Quiet, duration_ns(self.settings.timeout))?
        } else {
            self.wait(Until::Delivered, DRAIN_NS)?
        };
        // A failover pauses a consumer, and redeliveries inflate the count. In that case only the
        // server knows whether more messages will come.
        let is_in_doubt = waited == Waited::Stalled || self.threads.totals().failovers > 0;
        if is_warm_up || waited == Waited::Stopped || !is_in_doubt {
            return Ok(waited);
        }
        let mut backlog = self.streams.as_ref().and_then(Streams::backlog);
        while let Some(backlog) = &mut backlog
            && backlog.is_draining()
        {
            let until = Until::Time(self.threads.clock.now_ns() + BACKLOG_POLL_NS);
            if self.wait(until, FOREVER)? == Waited::Stopped {
                return Ok(Waited::Stopped);
            }
        }
        Ok(waited)
    }

    /// Returns the end of the measured time. This is normally the last delivery, but an outage or a
    /// series of rejections at the end must not shorten the time used to compute rates.
    fn end_ns(&self, warm_up: Counts, is_complete: bool) -> u64 {
        let now_ns = self.threads.clock.now_ns();
        let totals = self.threads.totals();
        let is_responder = self.settings.role == Some(Role::Subscribers)
            && self.scenario.exchange != Exchange::Publish;
        if totals.delivered == warm_up.delivered && !is_responder {
            return now_ns;
        }
        let last_ns = totals.last_delivery_ns.max(totals.last_activity_ns);
        let is_troubled = totals.timed_out + totals.failovers > 0 || self.stalled_ns.is_some();
        match self.plan {
            // The schedule ends one interval after its last message.
            Some(plan) if is_complete && plan.rate_per_s.is_some() => last_ns.max(plan.end_ns),
            Some(plan) if is_troubled && plan.end_ns != u64::MAX => {
                last_ns.max(plan.end_ns.min(now_ns))
            }
            _ => last_ns,
        }
    }

    /// Handles the threads' reports until `until` is met, the user stops the run, or the run makes
    /// no progress for `timeout_ns`.
    fn wait(&mut self, until: Until, timeout_ns: u64) -> Result<Waited, LoadError> {
        let mut reports = 0;
        let mut advanced_ns = self.threads.clock.now_ns();
        let mut earlier = self.threads.totals();
        loop {
            let totals = self.threads.totals();
            let now_ns = self.threads.clock.now_ns();
            let (is_reached, tick) = match until {
                Until::Reported => (reports == self.threads.count(), TICK),
                Until::Delivered => (self.is_delivered(&totals), SHORT_TICK),
                Until::Time(time_ns) => {
                    let left = Duration::from_nanos(time_ns.saturating_sub(now_ns));
                    (left.is_zero(), left.min(TICK))
                }
                Until::Quiet => (false, TICK),
            };
            if is_reached {
                return Ok(Waited::Reached);
            }
            if self.stop.load(Relaxed) {
                return Ok(Waited::Stopped);
            }
            if totals.has_advanced(&earlier) {
                advanced_ns = now_ns;
                earlier = totals;
            }
            if now_ns.saturating_sub(advanced_ns) > timeout_ns {
                return Ok(Waited::Stalled);
            }
            match self.threads.reports.recv_timeout(tick) {
                Ok(report) => reports += usize::from(self.handle_report(report)?),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(Waited::Stopped),
            }
        }
    }

    /// Handles a thread's report. Returns `true` for `Connected` and `Done`.
    fn handle_report(&mut self, report: Report) -> Result<bool, LoadError> {
        match report {
            Report::Connected | Report::Done => Ok(true),
            Report::Slice {
                phase_begin_ns,
                index,
                slice,
            } => {
                // A warm-up that was interrupted or has stalled may report after its end.
                let is_current = self.plan.is_some_and(|it| it.begin_ns == phase_begin_ns);
                if is_current && self.recorder.add(index, *slice) {
                    self.show_progress();
                }
                Ok(false)
            }
            Report::Failed(error) => Err(error),
        }
    }

    /// Whether all expected deliveries and replies have arrived.
    fn is_delivered(&self, totals: &Totals) -> bool {
        let scenario = self.scenario;
        let is_answered = totals.acknowledged + totals.rejected >= totals.sent;
        let copies = match self.settings.role {
            Some(Role::Publishers) => 0,
            _ => subjects::deliveries(scenario),
        };
        match (scenario.exchange, &scenario.jetstream) {
            (Exchange::Request { .. }, _) => is_answered,
            (Exchange::Publish, None) => totals.delivered >= totals.sent * copies,
            (Exchange::Publish, Some(_)) => {
                is_answered && totals.delivered >= (totals.acknowledged + self.stored()) * copies
            }
        }
    }

    /// The number of messages that were stored in advance, for the run to read.
    fn stored(&self) -> u64 {
        let jetstream = self.scenario.jetstream.as_ref();
        let reading = jetstream.filter(|jetstream| jetstream.work.is_reading());
        reading.map_or(0, |jetstream| u64::from(jetstream.stored))
    }

    fn show_progress(&mut self) {
        self.observer.progress(Progress {
            phase: self.phase,
            totals: self.recorder.counts(),
            interval: self.recorder.timeline.last(),
        });
    }
}

fn phase_plan(rate: Rate, length: Length, begin_ns: u64) -> PhasePlan {
    let rate_per_s = match rate {
        Rate::Saturate => None,
        Rate::PerSecond(rate) => Some(rate),
    };
    let length_ns = match (length, rate_per_s) {
        (Length::Seconds(seconds), _) => nanoseconds(seconds),
        #[expect(clippy::cast_precision_loss, reason = "up to 10^12")]
        (Length::Messages(messages), Some(rate)) => nanoseconds(messages as f64 / rate),
        (Length::Messages(_), None) => u64::MAX,
    };
    let end_ns = begin_ns.saturating_add(length_ns);
    let grace_ns = match rate_per_s {
        Some(_) => (length_ns / 2).max(GRACE_NS),
        None => 0,
    };
    PhasePlan {
        begin_ns,
        end_ns,
        give_up_ns: end_ns.saturating_add(grace_ns),
        quota: match length {
            Length::Seconds(_) => u64::MAX,
            Length::Messages(messages) => messages,
        },
        rate_per_s,
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a length of at most some days; more is cut off"
)]
fn nanoseconds(seconds: f64) -> u64 {
    (seconds * 1e9) as u64
}

const FOREVER: u64 = u64::MAX;
/// Time for the threads to wake up before the first message is due.
const LEAD_NS: u64 = 1_000_000;
/// If no message is sent or delivered for this long, the server is considered hung.
const STALL_NS: u64 = 10_000_000_000;
/// After the last publish, outstanding messages count as lost if nothing arrives for this long.
const DRAIN_NS: u64 = 2_000_000_000;
/// Minimum time allowed for sending overdue messages after the end of a phase.
const GRACE_NS: u64 = 1_000_000_000;
/// With `--start-at`, the pause between warm-up and measurement. Subscribers in another process
/// switch phases halfway through it.
const WARM_UP_PAUSE_NS: u64 = 1_000_000_000;
const BACKLOG_POLL_NS: u64 = 100_000_000;
/// Timeout for the routes to come up. It is short, because a running cluster already has them.
const ROUTES_WITHIN: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(20);
const SHORT_TICK: Duration = Duration::from_millis(1);
