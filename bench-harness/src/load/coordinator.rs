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
use super::slow::SlowSubscribers;
use super::summary::{Summary, seconds};
use super::threads::{LoadThreads, random_tag, tag_from_seed};
use super::{LoadError, Measurement, Observer, Phase, Progress, Role, Settings, Target};
use super::{cores, plan, propagation, reconnect};
use crate::scenario::subjects::{self, SubjectNames};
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
    let thread_count = plan::thread_count(scenario, settings)?;
    cores::check(&settings.pin)?;
    raise_file_limit(plan::connections(scenario), plan::other_files(thread_count))?;
    let target = &target.with_inbox_prefix(&scenario.subjects.inbox_prefix);
    let greeting = preflight::fetch_greeting::<W>(target)?;
    preflight::check_payloads(scenario, target, &greeting)?;
    let names = SubjectNames::new(scenario, &run_tag(scenario, settings))
        .with_prefixes(&target.inbox_prefix, &target.api_prefix);
    let overlap_warning = preflight::check_existing_streams(scenario, target, &names, settings)?;
    // A new route receives existing subscriptions in arbitrary order, so wait for the routes first.
    propagation::wait(
        target,
        &probe_subject(&names, "routes"),
        ROUTES_TIMEOUT,
        stop,
    )?;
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
        reconnect_timeout: settings
            .reconnect_timeout
            .filter(|_| W::PROTOCOL == Protocol::Nats),
        timeout: settings.timeout,
        names,
        clock: Clock::start_at_unix_time(),
        may_spin: settings.pin.len() >= (thread_count + settings.other_threads) as usize,
        stop: Arc::default(),
    };
    let plans = plan::threads(
        scenario,
        &context.target,
        &context.names,
        settings,
        thread_count,
    );
    let threads = LoadThreads::start::<W>(&context, settings, plans)?;
    let slow_subscribers = match scenario.slow {
        Some(slow) => Some(SlowSubscribers::start::<W>(&context, slow)?),
        None => None,
    };
    let coordinator = Coordinator {
        scenario,
        settings,
        context: &context,
        recorder: Recorder::new(threads.count()),
        streams,
        threads,
        slow_subscribers,
        observer,
        stop,
        phase: Phase::Connecting,
        plan: None,
        expired_timeout_ns: None,
    };
    let mut measurement = coordinator.measure()?;
    measurement.warnings.extend(overlap_warning);
    Ok(Measurement {
        server_version: greeting.version,
        cluster_size: greeting.connect_urls.len().max(1),
        ..measurement
    })
}

/// Returns the run's subject tag. If publishers and subscribers run in separate processes
/// (`--role`), both need the same subjects, so their tag is derived from their shared settings. Any
/// other run gets a random tag.
fn run_tag(scenario: &Scenario, settings: &Settings) -> String {
    match (settings.role, settings.start_at) {
        (Some(_), Some(start)) => {
            let mix = |seed: u64, byte: u8| seed.rotate_left(7) ^ u64::from(byte);
            tag_from_seed(scenario.subjects.prefix.bytes().fold(unix_ns(start), mix))
        }
        _ => random_tag(),
    }
}

/// Returns a subject for probe messages, which test that subscriptions have propagated through a
/// cluster. It is unique even if another process has the same names.
fn probe_subject(names: &SubjectNames, purpose: &str) -> String {
    names.unused_subject(&format!("{purpose}-{}", random_tag()), 0)
}

struct Coordinator<'a> {
    scenario: &'a Scenario,
    settings: &'a Settings,
    context: &'a RunContext,
    threads: LoadThreads,
    slow_subscribers: Option<SlowSubscribers>,
    /// Declared after `threads`, so that the threads end before the streams are deleted.
    streams: Option<Streams<'a>>,
    observer: &'a mut dyn Observer,
    stop: &'a AtomicBool,
    phase: Phase,
    /// The plan and the timeline of the current phase.
    plan: Option<PhasePlan>,
    recorder: Recorder,
    /// The timeout that expired, if a phase ended because the server made no progress.
    expired_timeout_ns: Option<u64>,
}

/// How a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitResult {
    Reached,
    Stopped,
    /// The run made no progress for the whole timeout.
    Stalled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitCondition {
    /// Each thread has reported that it is connected, or that its command is done.
    Reported,
    Delivered,
    /// The clock reaches this time.
    Time(u64),
    /// No condition: only the timeout ends the wait.
    Timeout,
}

