//! Measures how a server's costs change with its number of shards, under loads that divide well and
//! loads that do not. Trunkline runs with its default placement, and beside idle streams.
//!
//! | module | contents |
//! |---|---|
//! | `loads` | the names and kinds of the loads |
//! | `workload` | the streams, consumers and clients of a load |
//! | `clients`, `requester` | sans-IO clients, which verify each message |
//! | `rounds` | the threads that run those clients |
//! | `sample` | one load on fresh servers |
//! | `figures` | costs per operation, and the modelled ceilings |
//! | `growth` | the limits for costs that must not grow with the shards |
//!
//! A load that fails has no figures for that shard count, and the other loads still run.

mod clients;
pub(crate) mod figures;
mod growth;
mod loads;
mod requester;
mod rounds;
mod sample;
mod workload;

use crate::load::Settings;
use crate::record::{Machine, SCHEMA, Scaling, ScalingCase};
use crate::run::now;
use crate::server::Server;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

pub use loads::{LOADS, Load};

/// A load that exceeds a limit is measured this many times in all, and judged by its medians, so
/// that one disturbed run does not fail the check.
const CONFIRMATION_ROUNDS: usize = 3;

/// The settings of all loads.
#[derive(Debug)]
pub struct Plan {
    /// A build of Trunkline.
    pub server: Server,
    /// The server to compare with, which runs once per load and round.
    pub reference: Option<Server>,
    pub loads: Vec<Load>,
    /// In ascending order.
    pub shards: Vec<u8>,
    pub rounds: usize,
    /// `None` uses each load's own time.
    pub warm_up: Option<Duration>,
    pub duration: Option<Duration>,
    /// The cores to pin the servers to. If empty, they are not pinned.
    pub server_cores: Vec<usize>,
    /// The number of cores that the servers may use.
    pub core_count: usize,
    pub settings: Settings,
    pub should_check_growth: bool,
}

impl Plan {
    /// Whether the machine is too small to give each shard a core. All cases then use backlogs, so
    /// that their figures can be compared.
    fn is_modelled(&self) -> bool {
        self.shards
            .iter()
            .any(|shards| usize::from(*shards) > self.core_count)
    }
}

/// Runs the plan, and calls `on_case_start` before each measurement. If `stop` is set, returns the
/// results so far.
pub fn run(plan: &Plan, on_case_start: &mut dyn FnMut(&ScalingCase), stop: &AtomicBool) -> Scaling {
    let started = now();
    let mut all_cases = Vec::new();
    let mut violations = Vec::new();
    for load in &plan.loads {
        let mut cases = empty_cases(plan, load);
        for _ in 0..plan.rounds {
            measure_round(plan, load, &mut cases, on_case_start, stop);
        }

        if plan.should_check_growth && !growth::check(load, &cases, plan.core_count).is_empty() {
            // The reference comes last, and has no part in the check.
            let own_cases = &mut cases[..plan.shards.len()];
            for _ in plan.rounds..CONFIRMATION_ROUNDS {
                measure_round(plan, load, own_cases, on_case_start, stop);
            }
            violations.extend(growth::check(load, &cases, plan.core_count));
        }

        cases.retain(|case| !case.samples.is_empty() || case.failure.is_some());
        all_cases.append(&mut cases);
    }

    Scaling {
        schema: SCHEMA,
        started,
        machine: Machine::detect(),
        interrupted: stop.load(Relaxed),
        modelled: plan.is_modelled(),
        scaling: all_cases,
        growth: plan.should_check_growth.then_some(violations),
    }
}

/// Returns a case for each shard count, followed by one for the reference.
fn empty_cases(plan: &Plan, load: &Load) -> Vec<ScalingCase> {
    let case = |server: &Server, shards| ScalingCase {
        load: load.name.to_owned(),
        server: server.name.clone(),
        shards,
        ..ScalingCase::default()
    };

    let mut cases = Vec::new();
    for &shards in &plan.shards {
        cases.push(case(&plan.server, Some(shards)));
    }
    if let Some(reference) = &plan.reference {
        cases.push(case(reference, None));
    }
    cases
}

/// Adds a sample to each case that has not failed.
fn measure_round(
    plan: &Plan,
    load: &Load,
    cases: &mut [ScalingCase],
    on_case_start: &mut dyn FnMut(&ScalingCase),
    stop: &AtomicBool,
) {
    for case in cases {
        if case.failure.is_some() || stop.load(Relaxed) {
            continue;
        }

        on_case_start(case);
        match sample::measure(plan, load, case.shards, stop) {
            Ok(sample) => case.samples.push(sample),
            Err(_) if stop.load(Relaxed) => {}
            Err(reason) => {
                case.samples.clear();
                case.failure = Some(reason);
            }
        }
    }
}
