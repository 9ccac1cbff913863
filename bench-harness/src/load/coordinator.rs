//! The thread that called [`run`]: it starts the load threads, begins and ends the phases, and
//! collects the results.
//!
//! - It sends no load to the server, and sleeps nearly all the time.
//! - A phase is over when all messages are delivered, or when none has arrived for a while.

use super::command::{Command, PhasePlan, Report};
use super::connect::{self, Spec, machine};
use super::counters::Totals;
use super::envelope::HEADER_BYTES_MAX;
use super::jetstream::{Findings, Streams};
use super::summary::{Summary, seconds};
use super::threads::{LoadThreads, tag};
use super::{LoadError, Measurement, Observer, Phase, Progress, Settings, Target};
use super::{cores, plan, propagation};
use crate::scenario::subjects::{self, Names};
use crate::scenario::{Exchange, Length, Rate, Scenario, Sharing, Work};
use crate::verification;
use crate::wire::{Greeting, Protocol, Wire};
use mio::Poll;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

pub(super) fn run<W: Wire>(
    scenario: &Scenario,
    target: &Target,
    settings: &Settings,
    observer: &mut dyn Observer,
    stop: &AtomicBool,
) -> Result<Measurement, LoadError> {
    check_protocol::<W>(scenario, target)?;
    let count = plan::thread_count(scenario, settings)?;
    cores::check(&settings.pin)?;
    allow_files(plan::connections(scenario), 8 * u64::from(count) + 64)?;
    let greeting = greet::<W>(target)?;
    check_payloads(scenario, target, &greeting)?;
    let names = Names::new(scenario, &tag());
    // A new route gets the existing subscriptions in any order, so the routes must be there first.
    propagation::wait(target, &names.silent("routes", 0), ROUTES_WITHIN, stop)?;
    let marker = names.silent("interest", 0);
    let streams = match &scenario.jetstream {
        Some(jetstream) => Some(Streams::create(scenario, jetstream, target, &names, stop)?),
        None => None,
    };
    let target = &match &streams {
        Some(streams) => streams.leader_first(stop)?,
        None => target.clone(),
    };
    let threads = LoadThreads::start::<W>(scenario, target, settings, count, names)?;
    let coordinator = Coordinator {
        scenario,
        target,
        streams,
        threads,
        observer,
        stop,
        phase: Phase::Connecting,
        phase_began_ns: 0,
        base: Totals::default(),
        shown: (0, Totals::default()),
        stalled: false,
    };
    coordinator.measure(greeting.version, &marker)
}

struct Coordinator<'a> {
    scenario: &'a Scenario,
    target: &'a Target,
    threads: LoadThreads,
    /// After the threads, so that they end before the streams are deleted.
    streams: Option<Streams<'a>>,
    observer: &'a mut dyn Observer,
    stop: &'a AtomicBool,
    phase: Phase,
    phase_began_ns: u64,
    /// At the beginning of the phase.
    base: Totals,
    /// At the last call of the observer.
    shown: (u64, Totals),
    /// The server has stopped receiving and delivering.
    stalled: bool,
}

/// How a wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waited {
    Reached,
    Stopped,
    /// No message was sent or delivered for the whole time-out.
    Stalled,
}

