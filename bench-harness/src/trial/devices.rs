//! Trials with many MQTT clients: their cost while idle or offline, and the time until all have
//! connected.
//!
//! After the measurements, each device must receive a message, so a server cannot cheat by dropping
//! some.

use super::{Metric, Stage, Trial, Values, ns_between};
use crate::cost::ProcessMonitor;
use crate::load::Fleet;
use crate::report::quantity::counted;
use crate::scenario::mqtt::Version;
use crate::wire::Wire;
use crate::wire::mqtt::Options;
use std::error::Error;
use std::iter::repeat_n;
use std::time::{Duration, Instant};

const CPU: Metric = Metric::new("cpu_ns", "CPU per second");
pub(super) const MEMORY: Metric = Metric::new("memory_bytes", "memory");
const EMPTY: Metric = Metric::new("empty_bytes", "memory without devices");
const JOINED: Metric = Metric::new("joined_ns", "until all have subscribed");
const JOINED_CPU: Metric = Metric::new("joined_cpu_ns", "CPU for that");
const STARTED: Metric = Metric::new("started_ns", "from a start to the first CONNACK");
const BACK: Metric = Metric::new("back_ns", "until all have connected again");
const BACK_CPU: Metric = Metric::new("back_cpu_ns", "CPU for that");

const KEEP_ALIVE_S: u16 = 60;
/// Number of filters per persistent session.
const FILTERS: usize = 5;
const STOP_WITHIN: Duration = Duration::from_millis(100);

/// Devices with clean sessions, which ping round-robin.
#[derive(Debug)]
pub struct IdleDevices {
    pub count: u32,
    pub version: Version,
    pub warm_up: Duration,
    pub duration: Duration,
}

impl Trial for IdleDevices {
    fn about(&self) -> String {
        let devices = counted(self.count as usize, "idle device");
        format!("{devices}, each with one subscription and a ping every {KEEP_ALIVE_S} s.")
    }

    fn figures(&self) -> &'static [Metric] {
        &[CPU, MEMORY, EMPTY, JOINED, JOINED_CPU]
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        let count = self.count as usize;
        let mut sender = single(stage, &options("sender", self.version, 1))?;
        let mut values = vec![(EMPTY, memory_bytes(stage)?)];
        let options = Options {
            keep_alive_s: KEEP_ALIVE_S,
            ..options("device", self.version, 0)
        };
        let patterns = (0..count).map(|device| vec![subject(device, 0)]);
        let join = || Fleet::open(&stage.cluster.target, &options, patterns, stage.stop);
        let (mut fleet, joined_ns, cpu_ns) = timed(stage, join)?;
        values.extend([(JOINED, joined_ns), (JOINED_CPU, cpu_ns)]);

        let mut pinged = 0;
        self.ping(&mut fleet, &mut pinged, self.warm_up)?;
        let ping = || self.ping(&mut fleet, &mut pinged, self.duration);
        let ((), lasted_ns, cpu_ns) = timed(stage, ping)?;
        values.extend([
            (CPU, cpu_ns / lasted_ns * 1e9),
            (MEMORY, memory_bytes(stage)?),
        ]);

        sender.publish_all((0..count).map(|device| subject(device, 0)))?;
        fleet.expect(count, |device, got| {
            (got == subject(device, 0)).then_some(device)
        })?;
        // A clean shutdown with this many devices can take longer than the trial.
        stage.cluster.kill(&[0]);
        Ok(values)
    }
}

