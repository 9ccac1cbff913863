//! An interest storm: one client creates many subscriptions on the first server, and they are then
//! removed. The second, remote server must keep up.
//!
//! - A server announces new subscriptions in order, so the last one shows when all have arrived.
//! - There is no such order on a new route, or when subscriptions are removed. In those cases
//!   [`SAMPLES`] subscriptions are probed, which underestimates the time by less than 1 % on
//!   average.

use super::probes::Prober;
use super::{Metric, Trial, TrialContext, Values, bystanders, ns_between};
use crate::cost::ProcessMonitor;
use crate::load::{SingleClient, Target};
use crate::record::ServerCost;
use crate::report::quantity::pluralize;
use crate::rng::Rng;
use std::error::Error;
use std::sync::Arc;
use std::time::Instant;

const PROPAGATED: Metric = Metric::new("known_ns", "until the remote server delivers");
const CPU: Metric = Metric::new("cpu_ns", "CPU per subscription, all servers");
const REMOTE_CPU: Metric = Metric::new("remote_cpu_ns", "CPU per subscription, remote server");
const REMOTE_MEMORY: Metric = Metric::new("remote_memory_bytes", "memory per remote subscription");
const REMOVED: Metric = Metric::new("gone_ns", "until they are gone there");
const P99_QUIET: Metric = Metric::new("p99_quiet_ns", "p99 of bystanders, before");
const P99_SUBSCRIBING: Metric = Metric::new("p99_coming_ns", "p99 of bystanders, while they come");
const P99_UNSUBSCRIBING: Metric = Metric::new("p99_going_ns", "p99 of bystanders, while they go");

const SAMPLES: usize = 128;
/// The positions of the two servers in the cluster.
const ORIGIN: usize = 0;
const REMOTE: usize = 1;

#[derive(Debug)]
pub struct Storm {
    patterns: Arc<Vec<String>>,
    /// Whether the remote server starts after the subscriptions exist. They are then removed by
    /// killing their server.
    is_joining: bool,
    has_bystanders: bool,
}

impl Storm {
    /// Prepares the patterns. `subscriptions` must be at least 1.
    pub fn new(subscriptions: u32, is_joining: bool, has_bystanders: bool) -> Storm {
        let mut rng = Rng::new(1);
        Storm {
            patterns: Arc::new((0..subscriptions).map(|_| random_inbox(&mut rng)).collect()),
            is_joining,
            has_bystanders,
        }
    }
}

impl Trial for Storm {
    fn description(&self) -> String {
        let subscriptions = pluralize(self.patterns.len(), "subscription");
        if self.is_joining {
            format!("A server joins one with {subscriptions}, which is then killed.")
        } else {
            format!("A client makes {subscriptions}, and then closes its connection.")
        }
    }

    fn metrics(&self) -> &'static [Metric] {
        &[
            PROPAGATED,
            CPU,
            REMOTE_CPU,
            REMOTE_MEMORY,
            REMOVED,
            P99_QUIET,
            P99_SUBSCRIBING,
            P99_UNSUBSCRIBING,
        ]
    }

    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>> {
        let remote = context.cluster.target.peers[REMOTE - 1].clone();
        let mut values = Values::new();
        self.with_bystanders(&remote, P99_QUIET, &mut values, |_| Ok(()))?;
        let subscriber = self.create_interest(context, &remote, &mut values)?;
        let mut prober = Prober::open(&remote, context.stop)?;
        self.with_bystanders(&remote, P99_UNSUBSCRIBING, &mut values, |values| {
            let start = Instant::now();
            if self.is_joining {
                context.cluster.servers[ORIGIN].kill();
            }
            drop(subscriber);
            prober.wait_until_gone(&self.samples(SAMPLES))?;
            values.push((REMOVED, ns_between(start, Instant::now())));
            Ok(())
        })?;
        Ok(values)
    }
}

