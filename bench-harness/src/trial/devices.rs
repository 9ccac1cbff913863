//! Trials with many MQTT clients: their cost while idle or offline, and the time until all have
//! connected.
//!
//! After the measurements, each device must receive a message, so a server cannot cheat by dropping
//! some.

use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::cost::ProcessMonitor;
use crate::load::Fleet;
use crate::report::quantity::pluralize;
use crate::scenario::mqtt::Version;
use crate::wire::Wire;
use crate::wire::mqtt::Options;
use std::error::Error;
use std::iter::repeat_n;
use std::time::{Duration, Instant};

const CPU: Metric = Metric::new("cpu_ns", "CPU per second");
pub(super) const MEMORY: Metric = Metric::new("memory_bytes", "memory");
const BASELINE_MEMORY: Metric = Metric::new("empty_bytes", "memory without devices");
const JOINED: Metric = Metric::new("joined_ns", "until all have subscribed");
const JOINED_CPU: Metric = Metric::new("joined_cpu_ns", "CPU for that");
const STARTED: Metric = Metric::new("started_ns", "from a start to the first CONNACK");
const REJOINED: Metric = Metric::new("back_ns", "until all have connected again");
const REJOINED_CPU: Metric = Metric::new("back_cpu_ns", "CPU for that");

const KEEP_ALIVE_S: u16 = 60;
/// Number of filters per persistent session.
const FILTERS_PER_SESSION: usize = 5;
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Devices with clean sessions, which ping round-robin.
#[derive(Debug)]
pub struct IdleDevices {
    pub count: u32,
    pub version: Version,
    pub warm_up: Duration,
    pub duration: Duration,
}

impl Trial for IdleDevices {
    fn description(&self) -> String {
        let devices = pluralize(self.count as usize, "idle device");
        format!("{devices}, each with one subscription and a ping every {KEEP_ALIVE_S} s.")
    }

    fn metrics(&self) -> &'static [Metric] {
        &[CPU, MEMORY, BASELINE_MEMORY, JOINED, JOINED_CPU]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let count = self.count as usize;
        let mut sender = connect_one(context, &options("sender", self.version, 1))?;
        let mut values = vec![(BASELINE_MEMORY, resident_memory_bytes(context)?)];
        let options = Options {
            keep_alive_s: KEEP_ALIVE_S,
            ..options("device", self.version, 0)
        };
        let patterns = (0..count).map(|device| vec![subject(device, 0)]);
        let join = || Fleet::open(&context.cluster.target, &options, patterns, context.stop);
        let (mut fleet, joined_ns, cpu_ns) = timed(context, join)?;
        values.extend([(JOINED, joined_ns), (JOINED_CPU, cpu_ns)]);

        let mut ping_count = 0;
        self.ping(&mut fleet, &mut ping_count, self.warm_up)?;
        let ping = || self.ping(&mut fleet, &mut ping_count, self.duration);
        let ((), elapsed_ns, cpu_ns) = timed(context, ping)?;
        values.extend([
            (CPU, cpu_ns / elapsed_ns * 1e9),
            (MEMORY, resident_memory_bytes(context)?),
        ]);

        sender.publish_all((0..count).map(|device| subject(device, 0)))?;
        fleet.expect_messages(count, |device, received| {
            (received == subject(device, 0)).then_some(device)
        })?;
        // A clean shutdown with this many devices can take longer than the trial.
        context.cluster.kill(&[0]);
        Ok(values)
    }
}

impl IdleDevices {
    /// Sends pings for `duration`, spread evenly over the keep-alive interval. `ping_count` counts
    /// them.
    fn ping(
        &self,
        fleet: &mut Fleet<'_>,
        ping_count: &mut usize,
        duration: Duration,
    ) -> Result<(), Box<dyn Error>> {
        let interval = Duration::from_secs(KEEP_ALIVE_S.into()) / self.count;
        let start = Instant::now();
        let mut next_ping_at = Duration::ZERO;
        while start.elapsed() < duration {
            while next_ping_at <= start.elapsed() {
                // In MQTT, `Wire::flush` sends a `PINGREQ`.
                fleet.send(*ping_count % self.count as usize, Wire::flush)?;
                *ping_count += 1;
                next_ping_at += interval;
            }
            let wait = next_ping_at.min(duration).saturating_sub(start.elapsed());
            fleet.poll_messages(wait.min(STOP_POLL_INTERVAL), &mut |_, _| {})?;
        }
        Ok(())
    }
}

