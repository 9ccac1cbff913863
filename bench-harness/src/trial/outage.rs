//! Measures how quickly a real leaf node reconnects after a long outage of its hub.

use super::{Metric, Stage, Trial, Values, ns_between};
use crate::load::{propagation, tag};
use crate::report::quantity::seconds;
use std::error::Error;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

const BACK: Metric = Metric::new("back_ns", "from the hub's return until messages pass");

/// The position of the hub in the cluster.
const HUB: usize = 1;
const STOP_WITHIN: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct Outage {
    pub duration: Duration,
}

impl Trial for Outage {
    fn about(&self) -> String {
        let duration = seconds(self.duration.as_secs_f64());
        format!("The hub is killed, and started again after {duration}.")
    }

    fn figures(&self) -> &'static [Metric] {
        &[BACK]
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        let hub = &mut stage.cluster.servers[HUB];
        hub.kill();
        let killed = Instant::now();
        while let Some(wait) = self.duration.checked_sub(killed.elapsed()) {
            if stage.stop.load(Relaxed) {
                return Ok(Values::new());
            }
            thread::sleep(wait.min(STOP_WITHIN));
        }
        hub.spawn_again(stage.cores)?;
        hub.wait_until_ready(stage.server)?;
        let returned = Instant::now();
        propagation::wait(
            &stage.cluster.target,
            &tag(),
            propagation::WITHIN,
            stage.stop,
        )?;
        Ok(vec![(BACK, ns_between(returned, Instant::now()))])
    }
}
