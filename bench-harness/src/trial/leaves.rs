//! A trial of a hub with many idle leaf nodes: their cost, and the time until all have reconnected
//! after the hub is killed.
//!
//! After each measurement, each leaf node must receive a message, so a hub cannot cheat by dropping
//! some.

use super::fake_leaves::FakeLeaves;
use super::{Figure, Stage, Trial, Values, ns_between};
use crate::cost::Watch;
use crate::load::{SingleClient, allow_files};
use crate::report::quantity::counted;
use std::error::Error;
use std::time::{Duration, Instant};

const CPU: Figure = Figure::new("cpu_ns", "CPU in each second");
const MEMORY: Figure = Figure::new("memory_bytes", "memory");
const EMPTY: Figure = Figure::new("empty_bytes", "memory without leaf nodes");
const JOINED: Figure = Figure::new("joined_ns", "until all have joined");
const BACK: Figure = Figure::new("back_ns", "until all are back after kill -9");

/// File descriptors that the generator or a hub needs in addition to one per leaf node.
const OTHER_FILES: u64 = 256;

#[derive(Debug)]
pub struct Leaves {
    pub count: u32,
    pub warm_up: Duration,
    pub duration: Duration,
}

impl Trial for Leaves {
    fn about(&self) -> String {
        let leaves = counted(self.count as usize, "idle leaf node");
        format!("{leaves}, isolated, each with one subscription.")
    }

    fn figures(&self) -> &'static [Figure] {
        &[CPU, MEMORY, EMPTY, JOINED, BACK]
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        allow_files(self.count.into(), OTHER_FILES)?;
        let address = stage.cluster.link_address(0);
        let pid = stage.cluster.pids()[0];
        let join = || FakeLeaves::join(address, self.count as usize, stage.stop);
        let memory_bytes = || Watch::new(pid).map(|watch| watch.memory_before_bytes() as f64);
        let mut values = vec![(EMPTY, memory_bytes()?)];
        let begun = Instant::now();
        let mut leaves = join()?;
        values.push((JOINED, ns_between(begun, Instant::now())));
        leaves.idle(self.warm_up)?;
        values.push((CPU, self.cpu_ns_per_s(pid, &mut leaves)?));
        values.push((MEMORY, memory_bytes()?));
        self.verify(stage, &mut leaves)?;

        let hub = &mut stage.cluster.servers[0];
        let killed = Instant::now();
        hub.kill();
        leaves.wait_for_ends()?;
        hub.spawn_again(stage.cores)?;
        hub.wait_until_ready(stage.server)?;
        let mut leaves = join()?;
        values.push((BACK, ns_between(killed, Instant::now())));
        self.verify(stage, &mut leaves)?;
        // A clean shutdown with this many leaf nodes can take longer than the trial.
        stage.cluster.kill(&[0]);
        Ok(values)
    }
}

impl Leaves {
    fn cpu_ns_per_s(&self, pid: u32, leaves: &mut FakeLeaves<'_>) -> Result<f64, Box<dyn Error>> {
        let mut watch = Watch::new(pid)?;
        let begun = Instant::now();
        watch.measuring_begins();
        leaves.idle(self.duration)?;
        watch.measuring_ends();
        let cost = watch.cost(1, None).ok_or("the hub has ended")?;
        Ok((cost.user_ns + cost.system_ns) as f64 / begun.elapsed().as_secs_f64())
    }

    fn verify(&self, stage: &Stage<'_>, leaves: &mut FakeLeaves<'_>) -> Result<(), Box<dyn Error>> {
        let mut client = SingleClient::open(&stage.cluster.target, "leaves", Vec::new())?;
        for number in 0..self.count as usize {
            client.publish(FakeLeaves::subject(number).as_bytes(), None, b"");
        }
        leaves.wait_for_messages(|| Ok(client.turn(Duration::ZERO, &mut |_| {})?))
    }
}