impl Coordinator<'_> {
    fn measure(mut self, server_version: String, marker: &str) -> Result<Measurement, LoadError> {
        let mut is_stopped = self.wait(Until::Connected, FOREVER)? == Waited::Stopped;
        if !is_stopped {
            propagation::wait(self.target, marker, propagation::WITHIN, self.stop)?;
        }
        // Stored messages can be read only once, so none are left for a warm-up.
        if !is_stopped && self.scenario.warm_up_s > 0.0 && self.stored() == 0 {
            let length = Length::Seconds(self.scenario.warm_up_s);
            is_stopped = self.run_phase(Phase::WarmUp, length)? == Waited::Stopped;
            // All threads reset before one begins to publish. A late thread would otherwise forget
            // measured latencies.
            self.threads.send(Command::ResetLatency);
            is_stopped |= self.wait(Until::Done, DRAIN_NS)? == Waited::Stopped;
        }
        let mut interval_ns = (0, 0);
        if !is_stopped {
            self.observer.measuring_begins();
            is_stopped = self.run_phase(Phase::Measuring, self.scenario.length)? == Waited::Stopped;
            self.observer.measuring_ends();
            interval_ns = (self.phase_began_ns, self.last_ns());
        }
        let is_measured = interval_ns.1 > 0;
        let mut results = self.threads.results(!is_stopped)?;
        if let (Some(streams), Some(first)) = (&self.streams, results.first_mut()) {
            first.sent.extend(streams.filled());
        }
        let stored = match &self.streams {
            Some(streams) => {
                let sent: Vec<_> = results.iter().flat_map(|result| &result.sent).collect();
                streams.audit(&sent, !is_stopped)?
            }
            None => Findings::default(),
        };
        let summary = Summary {
            scenario: self.scenario,
            server_version,
            interrupted: is_stopped,
            interval_ns,
            base: self.base,
            end: self.threads.totals(),
            stalled: self.stalled,
        };
        let mut measurement = summary.measurement(results, is_measured);
        verification::add(&mut measurement.verdict, &stored.verdict);
        measurement.warnings.extend(stored.complaints);
        Ok(measurement)
    }

    /// One phase, from its first publish to its last delivery.
    fn run_phase(&mut self, phase: Phase, length: Length) -> Result<Waited, LoadError> {
        self.base = self.threads.totals();
        let plan = self.plan(length);
        self.enter(phase, plan.begin_ns);
        self.threads.send(Command::Begin(plan));
        let timeout_ns = match plan.rate_per_s {
            // At a low rate there may be seconds between two messages.
            Some(_) => plan
                .give_up_ns
                .saturating_sub(plan.begin_ns)
                .saturating_add(STALL_NS),
            None => STALL_NS,
        };
        match self.wait(Until::Done, timeout_ns)? {
            Waited::Stopped => return Ok(Waited::Stopped),
            Waited::Stalled => self.stalled = true,
            Waited::Reached => {}
        }
        if phase == Phase::Measuring {
            self.phase = Phase::Draining;
        }
        if self.wait(Until::Delivered, DRAIN_NS)? == Waited::Stopped {
            return Ok(Waited::Stopped);
        }
        if self.stalled {
            return Ok(Waited::Stalled);
        }
        // A duplicate would arrive before the answer to a flush.
        self.threads.send(Command::Flush);
        self.wait(Until::Done, DRAIN_NS)
    }

    fn plan(&self, length: Length) -> PhasePlan {
        let begin_ns = self.threads.clock.now_ns() + LEAD_NS;
        let rate_per_s = match self.scenario.rate {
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

    fn enter(&mut self, phase: Phase, begin_ns: u64) {
        self.phase = phase;
        self.phase_began_ns = begin_ns;
        self.shown = (begin_ns, self.base);
    }

    fn last_ns(&self) -> u64 {
        let totals = self.threads.totals();
        match totals.delivered > self.base.delivered {
            true => totals.last_delivery_ns,
            false => self.threads.clock.now_ns(),
        }
    }

    fn wait(&mut self, until: Until, timeout_ns: u64) -> Result<Waited, LoadError> {
        let mut reports = 0;
        let mut moved = (self.threads.clock.now_ns(), self.threads.totals());
        loop {
            let totals = self.threads.totals();
            let now_ns = self.threads.clock.now_ns();
            if self.is_reached(until, reports, &totals) {
                return Ok(Waited::Reached);
            }
            if self.stop.load(Relaxed) {
                return Ok(Waited::Stopped);
            }
            if totals != moved.1 {
                moved = (now_ns, totals);
            }
            if now_ns.saturating_sub(moved.0) > timeout_ns {
                return Ok(Waited::Stalled);
            }
            self.show(now_ns, &totals);
            let tick = if until == Until::Delivered {
                SHORT_TICK
            } else {
                TICK
            };
            match self.threads.reports.recv_timeout(tick) {
                Ok(Report::Connected | Report::Done) => reports += 1,
                Ok(Report::Failed(error)) => return Err(error),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(Waited::Stopped),
            }
        }
    }

    fn is_reached(&self, until: Until, reports: usize, totals: &Totals) -> bool {
        match until {
            Until::Connected | Until::Done => reports == self.threads.count(),
            Until::Delivered => match self.scenario.exchange {
                Exchange::Request { .. } => {
                    totals.delivered + totals.no_responders >= totals.published
                }
                Exchange::Publish => {
                    let published = totals.published + self.stored();
                    totals.delivered >= published * subjects::deliveries(self.scenario)
                }
            },
        }
    }

    /// Messages that were stored before the run.
    fn stored(&self) -> u64 {
        let jetstream = self.scenario.jetstream.as_ref();
        let reading = jetstream.filter(|jetstream| jetstream.work.is_reading());
        reading.map_or(0, |jetstream| u64::from(jetstream.stored))
    }

    fn show(&mut self, now_ns: u64, totals: &Totals) {
        let (before_ns, before) = &self.shown;
        if now_ns < before_ns + PROGRESS_NS {
            return;
        }
        let seconds = seconds(now_ns - before_ns);
        #[expect(clippy::cast_precision_loss, reason = "a rate to look at")]
        let rate = |now: u64, then: u64| now.saturating_sub(then) as f64 / seconds;
        let progress = Progress {
            phase: self.phase,
            elapsed_s: self::seconds(now_ns.saturating_sub(self.phase_began_ns)),
            published: totals.published - self.base.published,
            delivered: totals.delivered - self.base.delivered,
            published_per_s: rate(totals.published, before.published),
            delivered_per_s: rate(totals.delivered, before.delivered),
            p99_ns: (totals.p99_ns > 0).then_some(totals.p99_ns),
        };
        self.shown = (now_ns, *totals);
        self.observer.progress(progress);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Until {
    Connected,
    Done,
    Delivered,
}

fn check_protocol<W: Wire>(scenario: &Scenario, target: &Target) -> Result<(), LoadError> {
    if target.credentials.signer.is_some() && !W::HAS_SIGNATURES {
        return Err(LoadError::Settings(format!(
            "{} has no nkeys and no credentials files; use --user, --password or --token",
            W::PROTOCOL
        )));
    }
    let lacks = |what| {
        Err(LoadError::Unsupported {
            protocol: W::PROTOCOL,
            what,
        })
    };
    if scenario.mqtt.is_some() && W::PROTOCOL != Protocol::Mqtt {
        return Err(LoadError::Settings(format!(
            "the scenario is for MQTT, but the server speaks {}. Use mqtt://HOST, or start a server such as trunkline-mqtt",
            W::PROTOCOL
        )));
    }
    match (&scenario.jetstream, W::PROTOCOL) {
        (None, _) | (_, Protocol::Nats) => {}
        (Some(_), Protocol::Mqtt) => return lacks("streams"),
        (Some(jetstream), Protocol::Resp) if jetstream.work != Work::Publish => {
            return lacks("JetStream consumers or buckets");
        }
        // The key of such a stream could be one of the user's, and it is deleted after the run.
        (Some(_), Protocol::Resp) if scenario.subjects.name.is_some() => {
            return lacks("streams for a fixed subject");
        }
        (Some(_), Protocol::Resp) => {}
    }
    let is_nats = |server: &Target| server.protocol == Protocol::Nats;
    if !target.others.is_empty() && !target.servers().all(is_nats) {
        return Err(LoadError::Settings(
            "only NATS servers can be loaded as a cluster. Name one server".to_owned(),
        ));
    }
    match (scenario.exchange, scenario.sharing) {
        (Exchange::Request { .. }, _) if !W::HAS_REQUESTS => lacks("requests"),
        (_, Sharing::Groups(_)) if !W::HAS_QUEUE_GROUPS => lacks("queue groups"),
        _ if scenario.has_headers() && !W::HAS_HEADERS => lacks("NATS headers"),
        _ if scenario.reply_share > 0.0 && !W::HAS_REQUESTS => lacks("reply subjects"),
        _ => Ok(()),
    }
}

/// Opens one connection, to find errors before the load begins.
fn greet<W: Wire>(target: &Target) -> Result<Greeting, LoadError> {
    let mut poll = Poll::new().map_err(machine("make an epoll"))?;
    let spec = Spec::single("greeting", Arc::default());
    let never = AtomicBool::new(false);
    let opened = connect::open_all::<W>(&mut poll, target, &[spec], &never)?;
    Ok(opened
        .and_then(|opened| opened.greeting)
        .unwrap_or_default())
}

fn check_payloads(
    scenario: &Scenario,
    target: &Target,
    greeting: &Greeting,
) -> Result<(), LoadError> {
    let header_bytes = u64::from(scenario.has_headers()) * HEADER_BYTES_MAX;
    let bytes = u64::from(scenario.size.greatest()) + header_bytes;
    match greeting.payload_bytes_max {
        Some(bytes_max) if bytes > bytes_max => Err(LoadError::PayloadTooLong {
            address: target.address.clone(),
            bytes,
            bytes_max,
        }),
        _ => Ok(()),
    }
}

/// Raises the limit of open files to the hard limit, if it is too low for the connections and some
/// other files.
pub(crate) fn allow_files(connections: u64, others: u64) -> Result<(), LoadError> {
    let limit = getrlimit(Resource::Nofile);
    let wanted = connections + others;
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    if let Some(allowed) = limit.maximum.filter(|maximum| *maximum < wanted) {
        return Err(LoadError::TooManyConnections {
            wanted: connections,
            allowed: allowed.saturating_sub(others),
        });
    }
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    setrlimit(Resource::Nofile, raised).map_err(|error| LoadError::Machine {
        what: "open more files",
        source: error.into(),
    })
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
/// If no message was sent or delivered for this time, the server hangs.
pub(super) const STALL_NS: u64 = 10_000_000_000;
/// After the last publish, a delivery that takes longer is lost.
const DRAIN_NS: u64 = 2_000_000_000;
/// The least time for overdue messages after the end of a phase.
const GRACE_NS: u64 = 1_000_000_000;
const PROGRESS_NS: u64 = 250_000_000;
/// The servers of a cluster that is already running have their routes.
const ROUTES_WITHIN: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(20);
const SHORT_TICK: Duration = Duration::from_millis(1);