impl Coordinator<'_> {
    fn measure(mut self) -> Result<Measurement, LoadError> {
        self.show_progress();
        let mut result = self.prepare()?;
        let warm_up_counts = self.recorder.counts();
        self.recorder = Recorder::new(self.threads.count());
        self.plan = None;

        let mut failure = None;
        let is_measured = result != WaitResult::Stopped;
        if is_measured {
            self.observer.on_measurement_start();
            if let Some(slow_subscribers) = &self.slow_subscribers {
                slow_subscribers.slow_down();
            }
            let phase_start_ns = self.scheduled_ns(self.measurement_offset_ns());
            match self.run_phase(Phase::Measuring, self.scenario.length, phase_start_ns) {
                Ok(phase_result) => result = phase_result,
                Err(error) if self.is_fatal(&error) => return Err(error),
                Err(error) => failure = Some(error),
            }
        }

        // The observer may wait for other loads, which must not count as measured time.
        let interrupted = result == WaitResult::Stopped;
        let end_ns = self.end_ns(warm_up_counts, !interrupted && failure.is_none());
        if is_measured {
            self.observer.on_measurement_end();
        }

        let results = self
            .threads
            .stop_and_collect(!interrupted && failure.is_none());
        // A thread may also have failed just before its end.
        while let Ok(report) = self.threads.reports.try_recv() {
            if let Err(error) = self.handle_report(report) {
                failure.get_or_insert(error);
            }
        }
        self.recorder.finish();
        let aborted = match failure {
            Some(error) if self.is_fatal(&error) => return Err(error),
            failure => failure.map(|error| error.to_string()),
        };

        let sent = warm_up_counts.sent + self.recorder.counts().sent;
        let slow_subscribers = self.slow_subscribers.map(|slow| slow.finish(sent));

        let phase_start_ns = self.plan.map_or(end_ns, |plan| plan.start_ns);
        let summary = Summary {
            scenario: self.scenario,
            role: self.settings.role,
            started_at: SystemTime::UNIX_EPOCH + Duration::from_nanos(phase_start_ns),
            measured_s: seconds(end_ns.saturating_sub(phase_start_ns)),
            interrupted,
            aborted,
            stalled_ns: self.expired_timeout_ns,
            warm_up: warm_up_counts,
            recorder: self.recorder,
        };
        Ok(Measurement {
            slow_subscribers: slow_subscribers.unwrap_or_default(),
            ..summary.into_measurement(results, self.streams)
        })
    }

    /// Whether a failure during the measurement is an error. With reconnection enabled, losing the
    /// server or a consumer only aborts the run, and its record is kept.
    fn is_fatal(&self, error: &LoadError) -> bool {
        let is_refusal = matches!(error, LoadError::JetStream { .. });
        !(error.is_disconnect() || is_refusal) || self.settings.reconnect_timeout.is_none()
    }

    /// Waits for the connections and for the start time, and runs the warm-up.
    fn prepare(&mut self) -> Result<WaitResult, LoadError> {
        if self.wait(WaitCondition::Reported, NO_TIMEOUT)? == WaitResult::Stopped {
            return Ok(WaitResult::Stopped);
        }
        let RunContext { target, names, .. } = self.context;
        let subject = probe_subject(names, "interest");
        propagation::wait(target, &subject, propagation::TIMEOUT, self.stop)?;
        self.observer.on_connected();

        if let Some(start_ns) = self.scheduled_ns(0) {
            let late_ns = self.threads.clock.now_ns().saturating_sub(start_ns);
            if late_ns > 0 {
                return Err(LoadError::Settings(format!(
                    "the clients were ready {:.1} s after --start-at. Choose a later time",
                    seconds(late_ns)
                )));
            }
            if self.wait(WaitCondition::Time(start_ns), NO_TIMEOUT)? == WaitResult::Stopped {
                return Ok(WaitResult::Stopped);
            }
        }
        if !self.has_warm_up() {
            return Ok(WaitResult::Reached);
        }
        let length = Length::Seconds(self.scenario.warm_up_s);
        let mut result = self.run_phase(Phase::WarmUp, length, self.scheduled_ns(0))?;
        // All threads must end the warm-up before any publishes again. Otherwise a late thread
        // would attribute measured deliveries to the warm-up.
        self.threads.send(Command::EndWarmUp);
        if result != WaitResult::Stopped {
            result = self.wait(WaitCondition::Reported, NO_TIMEOUT)?;
        }
        self.recorder.finish();
        match self.scheduled_ns(self.measurement_offset_ns()) {
            Some(phase_start_ns) if result != WaitResult::Stopped => {
                self.wait(WaitCondition::Time(phase_start_ns), NO_TIMEOUT)
            }
            _ => Ok(result),
        }
    }

    /// Whether the run has a warm-up. Pre-stored messages can be read only once, so a run that
    /// reads them has none.
    fn has_warm_up(&self) -> bool {
        self.scenario.warm_up_s > 0.0 && self.prefilled_count() == 0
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
        phase_start_ns: Option<u64>,
    ) -> Result<WaitResult, LoadError> {
        let phase_start_ns =
            phase_start_ns.unwrap_or_else(|| self.threads.clock.now_ns() + START_DELAY_NS);
        let plan = phase_plan(self.scenario.rate, length, phase_start_ns);
        self.phase = phase;
        self.plan = Some(plan);
        self.threads.send(Command::Start(plan));
        self.show_progress();
        let reconnect_ns = self.settings.reconnect_timeout.map_or(0, duration_ns);
        let stall_ns = STALL_TIMEOUT_NS.max(reconnect_ns);
        let timeout_ns = match plan.rate_per_s {
            // At a low rate there may be seconds between two messages.
            Some(_) => (plan.deadline_ns - plan.start_ns).saturating_add(stall_ns),
            None => stall_ns,
        };
        match self.wait(WaitCondition::Reported, timeout_ns)? {
            WaitResult::Stopped => return Ok(WaitResult::Stopped),
            WaitResult::Stalled => self.expired_timeout_ns = Some(stall_ns),
            WaitResult::Reached => {}
        }
        if self.drain(plan)? == WaitResult::Stopped {
            return Ok(WaitResult::Stopped);
        }
        if self.expired_timeout_ns.is_some() {
            return Ok(WaitResult::Stalled);
        }
        // Any duplicate would arrive before the response to a flush.
        self.threads.send(Command::Flush);
        self.wait(WaitCondition::Reported, DRAIN_TIMEOUT_NS)
    }

    /// Waits for the outstanding deliveries and replies of a phase.
    fn drain(&mut self, plan: PhasePlan) -> Result<WaitResult, LoadError> {
        let is_warm_up = self.phase == Phase::WarmUp;
        // With `--role subscribers`, the publishers run in another process, so the subscribers
        // cannot know how many messages to expect.
        let has_remote_publishers = self.settings.role == Some(Role::Subscribers);
        if has_remote_publishers {
            let end_ns = plan.end_ns + WARM_UP_PAUSE_NS / 2;
            let result = self.wait(WaitCondition::Time(end_ns), NO_TIMEOUT)?;
            if is_warm_up || result == WaitResult::Stopped {
                return Ok(result);
            }
        }
        if !is_warm_up && self.prefilled_count() == 0 {
            self.phase = Phase::Draining;
        }
        let result = if has_remote_publishers {
            self.wait(WaitCondition::Timeout, duration_ns(self.settings.timeout))?
        } else {
            self.wait(WaitCondition::Delivered, DRAIN_TIMEOUT_NS)?
        };
        // A failover pauses a consumer, and redeliveries inflate the count. In that case only the
        // server knows whether more messages will come.
        let may_have_backlog = result == WaitResult::Stalled || self.threads.totals().failovers > 0;
        if is_warm_up || result == WaitResult::Stopped || !may_have_backlog {
            return Ok(result);
        }
        let mut backlog = self.streams.as_ref().and_then(Streams::backlog);
        while let Some(backlog) = &mut backlog
            && backlog.is_draining()
        {
            let until = WaitCondition::Time(self.threads.clock.now_ns() + BACKLOG_POLL_NS);
            if self.wait(until, NO_TIMEOUT)? == WaitResult::Stopped {
                return Ok(WaitResult::Stopped);
            }
        }
        Ok(result)
    }

    /// Returns the end of the measured time. This is normally the last delivery, but an outage or a
    /// series of rejections at the end must not shorten the time used to compute rates.
    fn end_ns(&self, warm_up_counts: Counts, is_complete: bool) -> u64 {
        let now_ns = self.threads.clock.now_ns();
        let totals = self.threads.totals();
        let is_responder = self.settings.role == Some(Role::Subscribers)
            && self.scenario.exchange != Exchange::Publish;
        if totals.delivered == warm_up_counts.delivered && !is_responder {
            return now_ns;
        }
        let last_ns = totals.last_delivery_ns.max(totals.last_activity_ns);
        let had_disruption =
            totals.timed_out + totals.failovers > 0 || self.expired_timeout_ns.is_some();
        let is_paced = is_complete && self.plan.is_some_and(|plan| plan.rate_per_s.is_some());
        let has_streams = self.scenario.jetstream.is_some();
        match self.plan {
            // The schedule ends one interval after its last message.
            Some(plan) if is_paced => last_paced_ns(&totals, has_streams).max(plan.end_ns),
            Some(plan) if had_disruption && plan.end_ns != u64::MAX => {
                last_ns.max(plan.end_ns.min(now_ns))
            }
            _ => last_ns,
        }
    }

    /// Handles the threads' reports until `until` is met, the user stops the run, or the run makes
    /// no progress for `timeout_ns`.
    fn wait(&mut self, until: WaitCondition, timeout_ns: u64) -> Result<WaitResult, LoadError> {
        let mut reports = 0;
        let mut last_progress_ns = self.threads.clock.now_ns();
        let mut previous = self.threads.totals();
        loop {
            let totals = self.threads.totals();
            let now_ns = self.threads.clock.now_ns();
            let (is_reached, poll_interval) = match until {
                WaitCondition::Reported => (reports == self.threads.count(), POLL_INTERVAL),
                WaitCondition::Delivered => (self.is_delivered(&totals), SHORT_POLL_INTERVAL),
                WaitCondition::Time(time_ns) => {
                    let remaining = Duration::from_nanos(time_ns.saturating_sub(now_ns));
                    (remaining.is_zero(), remaining.min(POLL_INTERVAL))
                }
                WaitCondition::Timeout => (false, POLL_INTERVAL),
            };
            if is_reached {
                return Ok(WaitResult::Reached);
            }
            if self.stop.load(Relaxed) {
                return Ok(WaitResult::Stopped);
            }
            if totals.has_advanced(&previous) {
                last_progress_ns = now_ns;
                previous = totals;
            }
            if now_ns.saturating_sub(last_progress_ns) > timeout_ns {
                return Ok(WaitResult::Stalled);
            }
            match self.threads.reports.recv_timeout(poll_interval) {
                Ok(report) => reports += usize::from(self.handle_report(report)?),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(WaitResult::Stopped),
            }
        }
    }

    /// Handles a thread's report. Returns `true` for `Connected` and `Done`.
    fn handle_report(&mut self, report: Report) -> Result<bool, LoadError> {
        match report {
            Report::Connected | Report::Done => Ok(true),
            Report::Slice {
                phase_start_ns,
                index,
                slice,
            } => {
                // A warm-up that was interrupted or has stalled may report after its end.
                let is_current = self
                    .plan
                    .is_some_and(|plan| plan.start_ns == phase_start_ns);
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
        let all_answered = totals.acknowledged + totals.rejected >= totals.sent;
        let copies = match self.settings.role {
            Some(Role::Publishers) => 0,
            _ => subjects::deliveries(scenario),
        };
        match (scenario.exchange, &scenario.jetstream) {
            (Exchange::Request { .. }, _) => all_answered,
            (Exchange::Publish, None) => totals.delivered >= totals.sent * copies,
            (Exchange::Publish, Some(_)) => {
                all_answered
                    && totals.delivered >= (totals.acknowledged + self.prefilled_count()) * copies
            }
        }
    }

    /// The number of messages that were stored in advance, for the run to read.
    fn prefilled_count(&self) -> u64 {
        let jetstream = self.scenario.jetstream.as_ref();
        let reading = jetstream.filter(|jetstream| jetstream.work.reads_prefilled());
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

/// When the last message that counts toward a paced run's rate was sent or delivered.
fn last_paced_ns(totals: &Totals, has_streams: bool) -> u64 {
    // A redelivery waits for `ack_wait`. That is its latency, and not a lower rate.
    if has_streams && totals.failovers > 0 {
        return totals.last_activity_ns;
    }
    totals.last_delivery_ns.max(totals.last_activity_ns)
}

fn phase_plan(rate: Rate, length: Length, phase_start_ns: u64) -> PhasePlan {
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
    let end_ns = phase_start_ns.saturating_add(length_ns);
    let grace_ns = match rate_per_s {
        Some(_) => (length_ns / 2).max(GRACE_NS),
        None => 0,
    };
    PhasePlan {
        start_ns: phase_start_ns,
        end_ns,
        deadline_ns: end_ns.saturating_add(grace_ns),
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

const NO_TIMEOUT: u64 = u64::MAX;
/// Time for the threads to wake up before the first message is due.
const START_DELAY_NS: u64 = 1_000_000;
/// If no message is sent or delivered for this long, the server is considered hung.
const STALL_TIMEOUT_NS: u64 = 10_000_000_000;
/// After the last publish, outstanding messages count as lost if nothing arrives for this long.
const DRAIN_TIMEOUT_NS: u64 = 2_000_000_000;
/// Minimum time allowed for sending overdue messages after the end of a phase.
const GRACE_NS: u64 = 1_000_000_000;
/// With `--start-at`, the pause between warm-up and measurement. Subscribers in another process
/// switch phases halfway through it.
const WARM_UP_PAUSE_NS: u64 = 1_000_000_000;
const BACKLOG_POLL_NS: u64 = 100_000_000;
/// Timeout for the routes to come up. It is short, because a running cluster already has them.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_redelivery_after_a_failover_does_not_extend_a_paced_run() {
        for (failovers, has_streams, expected_ns) in [(1, true, 2), (1, false, 30), (0, true, 30)] {
            let totals = Totals {
                failovers,
                last_activity_ns: 2,
                last_delivery_ns: 30,
                ..Totals::default()
            };
            assert_eq!(last_paced_ns(&totals, has_streams), expected_ns);
        }
    }
}
