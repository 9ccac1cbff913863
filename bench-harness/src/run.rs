//! One run: loads a server, measures it, and produces a [`Record`]. This module neither starts
//! servers nor prints.

use crate::cost::{CallCounter, Calls, ProcessMonitor};
use crate::disk;
use crate::latency::Histograms;
use crate::load::{self, Address, LoadError, Measurement, Observer, Progress, Settings, Target};
use crate::record::{Disk, Machine, Record, SCHEMA, ServerCost, ServerIdentity, Verdict};
use crate::scenario::{API_PREFIX, Exchange, Scenario};
use crate::server::Topology;
use crate::text::printable;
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
/// A combined scenario has histograms only in the records of its loads.
#[derive(Debug)]
pub struct Outcome {
    pub record: Record,
    pub histograms: Option<Histograms>,
}

impl Run<'_> {
    /// Runs the scenario. Calls `on_progress` once a second.
    pub fn measure(
        self,
        on_progress: &mut dyn FnMut(&Progress<'_>),
        stop: &AtomicBool,
    ) -> Result<Outcome, LoadError> {
        let started = now();
        let (disk, disk_warning) = self.measure_disk();
        let mut observer = ServerObserver::new(&self, on_progress);
        let measurements = load::run_all(
            self.scenario,
            &self.target,
            self.settings,
            &mut observer,
            stop,
        )?;
        let partial_cost_reason = measurements
            .iter()
            .find_map(|measurement| self.partial_cost_reason(measurement));
        let mut outcome = self.outcome(&started, measurements);

        let record = &mut outcome.record;
        record.disk = disk.map(|disk| Disk {
            flushes: observer.flushes,
            ..disk
        });
        let (server_cost, cost_warnings) = observer.finish(record.messages());
        if let Some(reason) = partial_cost_reason {
            let warning = format!("the server's cost is not shown: {reason}");
            record.warnings.push(warning);
        } else {
            record.server_cost = server_cost;
            record.warnings.extend(cost_warnings);
        }
        record.warnings.extend(disk_warning);
        Ok(outcome)
    }

    /// Builds the outcome from the measurement of each load, without the server's cost.
    fn outcome(&self, started: &str, mut measurements: Vec<Measurement>) -> Outcome {
        if !self.scenario.is_combined() {
            let measurement = measurements.pop().expect("one load has one measurement");
            return Outcome {
                histograms: measurement.latency.clone(),
                record: self.record(self.scenario.clone(), started, measurement),
            };
        }

        let mut loads = Vec::new();
        for (load, measurement) in self.scenario.loads.iter().zip(measurements) {
            // A load can be part of several scenarios, so its name includes the scenario.
            let scenario = Scenario {
                name: format!("{}/{}", self.scenario.name, load.name),
                ..load.clone()
            };
            loads.push(self.record(scenario, started, measurement));
        }
        Outcome {
            record: Record::combine(self.scenario.clone(), loads),
            histograms: None,
        }
    }

    fn record(&self, scenario: Scenario, started: &str, mut measurement: Measurement) -> Record {
        for warning in &mut measurement.warnings {
            *warning = printable(warning);
        }
        for slow in &mut measurement.slow_subscribers {
            slow.server_error = slow.server_error.as_deref().map(printable);
        }

        Record {
            schema: SCHEMA,
            started: started.to_owned(),
            machine: Machine::detect(),
            server: ServerIdentity {
                version: printable(&measurement.server_version.replace('\n', " ")),
                ..self.server.clone()
            },
            scenario,
            interrupted: measurement.interrupted,
            aborted: measurement.aborted.as_deref().map(printable),
            measurement_started: Timestamp::try_from(measurement.started_at)
                .ok()
                .map(|time| time.to_string()),
            measured_s: measurement.measured_s,
            published: measurement.published,
            delivered: measurement.delivered,
            latency: measurement.latency.as_ref().map(Histograms::latency),
            timeline: measurement.timeline,
            warm_up: Some(measurement.warm_up),
            verdict: measurement.verdict,
            judgement: None,
            stored: measurement.stored,
            part: measurement.part,
            slow_subscribers: measurement.slow_subscribers,
            server_cost: None,
            disk: None,
            generator_cost: measurement.generator,
            generator_cores: self.settings.pin.clone(),
            warnings: measurement.warnings,
            loads: Vec::new(),
        }
    }

    /// Returns the reason, if any, why the measured CPU time does not correspond to exactly this
    /// run's messages.
    fn partial_cost_reason(&self, measurement: &Measurement) -> Option<&'static str> {
        let counts = timeline::totals(&measurement.timeline) + measurement.warm_up;
        let has_unlisted_servers = measurement.cluster_size > self.target.servers().count();
        if self.pids.is_empty() {
            None
        } else if self.settings.start_at.is_some() {
            Some("it also serves the other processes of a run with --start-at")
        } else if counts.disconnects > 0 {
            Some("clients reconnected to other servers")
        } else if self.scenario.has_streams() && self.target.api_prefix != API_PREFIX {
            Some("the streams may be in another JetStream domain")
        } else if has_unlisted_servers && self.scenario.has_streams() {
            Some("the streams may be on servers that --server does not name")
        } else {
            None
        }
    }

    /// Measures the disk if the scenario uses file storage. Returns the result, or a warning if
    /// that failed.
    fn measure_disk(&self) -> (Option<Disk>, Option<String>) {
        let directory = match self.directory {
            Some(directory) if self.scenario.has_file_streams() => directory,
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

impl Record {
    /// The number of messages that the server's cost is divided by: each load's messages in and
    /// out, or its round trips.
    pub(crate) fn messages(&self) -> u64 {
        let mut messages: u64 = 0;
        for load in self.all_loads() {
            messages = messages.saturating_add(load.delivered.messages);
            if load.scenario.exchange == Exchange::Publish {
                messages = messages.saturating_add(load.published.messages);
            }
        }
        messages
    }

    pub(crate) fn written_bytes_per_message(&self) -> Option<f64> {
        self.per_file_message(self.server_cost.as_ref()?.written_bytes?)
    }

    pub(crate) fn flushes_per_message(&self) -> Option<f64> {
        self.per_file_message(self.disk?.flushes?)
    }

    /// Divides `total` by the messages that were published to streams in files. A load without
    /// publishers counts its deliveries instead.
    fn per_file_message(&self, total: u64) -> Option<f64> {
        let mut messages = 0.0;
        for load in self.all_loads() {
            if !load.scenario.has_file_streams() {
                continue;
            }
            messages += match load.scenario.publishers {
                0 => load.delivered.messages as f64,
                _ => load.published.messages as f64,
            };
        }
        (messages > 0.0).then(|| total as f64 / messages)
    }
}

/// An `Observer` that samples the server processes at the phase boundaries of a run.
struct ServerObserver<'a> {
    /// One monitor per server. Empty if any server's process cannot be monitored.
    monitors: Vec<ProcessMonitor>,
    calls: Option<CallCounter>,
    /// The directory with the server's files, if it is known.
    directory: Option<&'a Path>,
    /// The disk's flush count at the start of the measurement.
    flushes_before: Option<u64>,
    /// The disk's flushes during the measurement, once that has ended.
    flushes: Option<u64>,
    /// Warnings that explain why a metric is missing.
    warnings: Vec<String>,
    on_progress: &'a mut dyn FnMut(&Progress<'_>),
}

