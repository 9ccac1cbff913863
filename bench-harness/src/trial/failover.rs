//! Kills the server of a subscriber, which then connects to another one.
//!
//! - The subscriber knows only its own server, and learns the others from `connect_urls`.
//! - It connects again at once. Client libraries may add a pause, which is the same for all
//!   servers.
//! - The publisher is on a third server if there is one, so the new subscription must cross a
//!   route.

use super::probes::Prober;
use super::{Metric, Trial, TrialContext, Values, ns_between};
use crate::load::propagation::{TIMEOUT, poll_until};
use crate::load::{SingleClient, Target, random_tag};
use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

const NOTICED: Metric = Metric::new("noticed_ns", "until the connection is closed");
const SUBSCRIBED: Metric = Metric::new("subscribed_ns", "until subscribed on another server");
const RECEIVING: Metric = Metric::new("receiving_ns", "until a message arrives");

#[derive(Debug)]
pub struct Failover;

impl Trial for Failover {
    fn description(&self) -> String {
        "A server is killed, and its subscriber connects to another one.".to_owned()
    }

    fn metrics(&self) -> &'static [Metric] {
        &[NOTICED, SUBSCRIBED, RECEIVING]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let target = &context.cluster.target;
        let stop = context.stop;
        let pattern = format!("{}.failover.*", random_tag());
        let subscribe = |server| SingleClient::open(server, "subscriber", vec![pattern.clone()]);
        let mut subscriber = subscribe(target)?;
        let failover_server = first_advertised_peer(target, &subscriber.greeting.connect_urls)?;
        let is_third = |server: &&Target| server.address != failover_server.address;
        let third = target.peers.iter().find(is_third);
        let mut prober = Prober::open(third.unwrap_or(failover_server), stop)?;
        prober.wait_until_delivered(&[&pattern], &mut subscriber)?;

        let victim = &mut context.cluster.servers[0];
        thread::scope(|scope| {
            // Kill on another thread, because `kill` blocks until the process has exited, and the
            // client must be able to react in the meantime.
            let killer = scope.spawn(|| {
                let killed_at = Instant::now();
                victim.kill();
                killed_at
            });
            let timeout_message = "the connection to the killed server is still open";
            poll_until(timeout_message, TIMEOUT, stop, || {
                Ok(subscriber.poll_messages(CLOSE_WAIT, &mut |_| {}).is_err())
            })?;
            let noticed_at = Instant::now();
            let mut subscriber = subscribe(failover_server)?;
            let subscribed_at = Instant::now();
            prober.wait_until_delivered(&[&pattern], &mut subscriber)?;
            let receiving_at = Instant::now();
            let killed_at = killer.join().map_err(|_| "the server was not killed")?;
            let timestamps = [
                (NOTICED, noticed_at),
                (SUBSCRIBED, subscribed_at),
                (RECEIVING, receiving_at),
            ];
            let since_kill = |(metric, time)| (metric, ns_between(killed_at, time));
            Ok(timestamps.map(since_kill).to_vec())
        })
    }
}

/// Returns the first peer of `target` that appears in `urls`.
fn first_advertised_peer<'a>(target: &'a Target, urls: &[String]) -> Result<&'a Target, String> {
    let find_server = |url: &String| {
        let mut others = target.peers.iter();
        others.find(|server| server.address.to_string() == *url)
    };
    urls.iter().find_map(find_server).ok_or_else(|| {
        format!("the client cannot fail over: `connect_urls` names no other server: {urls:?}")
    })
}

const CLOSE_WAIT: Duration = Duration::from_millis(50);
