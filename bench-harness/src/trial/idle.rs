//! A trial with many idle streams: their cost, and their recovery time after a kill.
//!
//! During the measurement the streams are empty and no client is connected. Afterwards each must
//! acknowledge a message, so a server cannot cheat by not running them.

use super::requests::repeat_until_done;
use super::{Metric, Stage, Trial, Values, ns_between};
use crate::cost::ProcessMonitor;
use crate::load::jetstream::replicas;
use crate::record::ServerCost;
use crate::report::quantity::counted;
use serde_json::json;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

const CREATED: Metric = Metric::new("created_ns", "until all are created");
const CPU: Metric = Metric::new("cpu_ns", "CPU per second, all servers");
const MEMORY: Metric = Metric::new("memory_bytes", "memory of a server");
const EMPTY: Metric = Metric::new("empty_bytes", "memory of a server without streams");
const KILLED: Metric = Metric::new("killed_ns", "until all acknowledge after kill -9");

#[derive(Debug)]
pub struct Idle {
    pub streams: u32,
    /// Consumers per stream.
    pub consumers: u32,
    /// Replicas per stream, equal to the number of servers.
    pub replicas: u16,
    pub warm_up: Duration,
    pub duration: Duration,
    /// Whether to kill a server after the measurement.
    pub is_killing: bool,
}

impl Trial for Idle {
    fn about(&self) -> String {
        format!(
            "{}, each with {} and {}.",
            counted(self.streams as usize, "idle stream"),
            counted(self.replicas.into(), "replica"),
            counted(self.consumers as usize, "consumer")
        )
    }

    fn figures(&self) -> &'static [Metric] {
        &[CPU, MEMORY, EMPTY, CREATED, KILLED]
    }

    fn has_streams(&self) -> bool {
        true
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        let mut values = vec![(EMPTY, mean_memory_bytes(stage)?)];
        let begun = Instant::now();
        self.create(stage)?;
        values.push((CREATED, ns_between(begun, Instant::now())));
        sleep(self.warm_up, stage.stop);
        values.push((CPU, self.cpu_ns_per_s(stage)?));
        values.push((MEMORY, mean_memory_bytes(stage)?));

        let all: Vec<usize> = (0..stage.cluster.servers.len()).collect();
        let killed = Instant::now();
        if self.is_killing {
            // Kill the last server, because the client is connected to the first.
            stage.cluster.kill(&all[all.len() - 1..]);
        }
        let publish = |stream| (format!("{}.new", name(stream)), "x".to_owned());
        repeat_until_done(
            &stage.cluster.target,
            self.streams.into(),
            &publish,
            stage.stop,
        )?;
        if self.is_killing {
            values.push((KILLED, ns_between(killed, Instant::now())));
        }
        // A clean shutdown with this many streams can take longer than the trial.
        stage.cluster.kill(&all);
        Ok(values)
    }
}

impl Idle {
    fn create(&self, stage: &Stage<'_>) -> Result<(), Box<dyn Error>> {
        let target = &stage.cluster.target;
        let streams = u64::from(self.streams);
        let stream = |number| {
            let name = name(number);
            let config = replicas::config(&name, self.replicas);
            (format!("$JS.API.STREAM.CREATE.{name}"), config.to_string())
        };
        repeat_until_done(target, streams, &stream, stage.stop)?;
        let consumer = |number| {
            let stream = name(number % streams);
            let consumer = format!("C{}", number / streams);
            let config = json!({ "durable_name": consumer, "ack_policy": "explicit" });
            let body = json!({ "stream_name": stream, "config": config });
            let subject = format!("$JS.API.CONSUMER.CREATE.{stream}.{consumer}");
            (subject, body.to_string())
        };
        let consumers = streams * u64::from(self.consumers);
        repeat_until_done(target, consumers, &consumer, stage.stop)
    }

    fn cpu_ns_per_s(&self, stage: &Stage<'_>) -> Result<f64, Box<dyn Error>> {
        let mut watches = watches(stage)?;
        let begun = Instant::now();
        watches
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_start);
        sleep(self.duration, stage.stop);
        let lasted_s = begun.elapsed().as_secs_f64();
        watches
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_end);
        let cost = ServerCost::sum(watches.iter().map(|watch| watch.cost(1, None)));
        let cost = cost.ok_or("a server exited")?;
        Ok((cost.user_ns + cost.system_ns) as f64 / lasted_s)
    }
}

fn name(stream: u64) -> String {
    format!("IDLE_{stream}")
}

fn watches(stage: &Stage<'_>) -> std::io::Result<Vec<ProcessMonitor>> {
    stage
        .cluster
        .pids()
        .into_iter()
        .map(ProcessMonitor::new)
        .collect()
}

fn mean_memory_bytes(stage: &Stage<'_>) -> std::io::Result<f64> {
    let watches = watches(stage)?;
    let sum: u64 = watches
        .iter()
        .map(ProcessMonitor::memory_before_bytes)
        .sum();
    Ok(sum as f64 / watches.len() as f64)
}

fn sleep(time: Duration, stop: &AtomicBool) {
    let begun = Instant::now();
    while begun.elapsed() < time && !stop.load(Relaxed) {
        thread::sleep(time.saturating_sub(begun.elapsed()).min(STOP_WITHIN));
    }
}

const STOP_WITHIN: Duration = Duration::from_millis(100);