impl IdleDevices {
    /// Sends pings for `time`, spread evenly over the keep-alive interval. `pinged` counts them.
    fn ping(
        &self,
        fleet: &mut Fleet<'_>,
        pinged: &mut usize,
        time: Duration,
    ) -> Result<(), Box<dyn Error>> {
        let pause = Duration::from_secs(KEEP_ALIVE_S.into()) / self.count;
        let begun = Instant::now();
        let mut next = Duration::ZERO;
        while begun.elapsed() < time {
            while next <= begun.elapsed() {
                // In MQTT, `Wire::flush` sends a `PINGREQ`.
                fleet.send(*pinged % self.count as usize, Wire::flush)?;
                *pinged += 1;
                next += pause;
            }
            let wait = next.min(time).saturating_sub(begun.elapsed());
            fleet.turn(wait.min(STOP_WITHIN), &mut |_, _| {})?;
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
    fn about(&self) -> String {
        let sessions = counted(self.count as usize, "persistent session");
        format!(
            "{sessions}, each with {FILTERS} filters at QoS 1. Memory is measured while they are offline."
        )
    }

    fn figures(&self) -> &'static [Metric] {
        &[MEMORY, EMPTY, JOINED, JOINED_CPU, STARTED, BACK, BACK_CPU]
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        let count = self.count as usize;
        let target = stage.cluster.target.clone();
        let stop = stage.stop;
        let of_sender = options("sender", self.version, 1);
        let mut sender = single(stage, &of_sender)?;
        let mut values = vec![(EMPTY, memory_bytes(stage)?)];
        let options = Options {
            is_persistent: true,
            ..options("device", self.version, 1)
        };
        let patterns = |device| (0..FILTERS).map(|filter| subject(device, filter)).collect();
        let join = || Fleet::open(&target, &options, (0..count).map(patterns), stop);
        let (fleet, joined_ns, cpu_ns) = timed(stage, join)?;
        values.extend([(JOINED, joined_ns), (JOINED_CPU, cpu_ns)]);
        fleet.leave()?;
        let left = Instant::now();
        while let Some(wait) = self.warm_up.checked_sub(left.elapsed()) {
            sender.turn(wait.min(STOP_WITHIN), &mut |_, _| {})?;
        }
        values.push((MEMORY, memory_bytes(stage)?));
        sender.leave()?;

        let server = &mut stage.cluster.servers[0];
        server.stop();
        let begun = Instant::now();
        server.spawn_again(stage.cores)?;
        server.wait_until_ready(stage.server)?;
        let mut sender = single(stage, &of_sender)?;
        values.push((STARTED, ns_between(begun, Instant::now())));
        // The devices do not subscribe again, because their sessions must have kept the
        // subscriptions.
        let rejoin = || Fleet::open(&target, &options, repeat_n(Vec::new(), count), stop);
        let (mut fleet, back_ns, cpu_ns) = timed(stage, rejoin)?;
        values.extend([(BACK, back_ns), (BACK_CPU, cpu_ns)]);

        let wanted = |device| subject(device, device % FILTERS);
        sender.publish_all((0..count).map(wanted))?;
        fleet.expect(count, |device, got| {
            (got == wanted(device)).then_some(device)
        })?;
        stage.cluster.kill(&[0]);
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
pub(super) fn single<'a>(
    stage: &Stage<'a>,
    options: &Options,
) -> Result<Fleet<'a>, Box<dyn Error>> {
    Fleet::open(&stage.cluster.target, options, [Vec::new()], stage.stop)
}

pub(super) fn memory_bytes(stage: &Stage<'_>) -> std::io::Result<f64> {
    Ok(ProcessMonitor::new(stage.cluster.pids()[0])?.memory_before_bytes() as f64)
}

/// Runs `work`. Returns its result, its duration, and the server's CPU time during it, both in
/// nanoseconds.
pub(super) fn timed<T>(
    stage: &Stage<'_>,
    work: impl FnOnce() -> Result<T, Box<dyn Error>>,
) -> Result<(T, f64, f64), Box<dyn Error>> {
    let mut watch = ProcessMonitor::new(stage.cluster.pids()[0])?;
    watch.on_measurement_start();
    let begun = Instant::now();
    let result = work()?;
    let lasted_ns = ns_between(begun, Instant::now());
    watch.on_measurement_end();
    let cost = watch.cost(1, None).ok_or("the server exited")?;
    Ok((result, lasted_ns, (cost.user_ns + cost.system_ns) as f64))
}
