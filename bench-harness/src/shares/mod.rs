//! Measures the busiest thread's share of a server's CPU time, for each kind of load and each shard
//! count. A machine with few cores cannot measure many-core throughput, but it does show how the
//! work is divided among threads.
//!
//! | module | contents |
//! |---|---|
//! | `loads` | the loads, their rates and their goals |
//! | `config` | the configuration files of their servers |
//! | `site` | the running servers |
//! | `sample` | one load on one kind of server |
//! | `table` | the result as text |
//!
//! - Each publisher has a fixed rate. Saturation would hide an imbalance: the kernel then gives all
//!   threads equal time, and an overloaded thread would just forward fewer messages.
//! - A load that fails has no results for that server, and the other loads still run.

mod config;
mod loads;
mod sample;
mod site;
mod table;

use crate::compare::schedule::run_order;
use crate::record::{Machine, SCHEMA, ShareCase, ShareSample, Shares, Spread};
use crate::run::now;
use crate::scenario::Rate;
use crate::server::Server;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

pub use config::ExtraConfig;
pub use loads::Load;
pub(crate) use sample::LINK_TIMEOUT;
pub(crate) use site::{Site, SiteOptions};
pub use table::text;

/// The name of the server of `--baseline`, which may be an earlier release.
pub const BASELINE: &str = "baseline";

/// The settings of all loads.
#[derive(Debug)]
pub struct Plan {
    /// The first server is compared with the others. Each must have `linked` arguments, which pass
    /// it a configuration file.
    pub servers: Vec<Server>,
    pub loads: Vec<Load>,
    pub shards: Vec<u8>,
    pub placement: String,
    pub extra_configs: Vec<ExtraConfig>,
    /// `None` uses each load's own rate.
    pub rate: Option<Rate>,
    pub warm_up: Duration,
    pub duration: Duration,
    pub tls_clients: u32,
    /// The cores to pin all servers to. If empty, they are not pinned.
    pub cores: Vec<usize>,
    pub rounds: usize,
}

/// Runs the plan, and calls `on_case_start` before each case. If `stop` is set, returns the
/// complete rounds so far.
pub fn run(plan: &Plan, on_case_start: &mut dyn FnMut(&ShareCase), stop: &AtomicBool) -> Shares {
    let started = now();
    let mut cases = Vec::new();
    for &load in &plan.loads {
        for &shards in plan.shards.iter().take_while(|_| !stop.load(Relaxed)) {
            let mut case = ShareCase {
                load: load.name(),
                shards,
                goal: load.goal(shards),
                ..ShareCase::default()
            };
            on_case_start(&case);
            let names: Vec<&str> = plan.servers.iter().map(|server| &*server.name).collect();
            run_rounds(&mut case, &names, plan.rounds, &mut |index| {
                let sample = sample::measure(plan, load, &plan.servers[index], shards, stop);
                (!stop.load(Relaxed)).then_some(sample)
            });
            cases.push(case);
        }
    }
    Shares {
        schema: SCHEMA,
        started,
        machine: Machine::detect(),
        placement: plan.placement.clone(),
        servers: plan
            .servers
            .iter()
            .map(|server| server.name.clone())
            .collect(),
        cases,
    }
}

/// Measures the server at the given index. Returns `None` if the user interrupted the run.
type SampleFn<'a> = &'a mut dyn FnMut(usize) -> Option<Result<ShareSample, String>>;

/// Runs the rounds, and adds their samples, failures and ratios to `case`.
fn run_rounds(case: &mut ShareCase, servers: &[&str], rounds: usize, measure: SampleFn<'_>) {
    let mut healthy: Vec<usize> = (0..servers.len()).collect();
    'rounds: for number in 0..rounds {
        let mut round = BTreeMap::new();
        for index in run_order(number, &healthy) {
            let name = servers[index].to_owned();
            match measure(index) {
                None => break 'rounds,
                Some(Ok(sample)) => drop(round.insert(name, sample)),
                Some(Err(reason)) => {
                    healthy.retain(|other| *other != index);
                    case.failures.insert(name, reason);
                }
            }
        }
        case.rounds.push(round);
    }
    for round in &mut case.rounds {
        round.retain(|name, _| !case.failures.contains_key(name));
    }
    for other in &servers[1..] {
        let ratio = |round: &BTreeMap<String, ShareSample>| {
            let cost = |name: &str| Some(round.get(name)?.server_cost.ns_per_message);
            Some(cost(other)? / cost(servers[0])?)
        };
        let ratios: Vec<f64> = case.rounds.iter().filter_map(ratio).collect();
        if let Some(spread) = Spread::from_ratios(&ratios) {
            case.ratios.insert((*other).to_owned(), spread);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    pub(super) fn sample(ns_per_message: f64, thread: &str, share: f64) -> ShareSample {
        let cost = json!({
            "user_ns": 1, "system_ns": 1, "ns_per_message": ns_per_message,
            "memory_before_bytes": 1, "memory_peak_bytes": 1,
            "voluntary_switches": 1, "involuntary_switches": 1,
            "busiest_thread": share, "busiest_thread_name": thread,
            "threads": [{ "name": thread, "cpu_ns": 2 }],
        });
        ShareSample {
            per_s: 1000.0,
            offered_per_s: Some(1000.0),
            server_cost: serde_json::from_value(cost).unwrap(),
        }
    }

    #[test]
    fn servers_take_turns_and_a_ratio_above_1_favours_the_first() {
        let mut case = ShareCase::default();
        let mut order = Vec::new();
        run_rounds(&mut case, &["new", "old"], 2, &mut |index| {
            order.push(index);
            Some(Ok(sample([100.0, 150.0][index], "shard-0", 0.5)))
        });
        assert_eq!(order, [0, 1, 1, 0]);
        assert_eq!(case.ratios["old"].median, 1.5);
    }

    #[test]
    fn a_server_that_fails_once_has_no_figures() {
        let mut case = ShareCase::default();
        let mut order = Vec::new();
        run_rounds(&mut case, &["new", "old"], 3, &mut |index| {
            order.push(index);
            Some(match order.len() {
                4 => Err("1 lost".to_owned()),
                _ => Ok(sample(100.0, "shard-0", 0.5)),
            })
        });
        assert_eq!(order, [0, 1, 1, 0, 1]);
        assert_eq!(case.failures["new"], "1 lost");
        assert!(case.rounds.iter().all(|round| round.keys().eq(["old"])));
        assert!(case.ratios.is_empty());
    }
}
