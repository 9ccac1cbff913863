//! Measures one load on fresh servers. There is a result only if every operation was verified.
//!
//! The clients connect to a quiet server. A warm-up under load then lets the server spread them.
//!
//! On a small machine the generator cannot saturate many shards, so they would handle few messages
//! per wake-up. The measurement then stops the server with SIGSTOP, writes a round, and lets the
//! server continue. It finds a backlog, as it would at saturation.

use super::Plan;
use super::loads::{Kind, Load, Pace};
use super::rounds::Rounds;
use super::workload::{Preparation, Workload};
use crate::cost::ProcessMonitor;
use crate::load::{Pair, Target, propagation, random_tag};
use crate::record::{ScalingSample, ServerCost};
use crate::server::{free_port, monitor};
use crate::shares::{self, Site, SiteOptions};
use crate::trial::requests::send_with_retries;
use std::error::Error;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

/// The time within which the default placement should spread a load.
const WARM_UP: Duration = Duration::from_secs(2);
/// The pause after each round of a paced load.
const PAUSE: Duration = Duration::from_millis(10);
/// Rounds in flight at saturation, so that the server has work while the generator reads.
const ROUNDS_IN_FLIGHT: u64 = 4;
/// Rounds at saturation between two checks of the clock.
const ROUNDS_PER_STEP: u64 = 16;
/// Measured rounds of subscriptions. Their memory must outweigh the allocator's granularity on
/// each shard.
const COUNTED_ROUNDS: u64 = 4;
/// The time that other shards get to process a new subscription.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// Trunkline's count of writes to its store, each of which ends with an fsync.
const FSYNC_METRIC: &str = "trunkline_store_write_seconds_count";

/// Takes one sample of Trunkline with this many shards, or without `shards`, of the reference.
pub(super) fn measure(
    plan: &Plan,
    load: &Load,
    shards: Option<u8>,
    stop: &AtomicBool,
) -> Result<ScalingSample, String> {
    let run = Run::start(plan, load, shards).map_err(|error| error.to_string())?;
    run.measure(stop)
        .map_err(|error| format!("{error}\nOutput of the servers:\n{}", run.site.log()))
}

struct Run<'a> {
    plan: &'a Plan,
    load: &'a Load,
    site: Site,
    /// The port of `/metrics`, if the load counts fsyncs.
    metrics_port: Option<u16>,
}

impl<'a> Run<'a> {
    fn start(plan: &'a Plan, load: &'a Load, shards: Option<u8>) -> Result<Self, Box<dyn Error>> {
        let server = match (&plan.reference, shards) {
            (Some(reference), None) => reference,
            _ => &plan.server,
        };
        let layout = if load.kind == Kind::Route {
            shares::Load::RouteAccounts
        } else {
            shares::Load::Streams
        };

        let mut metrics_port = None;
        let mut extra_configs = Vec::new();
        if load.kind == Kind::WaitingPublishers && shards.is_some() {
            let port = free_port()?;
            extra_configs.push(format!("server=http: \"127.0.0.1:{port}\"").parse()?);
            metrics_port = Some(port);
        }

        let options = SiteOptions {
            shards,
            placement: None,
            extra_configs: &extra_configs,
            cores: &plan.server_cores,
        };
        Ok(Run {
            plan,
            load,
            site: Site::start(&options, layout, server)?,
            metrics_port,
        })
    }