/// Persistent sessions that go offline, and reconnect after the server is restarted.
#[derive(Debug)]
pub struct Sessions {
    pub count: u32,
    pub version: Version,
    pub warm_up: Duration,
}

impl Trial for Sessions {
    fn description(&self) -> String {
        let sessions = pluralize(self.count as usize, "persistent session");
        format!(
            "{sessions}, each with {FILTERS_PER_SESSION} filters at QoS 1. Memory is measured while they are offline."
        )
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            MEMORY,
            BASELINE_MEMORY,
            JOINED,
            JOINED_CPU,
            STARTED,
            REJOINED,
            REJOINED_CPU,
        ]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let count = self.count as usize;
        let target = context.cluster.target.clone();
        let stop = context.stop;
        let sender_options = options("sender", self.version, 1);
        let mut sender = connect_one(context, &sender_options)?;
        let mut values = vec![(BASELINE_MEMORY, resident_memory_bytes(context)?)];
        let options = Options {
            is_persistent: true,
            ..options("device", self.version, 1)
        };
        let patterns = |device| {
            (0..FILTERS_PER_SESSION)
                .map(|filter| subject(device, filter))
                .collect()
        };
        let join = || Fleet::open(&target, &options, (0..count).map(patterns), stop);
        let (fleet, joined_ns, cpu_ns) = timed(context, join)?;
        values.extend([(JOINED, joined_ns), (JOINED_CPU, cpu_ns)]);
        fleet.disconnect_all()?;
        let disconnected_at = Instant::now();
        while let Some(wait) = self.warm_up.checked_sub(disconnected_at.elapsed()) {
            sender.poll_messages(wait.min(STOP_POLL_INTERVAL), &mut |_, _| {})?;
        }
        values.push((MEMORY, resident_memory_bytes(context)?));
        sender.disconnect_all()?;

        let server = &mut context.cluster.servers[0];
        server.stop();
        let start = Instant::now();
        server.respawn(context.cores)?;
        server.wait_until_ready(context.server)?;
        let mut sender = connect_one(context, &sender_options)?;
        values.push((STARTED, ns_between(start, Instant::now())));
        // The devices do not subscribe again, because their sessions must have kept the
        // subscriptions.
        let rejoin = || Fleet::open(&target, &options, repeat_n(Vec::new(), count), stop);
        let (mut fleet, rejoined_ns, cpu_ns) = timed(context, rejoin)?;
        values.extend([(REJOINED, rejoined_ns), (REJOINED_CPU, cpu_ns)]);

        let target_subject = |device| subject(device, device % FILTERS_PER_SESSION);
        sender.publish_all((0..count).map(target_subject))?;
        fleet.expect_messages(count, |device, received| {
            (received == target_subject(device)).then_some(device)
        })?;
        context.cluster.kill(&[0]);
        Ok(values)
    }
}

fn subject(device: usize, filter: usize) -> String {
    format!("devices.{device}.command-{filter}")
}

pub(super) fn options(name: &str, version: Version, qos: u8) -> Options {
    Options {
        client_id: name.to_owned(),
        is_version_5: version == Version::V5,
        qos,
        ..Options::default()
    }
}

/// Connects one client without subscriptions. A server's first client may cause it to create its
/// stores.
pub(super) fn connect_one<'a>(
    context: &TrialContext<'a>,
    options: &Options,
) -> Result<Fleet<'a>, Box<dyn Error>> {
    Fleet::open(&context.cluster.target, options, [Vec::new()], context.stop)
}

pub(super) fn resident_memory_bytes(context: &TrialContext<'_>) -> std::io::Result<f64> {
    Ok(ProcessMonitor::new(context.cluster.pids()[0])?.memory_before_bytes() as f64)
}

/// Runs `work`. Returns its result, its duration, and the server's CPU time during it, both in
/// nanoseconds.
pub(super) fn timed<T>(
    context: &TrialContext<'_>,
    work: impl FnOnce() -> Result<T, Box<dyn Error>>,
) -> Result<(T, f64, f64), Box<dyn Error>> {
    let mut monitor = ProcessMonitor::new(context.cluster.pids()[0])?;
    monitor.on_measurement_start();
    let start = Instant::now();
    let result = work()?;
    let elapsed_ns = ns_between(start, Instant::now());
    monitor.on_measurement_end();
    let cost = monitor.cost(1, None).ok_or("the server exited")?;
    Ok((result, elapsed_ns, (cost.user_ns + cost.system_ns) as f64))
}
