//! A trial of a hub with many idle leaf nodes: their cost, and the time until all have reconnected
//! after the hub is killed.
//!
//! After each measurement, each leaf node must receive a message, so a hub cannot cheat by dropping
//! some.

use super::fake_leaves::FakeLeaves;
use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::cost::ProcessMonitor;
use crate::load::{SingleClient, raise_file_limit};
use crate::report::quantity::pluralize;
use std::error::Error;
use std::time::{Duration, Instant};

const CPU: Metric = Metric::new("cpu_ns", "CPU per second");
const MEMORY: Metric = Metric::new("memory_bytes", "memory");
const BASELINE_MEMORY: Metric = Metric::new("empty_bytes", "memory without leaf nodes");
const JOINED: Metric = Metric::new("joined_ns", "until all have joined");
const REJOINED: Metric = Metric::new("back_ns", "until all are back after kill -9");

/// File descriptors that the generator or a hub needs in addition to one per leaf node.
const EXTRA_FDS: u64 = 256;

#[derive(Debug)]
pub struct Leaves {
    pub count: u32,
    pub warm_up: Duration,
    pub duration: Duration,
}

impl Trial for Leaves {
    fn description(&self) -> String {
        let leaves = pluralize(self.count as usize, "idle leaf node");
        format!("{leaves}, isolated, each with one subscription.")
    }

    fn metrics(&self) -> &'static [Metric] {
        &[CPU, MEMORY, BASELINE_MEMORY, JOINED, REJOINED]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        raise_file_limit(self.count.into(), EXTRA_FDS)?;
        let address = context.cluster.link_address(0);
        let pid = context.cluster.pids()[0];
        let join = || FakeLeaves::join(address, self.count as usize, context.stop);
        let memory_bytes =
            || ProcessMonitor::new(pid).map(|monitor| monitor.memory_before_bytes() as f64);
        let mut values = vec![(BASELINE_MEMORY, memory_bytes()?)];
        let start = Instant::now();
        let mut leaves = join()?;
        values.push((JOINED, ns_between(start, Instant::now())));
        leaves.idle(self.warm_up)?;
        values.push((CPU, self.cpu_ns_per_s(pid, &mut leaves)?));
        values.push((MEMORY, memory_bytes()?));
        self.verify(context, &mut leaves)?;

        let hub = &mut context.cluster.servers[0];
        let killed_at = Instant::now();
        hub.kill();
        leaves.wait_for_close()?;
        hub.respawn(context.cores)?;
        hub.wait_until_ready(context.server)?;
        let mut leaves = join()?;
        values.push((REJOINED, ns_between(killed_at, Instant::now())));
        self.verify(context, &mut leaves)?;
        // A clean shutdown with this many leaf nodes can take longer than the trial.
        context.cluster.kill(&[0]);
        Ok(values)
    }
}

impl Leaves {
    fn cpu_ns_per_s(&self, pid: u32, leaves: &mut FakeLeaves<'_>) -> Result<f64, Box<dyn Error>> {
        let mut monitor = ProcessMonitor::new(pid)?;
        let start = Instant::now();
        monitor.on_measurement_start();
        leaves.idle(self.duration)?;
        monitor.on_measurement_end();
        let cost = monitor.cost(1, None).ok_or("the hub exited")?;
        Ok((cost.user_ns + cost.system_ns) as f64 / start.elapsed().as_secs_f64())
    }

    /// Publishes a message to each leaf node's subject, and waits until all have received it.
    fn verify(
        &self,
        context: &TrialContext<'_>,
        leaves: &mut FakeLeaves<'_>,
    ) -> Result<(), Box<dyn Error>> {
        let mut client = SingleClient::open(&context.cluster.target, "leaves", Vec::new())?;
        for number in 0..self.count as usize {
            client.publish(FakeLeaves::subject(number).as_bytes(), None, b"");
        }
        leaves.wait_for_messages(|| Ok(client.poll_messages(Duration::ZERO, &mut |_| {})?))
    }
}
