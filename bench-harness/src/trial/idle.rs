//! A trial with many idle streams: their cost, and their recovery time after a kill.
//!
//! During the measurement the streams are empty and no client is connected. Afterwards each must
//! acknowledge a message, so a server cannot cheat by not running them.

use super::requests::send_with_retries;
use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::cost::ProcessMonitor;
use crate::load::jetstream::replicas;
use crate::record::ServerCost;
use crate::report::quantity::pluralize;
use serde_json::json;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

const CREATED: Metric = Metric::new("created_ns", "until all are created");
const CPU: Metric = Metric::new("cpu_ns", "CPU per second, all servers");
const MEMORY: Metric = Metric::new("memory_bytes", "memory of a server");
const BASELINE_MEMORY: Metric = Metric::new("empty_bytes", "memory of a server without streams");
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
    pub kill_server: bool,
}

impl Trial for Idle {
    fn description(&self) -> String {
        format!(
            "{}, each with {} and {}.",
            pluralize(self.streams as usize, "idle stream"),
            pluralize(self.replicas.into(), "replica"),
            pluralize(self.consumers as usize, "consumer")
        )
    }

    fn metrics(&self) -> &'static [Metric] {
        &[CPU, MEMORY, BASELINE_MEMORY, CREATED, KILLED]
    }

    fn has_streams(&self) -> bool {
        true
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let mut values = vec![(BASELINE_MEMORY, mean_memory_bytes(context)?)];
        let start = Instant::now();
        self.create(context)?;
        values.push((CREATED, ns_between(start, Instant::now())));
        sleep(self.warm_up, context.stop);
        values.push((CPU, self.cpu_ns_per_s(context)?));
        values.push((MEMORY, mean_memory_bytes(context)?));

        let all_servers: Vec<usize> = (0..context.cluster.servers.len()).collect();
        let killed_at = Instant::now();
        if self.kill_server {
            // Kill the last server, because the client is connected to the first.
            context.cluster.kill(&all_servers[all_servers.len() - 1..]);
        }
        let publish = |stream| (format!("{}.new", name(stream)), "x".to_owned());
        send_with_retries(
            &context.cluster.target,
            self.streams.into(),
            &publish,
            context.stop,
        )?;
        if self.kill_server {
            values.push((KILLED, ns_between(killed_at, Instant::now())));
        }
        // A clean shutdown with this many streams can take longer than the trial.
        context.cluster.kill(&all_servers);
        Ok(values)
    }
}

impl Idle {
    fn create(&self, context: &TrialContext<'_>) -> Result<(), Box<dyn Error>> {
        let target = &context.cluster.target;
        let streams = u64::from(self.streams);
        let stream_request = |number| {
            let name = name(number);
            let config = replicas::config(&name, self.replicas);
            (format!("$JS.API.STREAM.CREATE.{name}"), config.to_string())
        };
        send_with_retries(target, streams, &stream_request, context.stop)?;
        let consumer = |number| {
            let stream_request = name(number % streams);
            let consumer = format!("C{}", number / streams);
            let config = json!({ "durable_name": consumer, "ack_policy": "explicit" });
            let body = json!({ "stream_name": stream_request, "config": config });
            let subject = format!("$JS.API.CONSUMER.CREATE.{stream_request}.{consumer}");
            (subject, body.to_string())
        };
        let consumers = streams * u64::from(self.consumers);
        send_with_retries(target, consumers, &consumer, context.stop)
    }

    fn cpu_ns_per_s(&self, context: &TrialContext<'_>) -> Result<f64, Box<dyn Error>> {
        let mut monitors = open_monitors(context)?;
        let start = Instant::now();
        monitors
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_start);
        sleep(self.duration, context.stop);
        let elapsed_s = start.elapsed().as_secs_f64();
        monitors
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_end);
        let cost = ServerCost::sum(monitors.iter().map(|monitor| monitor.cost(1, None)));
        let cost = cost.ok_or("a server exited")?;
        Ok((cost.user_ns + cost.system_ns) as f64 / elapsed_s)
    }
}

fn name(stream: u64) -> String {
    format!("IDLE_{stream}")
}

fn open_monitors(context: &TrialContext<'_>) -> std::io::Result<Vec<ProcessMonitor>> {
    context
        .cluster
        .pids()
        .into_iter()
        .map(ProcessMonitor::new)
        .collect()
}

fn mean_memory_bytes(context: &TrialContext<'_>) -> std::io::Result<f64> {
    let monitors = open_monitors(context)?;
    let sum: u64 = monitors
        .iter()
        .map(ProcessMonitor::memory_before_bytes)
        .sum();
    Ok(sum as f64 / monitors.len() as f64)
}

fn sleep(duration: Duration, stop: &AtomicBool) {
    let start = Instant::now();
    while start.elapsed() < duration && !stop.load(Relaxed) {
        thread::sleep(
            duration
                .saturating_sub(start.elapsed())
                .min(STOP_POLL_INTERVAL),
        );
    }
}

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
