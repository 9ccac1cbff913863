//! Measures how quickly a real leaf node reconnects after a long outage of its hub.

use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::load::{propagation, random_tag};
use crate::report::quantity::seconds;
use std::error::Error;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

const RECONNECTED: Metric = Metric::new("back_ns", "from the hub's return until messages pass");

/// The position of the hub in the cluster.
const HUB: usize = 1;
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct Outage {
    pub duration: Duration,
}

impl Trial for Outage {
    fn description(&self) -> String {
        let duration = seconds(self.duration.as_secs_f64());
        format!("The hub is killed, and started again after {duration}.")
    }

    fn metrics(&self) -> &'static [Metric] {
        &[RECONNECTED]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let hub = &mut context.cluster.servers[HUB];
        hub.kill();
        let killed_at = Instant::now();
        while let Some(wait) = self.duration.checked_sub(killed_at.elapsed()) {
            if context.stop.load(Relaxed) {
                return Ok(Values::new());
            }
            thread::sleep(wait.min(STOP_POLL_INTERVAL));
        }
        hub.respawn(context.cores)?;
        hub.wait_until_ready(context.server)?;
        let restarted_at = Instant::now();
        propagation::wait(
            &context.cluster.target,
            &random_tag(),
            propagation::TIMEOUT,
            context.stop,
        )?;
        Ok(vec![(
            RECONNECTED,
            ns_between(restarted_at, Instant::now()),
        )])
    }
}
