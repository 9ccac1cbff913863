//! Kills the server of a subscriber, which then connects to another one.
//!
//! - The subscriber knows only its own server, and learns the others from `connect_urls`.
//! - It connects again at once. Client libraries may add a pause, which is the same for all
//!   servers.
//! - The publisher is on a third server if there is one, so the new subscription must cross a
//!   route.

use super::probes::Prober;
use super::{Metric, Stage, Trial, Values, ns_between};
use crate::load::propagation::{WITHIN, repeat};
use crate::load::{SingleClient, Target, tag};
use std::error::Error;
use std::thread;
use std::time::{Duration, Instant};

const NOTICED: Metric = Metric::new("noticed_ns", "until the connection is closed");
const SUBSCRIBED: Metric = Metric::new("subscribed_ns", "until subscribed on another server");
const RECEIVING: Metric = Metric::new("receiving_ns", "until a message arrives");

#[derive(Debug)]
pub struct Failover;

impl Trial for Failover {
    fn about(&self) -> String {
        "A server is killed, and its subscriber connects to another one.".to_owned()
    }

    fn figures(&self) -> &'static [Metric] {
        &[NOTICED, SUBSCRIBED, RECEIVING]
    }

    fn measure(&self, stage: &mut Stage<'_>) -> Result<Values, Box<dyn Error>> {
        let target = &stage.cluster.target;
        let stop = stage.stop;
        let pattern = format!("{}.failover.*", tag());
        let subscribe = |server| SingleClient::open(server, "subscriber", vec![pattern.clone()]);
        let mut subscriber = subscribe(target)?;
        let next = advertised(target, &subscriber.greeting.connect_urls)?;
        let is_third = |server: &&Target| server.address != next.address;
        let third = target.others.iter().find(is_third);
        let mut prober = Prober::open(third.unwrap_or(next), stop)?;
        prober.wait_until_delivered(&[&pattern], &mut subscriber)?;

        let victim = &mut stage.cluster.servers[0];
        thread::scope(|scope| {
            // Kill on another thread, because `kill` blocks until the process has exited, and the
            // client must react before that.
            let killer = scope.spawn(|| {
                let killed = Instant::now();
                victim.kill();
                killed
            });
            let overdue = "the connection to the killed server is still open";
            repeat(overdue, WITHIN, stop, || {
                Ok(subscriber.turn(CLOSE_WAIT, &mut |_| {}).is_err())
            })?;
            let noticed = Instant::now();
            let mut subscriber = subscribe(next)?;
            let subscribed = Instant::now();
            prober.wait_until_delivered(&[&pattern], &mut subscriber)?;
            let receiving = Instant::now();
            let killed = killer.join().map_err(|_| "the server was not killed")?;
            let moments = [
                (NOTICED, noticed),
                (SUBSCRIBED, subscribed),
                (RECEIVING, receiving),
            ];
            let since_kill = |(figure, moment)| (figure, ns_between(killed, moment));
            Ok(moments.map(since_kill).to_vec())
        })
    }
}

/// Returns the first peer of `target` that appears in `urls`.
fn advertised<'a>(target: &'a Target, urls: &[String]) -> Result<&'a Target, String> {
    let named = |url: &String| {
        let mut others = target.others.iter();
        others.find(|server| server.address.to_string() == *url)
    };
    urls.iter().find_map(named).ok_or_else(|| {
        format!("the client cannot fail over: `connect_urls` names no other server: {urls:?}")
    })
}

const CLOSE_WAIT: Duration = Duration::from_millis(50);
