//! A replicated stream loses its leader twice: by SIGKILL, and by SIGSTOP. In between, the killed
//! server misses many messages, restarts and catches up.
//!
//! - The publisher is on a follower's server, so it keeps its connection.
//! - An outage lasts from the signal until the first ack of a message sent after the signal took
//!   effect.
//! - A server has caught up when its own monitoring endpoint counts all messages.
//! - At the end, the stream must have all acknowledged messages.

use super::writer::Writer;
use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::load::jetstream::{Api, replicas};
use crate::report::quantity::pluralize;
use std::error::Error;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

const KILLED: Metric = Metric::new("killed_ns", "without acks after kill -9");
const CAUGHT_UP: Metric = Metric::new("caught_up_ns", "start and catch up");
const PAUSED: Metric = Metric::new("paused_ns", "without acks after SIGSTOP");

#[derive(Debug)]
pub struct LeaderLoss {
    /// Number of replicas: at least 3, and equal to the number of servers.
    pub replicas: u16,
    /// Number of messages stored while the killed server is down.
    pub missed: u32,
}

impl Trial for LeaderLoss {
    fn description(&self) -> String {
        let missed = pluralize(self.missed as usize, "message");
        format!("A stream's leader is killed, and misses {missed}. Then the new one is paused.")
    }

    fn metrics(&self) -> &'static [Metric] {
        &[KILLED, PAUSED, CAUGHT_UP]
    }

    fn has_streams(&self) -> bool {
        true
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let target = context.cluster.target.clone();
        let stop = context.stop;
        let config = replicas::config(STREAM, self.replicas);
        Api::open(&target)?.request(&format!("STREAM.CREATE.{STREAM}"), &config)?;
        let mut writer = Writer::open(&target, STREAM, stop)?;

        let leader = self.publish_on_follower(context, &mut writer)?;
        let killed_at = Instant::now();
        context.cluster.servers[leader].kill();
        // `probe` returns once a new message has been acknowledged.
        writer.probe()?;
        let mut values = vec![(KILLED, ns_between(killed_at, Instant::now()))];

        writer.fill(self.missed.into())?;
        let spawned_at = Instant::now();
        context.cluster.servers[leader].respawn(context.cores)?;
        context.cluster.servers[leader].wait_until_ready(context.server)?;
        wait_for_messages(context, leader, writer.highest_acked())?;
        values.push((CAUGHT_UP, ns_between(spawned_at, Instant::now())));

        let leader = self.publish_on_follower(context, &mut writer)?;
        let paused_at = Instant::now();
        context.cluster.servers[leader].pause()?;
        writer.probe()?;
        values.push((PAUSED, ns_between(paused_at, Instant::now())));

        context.cluster.servers[leader].resume();
        context.cluster.wait_for_jetstream(stop)?;
        replicas::wait_until_current(&target, STREAM, self.replicas, stop)?;
        writer.verify()?;
        Ok(values)
    }
}

impl LeaderLoss {
    /// Moves the writer to a follower's server, and publishes for a moment. Returns the leader's
    /// index in `cluster.servers`.
    fn publish_on_follower(
        &self,
        context: &TrialContext<'_>,
        writer: &mut Writer<'_>,
    ) -> Result<usize, Box<dyn Error>> {
        let target = &context.cluster.target;
        let leader = replicas::wait_until_current(target, STREAM, self.replicas, context.stop)?;
        let leader = context.cluster.position_of(&leader)?;
        writer.connect(if leader == 0 {
            &target.peers[0]
        } else {
            target
        })?;
        for _ in 0..WARM_UP_MESSAGES {
            writer.probe()?;
        }
        Ok(leader)
    }
}

/// Waits until the server's local replica has `count` messages.
fn wait_for_messages(
    context: &TrialContext<'_>,
    position: usize,
    count: u64,
) -> Result<(), String> {
    let start = Instant::now();
    loop {
        let state = match context.cluster.message_count(position) {
            Ok(stored) if stored >= count => return Ok(()),
            Ok(stored) => format!("it has {stored} of {count} messages"),
            Err(error) => format!("its /jsz endpoint cannot be read: {error}"),
        };
        if start.elapsed() > CATCH_UP_TIMEOUT || context.stop.load(Relaxed) {
            return Err(format!("the killed server does not catch up: {state}"));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

const STREAM: &str = "FAILOVER";
const WARM_UP_MESSAGES: u32 = 20;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