impl<'a> ServerObserver<'a> {
    fn new(run: &Run<'a>, on_progress: &'a mut dyn FnMut(&Progress<'_>)) -> ServerObserver<'a> {
        let mut observer = ServerObserver {
            monitors: Vec::new(),
            calls: None,
            directory: run.directory,
            flushes_before: None,
            flushes: None,
            warnings: Vec::new(),
            on_progress,
        };
        let Some(&pid) = run.pids.first() else {
            observer.warnings.push(
                "the server's process is not known or not on this machine, so its cost is not shown; --pid names it"
                    .to_owned(),
            );
            return observer;
        };
        let monitor = |&pid: &u32| ProcessMonitor::new(pid).map_err(|error| (pid, error));
        match run.pids.iter().map(monitor).collect() {
            Ok(monitors) => observer.monitors = monitors,
            Err((pid, error)) => observer.warnings.push(format!(
                "the server's cost is not shown: /proc/{pid} cannot be read: {error}"
            )),
        }
        if run.is_counting_calls && run.pids.len() > 1 {
            observer.warn_calls_not_counted("this works only with a single server");
        } else if run.is_counting_calls {
            let port = match &run.target.address {
                Address::Tcp(address) => Some(address.port()),
                Address::Unix(_) => None,
            };
            match CallCounter::new(pid, port) {
                Ok(counter) => observer.calls = Some(counter),
                Err(reason) => observer.warn_calls_not_counted(&reason),
            }
        }
        observer
    }

    fn warn_calls_not_counted(&mut self, reason: &str) {
        self.warnings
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
        let monitors = self.monitors.iter();
        let costs = monitors.map(|monitor| monitor.cost(messages, calls.as_ref()));
        let cost = ServerCost::sum(costs).filter(|_| messages > 0);
        if !self.monitors.is_empty() && cost.is_none() {
            self.warnings.push(
                "the server's cost is not shown: its process ended, or nothing was measured"
                    .to_owned(),
            );
        }
        (cost, self.warnings)
    }
}

impl Observer for ServerObserver<'_> {
    fn on_measurement_start(&mut self) {
        if let Some(counter) = &mut self.calls
            && let Err(error) = counter.on_measurement_start()
        {
            self.calls = None;
            self.warn_calls_not_counted(&error.to_string());
        }
        self.monitors
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_start);
        self.flushes_before = self.directory.and_then(disk::flush_count);
    }

    fn progress(&mut self, progress: Progress<'_>) {
        self.monitors.iter_mut().for_each(ProcessMonitor::sample);
        (self.on_progress)(&progress);
    }

    fn on_measurement_end(&mut self) {
        self.monitors
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_end);
        if let Some(before) = self.flushes_before {
            let after = self.directory.and_then(disk::flush_count);
            self.flushes = after.map(|after| after.saturating_sub(before));
        }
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
            others: target.peers.iter().map(address).collect(),
            topology: Topology::Routes,
        }
    }

    /// Returns a suffix such as `, a cluster of 3`, or an empty string for a single server.
    pub(crate) fn cluster_note(&self) -> String {
        match self.others.len() {
            0 => String::new(),
            others => format!(", {}", self.topology.describe(others + 1)),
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
        let errors: Vec<String> = self
            .errors()
            .map(|(count, name)| format!("{count} {name}"))
            .collect();
        if errors.is_empty() {
            return formatter.write_str("nothing wrong");
        }
        formatter.write_str(&errors.join(", "))
    }
}