    fn measure(&self, stop: &AtomicBool) -> Result<ScalingSample, Box<dyn Error>> {
        let warm_up = self.plan.warm_up.unwrap_or(WARM_UP);
        let duration = self.plan.duration.unwrap_or_else(|| self.load.duration());
        let pace = self.load.pace();
        let uses_backlog = pace == Pace::Saturating && self.plan.is_modelled();

        let mut rounds = self.prepare(warm_up + duration, stop)?;
        if pace == Pace::Counted {
            // The first subscriptions also pay for each shard's buffers.
            add_subscriptions(&mut rounds, 1)?;
        } else {
            self.run_for(&mut rounds, warm_up, false)?;
        }

        let operations_before = rounds.completed();
        let fsyncs_before = self.fsyncs()?;
        let mut monitors = Vec::new();
        for &pid in &self.site.pids {
            let mut monitor = ProcessMonitor::new(pid)?;
            monitor.on_measurement_start();
            monitors.push(monitor);
        }

        let start = Instant::now();
        if pace == Pace::Counted {
            add_subscriptions(&mut rounds, COUNTED_ROUNDS)?;
        } else {
            self.run_for(&mut rounds, duration, uses_backlog)?;
        }
        let elapsed_s = start.elapsed().as_secs_f64();
        for monitor in &mut monitors {
            monitor.on_measurement_end();
        }

        let operations = rounds.completed() - operations_before;
        let costs = monitors
            .iter()
            .map(|monitor| monitor.cost(operations, None));
        let has_rate = !uses_backlog && pace != Pace::Counted;
        Ok(ScalingSample {
            operations,
            per_s: has_rate.then(|| operations as f64 / elapsed_s),
            saturating: matches!(pace, Pace::Saturating | Pace::Waiting),
            servers: monitors.len(),
            fsyncs: self
                .fsyncs()?
                .zip(fsyncs_before)
                .map(|(after, before)| after.saturating_sub(before)),
            server_cost: ServerCost::sum(costs).ok_or("a server exited")?,
        })
    }

    /// Creates the streams and consumers, and connects the clients.
    fn prepare<'b>(
        &'b self,
        run_time: Duration,
        stop: &'b AtomicBool,
    ) -> Result<Rounds<'b>, Box<dyn Error>> {
        // The warm-up and the measurement may each start one more round than fits their time.
        let fetches_max = u64::try_from(run_time.as_millis() / PAUSE.as_millis())? + 4;
        let workload = Workload::new(self.load, fetches_max);
        let mut target = self.site.target.clone();
        target.credentials.no_echo = self.load.no_echo;

        send_all(&self.site.target, &workload.streams, stop)?;
        let rounds = Rounds::connect(
            &target,
            workload.participants,
            self.load.operations_per_round(),
            &self.plan.settings,
            stop,
        )?;
        send_all(&self.site.target, &workload.contents, stop)?;

        if self.load.kind == Kind::Route {
            // The first two endpoints are the first account on each server.
            target.pairs = vec![Pair { from: 0, to: 1 }];
            propagation::wait(&target, &random_tag(), shares::LINK_TIMEOUT, stop)?;
        }
        Ok(rounds)
    }

    /// Runs at least one round, and more until `time` has passed.
    fn run_for(
        &self,
        rounds: &mut Rounds<'_>,
        time: Duration,
        uses_backlog: bool,
    ) -> Result<(), Box<dyn Error>> {
        let start = Instant::now();
        loop {
            match self.load.pace() {
                Pace::Saturating if uses_backlog => {
                    self.site.pause()?;
                    rounds.start_one()?;
                    self.site.resume();
                    rounds.run(0, 1)?;
                }
                Pace::Saturating => rounds.run(ROUNDS_PER_STEP, ROUNDS_IN_FLIGHT)?,
                Pace::Waiting | Pace::Counted => rounds.run(1, 1)?,
                Pace::Paced => {
                    rounds.run(1, 1)?;
                    thread::sleep(PAUSE);
                }
            }
            if start.elapsed() >= time {
                return Ok(());
            }
        }
    }

    fn fsyncs(&self) -> Result<Option<u64>, Box<dyn Error>> {
        let Some(port) = self.metrics_port else {
            return Ok(None);
        };
        Ok(Some(monitor::counter(port, FSYNC_METRIC)?))
    }
}

fn add_subscriptions(rounds: &mut Rounds<'_>, count: u64) -> Result<(), String> {
    rounds.run(count, 1)?;
    thread::sleep(SETTLE_TIME);
    Ok(())
}

fn send_all(
    target: &Target,
    requests: &[Preparation],
    stop: &AtomicBool,
) -> Result<(), Box<dyn Error>> {
    if requests.is_empty() {
        return Ok(());
    }

    let request = |number: u64| {
        let request = &requests[usize::try_from(number).expect("an index of `requests`")];
        (request.subject.clone(), request.body.clone())
    };
    send_with_retries(target, requests.len() as u64, &request, stop)
}