impl Storm {
    /// Creates the subscriptions, and returns their client once the remote server knows them.
    fn create_interest(
        &self,
        context: &mut TrialContext<'_>,
        remote: &Target,
        values: &mut Values,
    ) -> Result<SingleClient, Box<dyn Error>> {
        let cluster = &mut context.cluster;
        let stop = context.stop;
        let subscribe = || SingleClient::open(&cluster.target, "storm", self.patterns.clone());
        let idle_bytes = ProcessMonitor::new(cluster.servers[REMOTE].pid())?.memory_before_bytes();
        let mut subscriber = None;
        if self.is_joining {
            cluster.servers[REMOTE].kill();
            subscriber = Some(subscribe()?);
            cluster.servers[REMOTE].respawn(context.cores)?;
        }
        let spawned_at = Instant::now();
        let monitors = cluster.pids().into_iter().map(ProcessMonitor::new);
        let mut monitors = monitors.collect::<Result<Vec<_>, _>>()?;
        monitors
            .iter_mut()
            .for_each(ProcessMonitor::on_measurement_start);
        cluster.servers[REMOTE].wait_until_ready(context.server)?;
        let mut prober = Prober::open(remote, stop)?;
        let subscriber = self.with_bystanders(remote, P99_SUBSCRIBING, values, |values| {
            let (start, mut subscriber, sample_count) = match subscriber {
                Some(subscriber) => (spawned_at, subscriber, SAMPLES),
                None => (Instant::now(), subscribe()?, 1),
            };
            prober.wait_until_delivered(&self.samples(sample_count), &mut subscriber)?;
            values.push((PROPAGATED, ns_between(start, Instant::now())));
            monitors
                .iter_mut()
                .for_each(ProcessMonitor::on_measurement_end);
            Ok(subscriber)
        })?;
        values.extend(self.costs(&monitors, idle_bytes).ok_or("a server exited")?);
        Ok(subscriber)
    }

    /// Returns the CPU and memory costs per subscription. `idle_bytes` is the remote server's
    /// memory without the subscriptions.
    fn costs(&self, monitors: &[ProcessMonitor], idle_bytes: u64) -> Option<[(Metric, f64); 3]> {
        let count = self.patterns.len() as u64;
        let cost = |monitor: &ProcessMonitor| monitor.cost(count, None);
        let total = ServerCost::sum(monitors.iter().map(cost))?;
        let remote = cost(&monitors[REMOTE])?;
        let growth_bytes = remote.memory_peak_bytes.saturating_sub(idle_bytes);
        Some([
            (CPU, total.ns_per_message),
            (REMOTE_CPU, remote.ns_per_message),
            (REMOTE_MEMORY, growth_bytes as f64 / count as f64),
        ])
    }

    /// Calls `event`. If `has_bystanders` is set, unrelated clients of `remote` exchange messages
    /// meanwhile, and their p99 latency is added as `metric`.
    fn with_bystanders<T>(
        &self,
        remote: &Target,
        metric: Metric,
        values: &mut Values,
        event: impl FnOnce(&mut Values) -> Result<T, Box<dyn Error>>,
    ) -> Result<T, Box<dyn Error>> {
        if !self.has_bystanders {
            return event(values);
        }
        let (result, p99_ns) = bystanders::measure_during(remote, || event(values))?;
        values.push((metric, p99_ns));
        Ok(result)
    }

    /// Returns at most `count` evenly spaced patterns, from the last one backwards.
    fn samples(&self, count: usize) -> Vec<&str> {
        let patterns = self.patterns.iter().rev();
        let samples = patterns.step_by(self.patterns.len().div_ceil(count));
        samples.map(String::as_str).collect()
    }
}

/// Generates a wildcard inbox like the one on which a client library receives its replies.
fn random_inbox(rng: &mut Rng) -> String {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digit = |_| char::from(DIGITS[rng.below(62) as usize]);
    let id: String = (0..22).map(digit).collect();
    format!("_INBOX.{id}.*")
}
