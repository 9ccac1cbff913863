//! One run: loads a server, measures it, and produces a [`Record`]. This module neither starts
//! servers nor prints.

use crate::cost::{CallCounter, Calls, ProcessMonitor};
use crate::disk;
use crate::latency::Histograms;
use crate::load::{self, Address, LoadError, Measurement, Observer, Progress, Settings, Target};
use crate::record::{Disk, Machine, Record, SCHEMA, ServerCost, ServerIdentity, Traffic, Verdict};
use crate::scenario::{API_PREFIX, Exchange, JetStream, Scenario, Storage};
use crate::server::Topology;
use crate::timeline;
use jiff::{Timestamp, Unit};
use std::fmt;
use std::path::Path;
use std::sync::atomic::AtomicBool;

/// The settings of a run.
#[derive(Debug)]
pub struct Run<'a> {
    pub scenario: &'a Scenario,
    /// Identifies the server. The run fills in the version that the server reports.
    pub server: ServerIdentity,
    pub target: Target,
    /// The PIDs of all servers. Empty if any is unknown or not on this machine.
    pub pids: &'a [u32],
    /// The directory with the server's files, if it is known.
    pub directory: Option<&'a Path>,
    /// Also count system calls, which slows the server down.
    pub is_counting_calls: bool,
    pub settings: &'a Settings,
}

/// The result of a run. `record` holds the same histograms as `histograms`, but in compressed form.
#[derive(Debug)]
pub struct Outcome {
    pub record: Record,
    pub histograms: Option<Histograms>,
}

impl Run<'_> {
    /// Runs the scenario. Calls `show` once a second.
    pub fn measure(
        self,
        show: &mut dyn FnMut(&Progress<'_>),
        stop: &AtomicBool,
    ) -> Result<Outcome, LoadError> {
        let started = now();
        let (disk, slow_disk) = self.disk();
        let mut watcher = Watcher::new(&self, show);
        let measurement = load::run(
            self.scenario,
            &self.target,
            self.settings,
            &mut watcher,
            stop,
        )?;
        let messages = messages(self.scenario, measurement.published, measurement.delivered);
        let (mut server_cost, mut complaints) = watcher.finish(messages);
        if let Some(reason) = self.why_cost_is_partial(&measurement) {
            server_cost = None;
            complaints = vec![format!("the server's cost is not shown: {reason}")];
        }
        let mut warnings = measurement.warnings;
        warnings.extend(complaints);
        warnings.extend(slow_disk);
        let record = Record {
            schema: SCHEMA,
            started,
            machine: Machine::here(),
            server: ServerIdentity {
                version: measurement.server_version,
                ..self.server
            },
            scenario: self.scenario.clone(),
            interrupted: measurement.interrupted,
            aborted: measurement.aborted,
            measurement_started: Timestamp::try_from(measurement.began)
                .ok()
                .map(|it| it.to_string()),
            measured_s: measurement.measured_s,
            published: measurement.published,
            delivered: measurement.delivered,
            latency: measurement.latency.as_ref().map(Histograms::latency),
            timeline: measurement.timeline,
            warm_up: Some(measurement.warm_up),
            verdict: measurement.verdict,
            stored: measurement.stored,
            part: measurement.part,
            server_cost,
            disk,
            generator_cost: measurement.generator,
            generator_cores: self.settings.pin.clone(),
            warnings,
        };
        Ok(Outcome {
            record,
            histograms: measurement.latency,
        })
    }

    /// Returns the reason, if any, why the measured CPU time does not correspond to exactly this
    /// run's messages.
    fn why_cost_is_partial(&self, measurement: &Measurement) -> Option<&'static str> {
        let counts = timeline::totals(&measurement.timeline) + measurement.warm_up;
        let has_unnamed = measurement.cluster_size > self.target.servers().count();
        if self.pids.is_empty() {
            None
        } else if self.settings.start_at.is_some() {
            Some("it also serves the other processes of a run with --start-at")
        } else if counts.disconnects > 0 {
            Some("clients reconnected to other servers")
        } else if self.scenario.jetstream.is_some() && self.target.api_prefix != API_PREFIX {
            Some("the streams may be in another JetStream domain")
        } else if has_unnamed && self.scenario.jetstream.is_some() {
            Some("the streams may be on servers that --server does not name")
        } else {
            None
        }
    }

    /// Measures the disk if the scenario uses file storage. Returns the result, or a warning if
    /// that failed.
    fn disk(&self) -> (Option<Disk>, Option<String>) {
        let is_needed = |jetstream: &JetStream| jetstream.storage == Storage::File;
        let directory = match self.directory {
            Some(directory) if self.scenario.jetstream.as_ref().is_some_and(is_needed) => directory,
            _ => return (None, None),
        };
        match disk::measure(directory) {
            Ok(disk) => (Some(disk), None),
            Err(error) => {
                let reason = format!("the disk's fsync time is not shown: {error}");
                (None, Some(reason))
            }
        }
    }
}

/// Returns the current time in the format used by records.
pub(crate) fn now() -> String {
    let now = Timestamp::now();
    now.round(Unit::Second).unwrap_or(now).to_string()
}

/// The number of messages that the server's cost is divided by: messages in and out, or round
/// trips.
fn messages(scenario: &Scenario, published: Traffic, delivered: Traffic) -> u64 {
    match scenario.exchange {
        Exchange::Publish => published.messages.saturating_add(delivered.messages),
        Exchange::Request { .. } => delivered.messages,
    }
}

