//! Trials, which cause one event in a fresh cluster and measure how long the cluster takes to
//! handle it. To compare several server programs, the trial is run on each of them in turn.
//!
//! | module | contents |
//! |---|---|
//! | `storm` | many subscriptions are created and removed |
//! | `failover` | a server is killed, and its client connects to another one |
//! | `leader_loss` | a stream's leader is killed and catches up, and the next one is paused |
//! | `idle` | many streams without messages |
//! | `leaves` | many leaf nodes without messages, and a restart of their hub |
//! | `fake_leaves` | the fake leaf nodes for that trial |
//! | `outage` | a real leaf node whose hub is down for a long time |
//! | `devices` | many MQTT clients: idle ones, and persistent sessions |
//! | `retained` | many retained MQTT messages |
//! | `filters` | wildcard filters over retained messages |
//! | `streaming` | a NATS Streaming publisher and durable subscriber |
//! | `order` | workers that keep each key in order |
//! | `writer` | a client that publishes to a replicated stream, with a ledger |
//! | `requests` | many requests, each retried until it succeeds |
//! | `probes` | messages that show whether a server knows a subscription |
//! | `bystanders` | the latency of other clients during an event |
//! | `table` | the result as text |
//!
//! For every metric except rates, lower is better. If a trial fails, there is no result.

mod bystanders;
mod devices;
mod failover;
mod fake_leaves;
mod filters;
mod idle;
mod leader_loss;
mod leaves;
mod order;
mod outage;
mod probes;
pub(crate) mod requests;
mod retained;
mod storm;
mod streaming;
mod table;
mod writer;

use crate::compare::schedule::run_order;
use crate::load::Credentials;
use crate::record::{Machine, SCHEMA, Spread, Trials};
use crate::run::now;
use crate::server::{Cluster, Server};
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

pub use devices::{IdleDevices, Sessions};
pub use failover::Failover;
pub use filters::Filters;
pub use idle::Idle;
pub use leader_loss::LeaderLoss;
pub use leaves::Leaves;
pub use order::KeyOrder;
pub use outage::Outage;
pub use retained::Retained;
pub use storm::Storm;
pub use streaming::Streaming;
pub use table::text;

/// One kind of trial.
pub trait Trial {
    /// What the trial does, as a sentence.
    fn description(&self) -> String;
    /// All metrics that the trial may report, in output order.
    fn metrics(&self) -> &'static [Metric];
    /// Whether the servers need JetStream.
    fn has_streams(&self) -> bool {
        false
    }
    /// Runs the trial once. The values are invalid if `stop` is set.
    fn measure(&self, context: &mut TrialContext<'_>) -> Result<Values, Box<dyn Error>>;
}

/// The environment in which a trial runs.
#[derive(Debug)]
pub struct TrialContext<'a> {
    pub cluster: Cluster,
    /// The description from which the cluster's servers were started.
    pub server: &'a Server,
    pub cores: &'a [usize],
    pub stop: &'a AtomicBool,
}

#[derive(Debug, Clone, Copy)]
pub struct Metric {
    /// The name in JSON, which ends with the unit: `_ns`, `_bytes`, `_per_s` or `_ratio`.
    key: &'static str,
    title: &'static str,
}

/// The measured metrics with their values.
pub type Values = Vec<(Metric, f64)>;

/// The settings of all rounds.
#[derive(Debug)]
pub struct Plan {
    /// The first server is compared with the others.
    pub servers: Vec<Server>,
    pub cluster_size: u16,
    /// The cores to pin all servers to. If empty, they are not pinned.
    pub cores: Vec<usize>,
    pub rounds: usize,
}

/// A failed trial, with the server's name and output.
#[derive(Debug)]
pub struct TrialError(String);

impl fmt::Display for TrialError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl Error for TrialError {}

/// The values of one round, keyed by server name and metric name.
type Round = BTreeMap<String, BTreeMap<String, f64>>;