impl Record {
    /// The number of messages that the server's cost is divided by.
    pub(crate) fn messages(&self) -> u64 {
        messages(&self.scenario, self.published, self.delivered)
    }
}

/// An `Observer` that samples the server processes at the phase boundaries of a run.
struct Watcher<'a> {
    /// One monitor per server. Empty if any server's process cannot be monitored.
    watches: Vec<ProcessMonitor>,
    calls: Option<CallCounter>,
    /// Warnings that explain why a metric is missing.
    complaints: Vec<String>,
    show: &'a mut dyn FnMut(&Progress<'_>),
}

impl<'a> Watcher<'a> {
    fn new(run: &Run<'_>, show: &'a mut dyn FnMut(&Progress<'_>)) -> Watcher<'a> {
        let mut watcher = Watcher {
            watches: Vec::new(),
            calls: None,
            complaints: Vec::new(),
            show,
        };
        let Some(&pid) = run.pids.first() else {
            watcher.complaints.push(
                "the server's process is not known or not on this machine, so its cost is not shown; --pid names it"
                    .to_owned(),
            );
            return watcher;
        };
        let watch = |&pid: &u32| ProcessMonitor::new(pid).map_err(|error| (pid, error));
        match run.pids.iter().map(watch).collect() {
            Ok(watches) => watcher.watches = watches,
            Err((pid, error)) => watcher.complaints.push(format!(
                "the server's cost is not shown: /proc/{pid} cannot be read: {error}"
            )),
        }
        if run.is_counting_calls && run.pids.len() > 1 {
            watcher.warn_calls_not_counted("this works only with a single server");
        } else if run.is_counting_calls {
            let port = match &run.target.address {
                Address::Port(address) => Some(address.port()),
                Address::Unix(_) => None,
            };
            match CallCounter::new(pid, port) {
                Ok(counter) => watcher.calls = Some(counter),
                Err(reason) => watcher.warn_calls_not_counted(&reason),
            }
        }
        watcher
    }

    fn warn_calls_not_counted(&mut self, reason: &str) {
        self.complaints
            .push(format!("system calls are not counted: {reason}"));
    }

    fn finish(mut self, messages: u64) -> (Option<ServerCost>, Vec<String>) {
        let calls: Option<Calls> = match self.calls.take().map(CallCounter::finish) {
            None => None,
            Some(Ok(calls)) => Some(calls),
            Some(Err(reason)) => {
                self.warn_calls_not_counted(&reason);
                None
            }
        };
        let watches = self.watches.iter();
        let costs = watches.map(|watch| watch.cost(messages, calls.as_ref()));
        let cost = ServerCost::sum(costs).filter(|_| messages > 0);
        if !self.watches.is_empty() && cost.is_none() {
            self.complaints.push(
                "the server's cost is not shown: its process ended, or nothing was measured"
                    .to_owned(),
            );
        }
        (cost, self.complaints)
    }
}

impl Observer for Watcher<'_> {
    fn on_measurement_start(&mut self) {
        if let Some(counter) = &mut self.calls
            && let Err(error) = counter.on_measurement_start()
        {
            self.calls = None;
            self.warn_calls_not_counted(&error.to_string());
        }
        self.watches
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_start);
    }

    fn progress(&mut self, progress: Progress<'_>) {
        self.watches.iter_mut().for_each(ProcessMonitor::sample);
        (self.show)(&progress);
    }

    fn on_measurement_end(&mut self) {
        self.watches
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_end);
        if let Some(counter) = &mut self.calls
            && let Err(error) = counter.on_measurement_end()
        {
            self.calls = None;
            self.warn_calls_not_counted(&error.to_string());
        }
    }
}

impl ServerIdentity {
    /// Leaves the version empty, for the run to fill in.
    pub(crate) fn new(name: &str, target: &Target, command: Vec<String>) -> ServerIdentity {
        let address = |server: &Target| server.address.to_string();
        ServerIdentity {
            name: name.to_owned(),
            version: String::new(),
            address: address(target),
            command,
            others: target.others.iter().map(address).collect(),
            topology: Topology::Routes,
        }
    }

    /// Returns a suffix such as `, a cluster of 3`, or an empty string for a single server.
    pub(crate) fn cluster_note(&self) -> String {
        match self.others.len() {
            0 => String::new(),
            others => format!(", {}", self.topology.words(others + 1)),
        }
    }
}

impl Verdict {
    /// Whether every count is zero.
    pub fn is_clean(&self) -> bool {
        *self == Verdict::default()
    }

    /// The counts that are not zero, with their names.
    pub(crate) fn errors(&self) -> impl Iterator<Item = (u64, &'static str)> {
        let parts = [
            (self.lost, "lost"),
            (self.duplicated, "duplicated"),
            (self.disordered, "disordered"),
            (self.damaged, "damaged"),
            (self.unexpected, "unexpected"),
            (self.unanswered, "unanswered"),
            (
                self.uncertain,
                "missing, repeated or reordered around a failover",
            ),
        ];
        parts.into_iter().filter(|(count, _)| *count > 0)
    }
}

/// The errors, such as `12 lost, 3 disordered`.
impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let wrong: Vec<String> = self
            .errors()
            .map(|(count, what)| format!("{count} {what}"))
            .collect();
        if wrong.is_empty() {
            return formatter.write_str("nothing wrong");
        }
        formatter.write_str(&wrong.join(", "))
    }
}