/// Runs the plan. If `stop` is set, returns the complete rounds so far.
pub fn run(trial: &dyn Trial, plan: &Plan, stop: &AtomicBool) -> Result<Trials, TrialError> {
    let started = now();
    let indexes: Vec<usize> = (0..plan.servers.len()).collect();
    let mut rounds = Vec::new();
    'rounds: for number in 0..plan.rounds {
        let mut round = Round::new();
        for index in run_order(number, &indexes) {
            let server = &plan.servers[index];
            let values = run_once(trial, plan, server, stop);
            if stop.load(Relaxed) {
                break 'rounds;
            }
            let to_entry = |(metric, value): (Metric, f64)| (metric.key.to_owned(), value);
            round.insert(
                server.name.clone(),
                values?.into_iter().map(to_entry).collect(),
            );
        }
        rounds.push(round);
    }
    let servers: Vec<String> = plan
        .servers
        .iter()
        .map(|server| server.name.clone())
        .collect();
    let ratios_against = |other: &String| {
        let ratios = ratios(trial.metrics(), &rounds, &servers[0], other);
        (other.clone(), ratios)
    };
    Ok(Trials {
        schema: SCHEMA,
        started,
        machine: Machine::detect(),
        about: trial.description(),
        cluster_size: plan.cluster_size,
        topology: plan.servers[0].topology,
        ratios: servers.iter().skip(1).map(ratios_against).collect(),
        servers,
        rounds,
    })
}

fn run_once(
    trial: &dyn Trial,
    plan: &Plan,
    server: &Server,
    stop: &AtomicBool,
) -> Result<Values, TrialError> {
    let server = &if trial.has_streams() {
        server.with_jetstream()
    } else {
        server.clone()
    };
    let cores = &plan.cores;
    let credentials = Credentials::default();
    let cluster = Cluster::start(server, plan.cluster_size, cores, &credentials, stop)
        .map_err(|error| TrialError(error.to_string()))?;
    let mut context = TrialContext {
        cluster,
        server,
        cores,
        stop,
    };
    trial.measure(&mut context).map_err(|error| {
        let name = &server.name;
        let log = context.cluster.log();
        TrialError(format!("{name}: {error}\nOutput of the servers:\n{log}"))
    })
}

/// Computes each metric's ratio between two servers, round by round. Above 1, `first` is better.
/// Rounds with a zero value are skipped.
fn ratios(
    metrics: &[Metric],
    rounds: &[Round],
    first: &str,
    other: &str,
) -> BTreeMap<String, Spread> {
    let spread = |metric: &Metric| {
        let ratio = |round| {
            let first_value = metric.value_in(round, first)?;
            let other_value = metric.value_in(round, other)?;
            let (numerator, denominator) = if metric.is_rate() {
                (first_value, other_value)
            } else {
                (other_value, first_value)
            };
            (numerator > 0.0 && denominator > 0.0).then(|| numerator / denominator)
        };
        let values: Vec<f64> = rounds.iter().filter_map(ratio).collect();
        Some((metric.key.to_owned(), Spread::from_ratios(&values)?))
    };
    metrics.iter().filter_map(spread).collect()
}

impl Metric {
    const fn new(key: &'static str, title: &'static str) -> Metric {
        Metric { key, title }
    }

    fn is_rate(&self) -> bool {
        self.key.ends_with("_per_s")
    }

    fn value_in(&self, round: &Round, server: &str) -> Option<f64> {
        round.get(server)?.get(self.key).copied()
    }
}

fn ns_between(earlier: Instant, later: Instant) -> f64 {
    later.duration_since(earlier).as_secs_f64() * 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_above_1_means_that_the_first_server_is_better() {
        let round = |first: f64, other: f64| -> Round {
            let side = |name: &str, value| (name.to_owned(), [("a_ns".to_owned(), value)].into());
            [side("first", first), side("other", other)].into()
        };
        let rounds = [round(1.0, 2.0), round(0.0, 9.0), round(10.0, 40.0)];
        let metrics = [Metric::new("a_ns", "a"), Metric::new("b_ns", "b")];
        let spread = Spread::from_ratios(&[2.0, 4.0]).unwrap();
        let expected = [("a_ns".to_owned(), spread)].into();
        assert_eq!(ratios(&metrics, &rounds, "first", "other"), expected);
    }

    #[test]
    fn of_a_rate_more_is_better() {
        let side = |name: &str, value| (name.to_owned(), [("a_per_s".to_owned(), value)].into());
        let rounds: [Round; 1] = [[side("first", 6.0), side("other", 2.0)].into()];
        let indexes = ratios(&[Metric::new("a_per_s", "a")], &rounds, "first", "other");
        assert_eq!(indexes["a_per_s"], Spread::from_values(&[3.0]).unwrap());
    }
}
