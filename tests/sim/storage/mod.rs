//! One world for all that stores: one to five servers with real shards, real links, and disks that
//! lose what was not synced. A seed mixes workloads and faults, and one model judges all streams
//! and the servers' own verdicts.
//!
//! - `cargo test --test sim storage::` runs the fixed seeds, the cases and the mutants.
//! - `SIM_SEED=n` runs that seed alone. `SIM_TRACE=1` shows faults, logs and what clients say and
//!   hear, `SIM_TRACE=2` also the frames between servers, and `SIM_TRACE=3` the disks' orders.
//! - `SIM_SEEDS=a..b` runs those seeds, and `SIM_SECONDS=n` ends the run earlier. A long run prints
//!   which workloads have met which faults, and fails if a pair is missing.
//!
//! | file | what |
//! |---|---|
//! | `plan`, `faults`, `workloads` | what kind of run a seed is; what goes wrong; what clients do |
//! | `run`, `ending` | the course of a run, and its last checks |
//! | `world`, `tasks` | the state of a run, and the `async` tasks that act on it |
//! | `app`, `clients` | what a workload can do; the connections that it uses |
//! | `model`, `verdicts`, `rules` | what clients know; what servers say; the promises |
//! | `cluster`, `server`, `disks` | the machines |
//! | `mutant`, `mutants` | mistakes that must be noticed |
//! | `disasters` | random runs that lose majorities, with the rules that still hold then |
//! | `cases`, `stories` | plans and scripts for what few seeds meet |

mod app;
mod cases;
mod clients;
mod cluster;
mod disasters;
mod disks;
mod ending;
mod faults;
mod model;
mod mutant;
mod mutants;
mod plan;
mod rules;
mod run;
mod seen;
mod server;
mod stories;
mod tasks;
mod verdicts;
mod workloads;
mod world;

use faults::Fault;
use plan::Plan;
use seen::Seen;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};
use workloads::Workload;
use world::World;

/// Seeds of the quick run.
const SEEDS: u64 = 100;
/// A run with so many seeds must meet each pair of a workload and a fault.
const LONG_RUN: u64 = 500;

/// What the fixed seeds must meet, so that their checks mean something.
const CASES: &[&str] = &[
    "acks",
    "acks of NATS Streaming",
    "backlogs of stuck keys",
    "batches",
    "calms without one server",
    "comparisons of copies",
    "comparisons of ledgers",
    "comparisons of replicas",
    "confirmed acks",
    "consistent gets",
    "copies",
    "creations and deletions",
    "dead letters",
    "deletions of everything",
    "deliveries of QoS 2",
    "duplicates",
    "elections",
    "expired keys",
    "expired sessions",
    "expiries",
    "fills",
    "forbidden publishes",
    "full majorities",
    "full windows",
    "further session stores",
    "healthy starts",
    "linearizable gets",
    "reads of spoiled indexes",
    "redeliveries",
    "redeliveries of keys",
    "refusals",
    "removals",
    "repeated deliveries",
    "repeated publishes of QoS 2",
    "republished messages",
    "restores from the archive",
    "restores in a storm",
    "restores with a gap",
    "resumed sessions",
    "retained deliveries",
    "shared deliveries",
    "spoiled checkpoints",
    "starts from checkpoints",
    "swaps",
    "takeovers",
    "wills",
    "written entries",
];

/// What some runs have met together.
#[derive(Default)]
struct Search {
    runs: u64,
    seen: Seen,
    pairs: BTreeSet<(Workload, Fault)>,
}

#[test]
fn every_workload_keeps_its_promises() {
    let search = keeps_its_rules(SEEDS, |plan| plan);
    println!("{:#?}", search.seen);
    let missing = search.print_pairs();
    assert!(
        search.runs < LONG_RUN || missing.is_empty(),
        "no run has {missing:?}"
    );
    if crate::seeds(SEEDS) == (0..SEEDS) {
        let missing: Vec<_> = CASES.iter().filter(|it| search.seen.of(it) == 0).collect();
        assert!(missing.is_empty(), "no run has {missing:?}");
    }
}

#[test]
fn expensive_a_cluster_that_rebalances_keeps_its_promises() {
    const SEEDS: u64 = 16;
    let search = keeps_its_rules(SEEDS, |mut plan| {
        (plan.servers, plan.rounds, plan.weather) = (5, 2, plan::Weather::Breakdowns);
        plan.faults.push(Fault::Scaling);
        plan
    });
    let count = search.seen.of("rebalancings");
    println!("{count} rebalancings in {} runs", search.runs);
    assert!(count > 0 || crate::seeds(SEEDS) != (0..SEEDS));
}

/// Runs some seeds, with plans that `focus` has changed. It goes on after a failure, to find the
/// others too.
fn keeps_its_rules(seeds: u64, focus: impl Fn(Plan) -> Plan) -> Search {
    search(seeds, focus, |world| {
        world.block_on(run::run(world.app.clone()))
    })
}

fn search(
    seeds: u64,
    focus: impl Fn(Plan) -> Plan,
    run: impl Fn(&mut World) -> rules::Checked,
) -> Search {
    let seconds = std::env::var("SIM_SECONDS")
        .ok()
        .and_then(|it| it.parse().ok());
    let began = Instant::now();
    let mut search = Search::default();
    let mut failed = Vec::new();
    for seed in crate::seeds(seeds) {
        let mut world = World::new(seed, &focus);
        match catch_unwind(AssertUnwindSafe(|| run(&mut world))) {
            Ok(Ok(())) => {
                search.runs += 1;
                search.seen.add(&world.seen());
                search.pairs.extend(&world.stage().faults.pairs);
            }
            outcome => {
                let why = match outcome {
                    Ok(Err(broken)) => broken.to_string(),
                    _ => "a panic".to_owned(),
                };
                let at = world.app.now().since(Default::default());
                println!("SIM_SEED={seed} at {at:?}: {why}\n  {}", world.app.plan);
                failed.push(seed);
            }
        }
        if seconds.is_some_and(|most| began.elapsed() >= Duration::from_secs(most)) {
            println!("The last seed was {seed}.");
            break;
        }
    }
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    search
}

impl Search {
    /// Prints a row for each fault. Returns the pairs that no run has met.
    fn print_pairs(&self) -> Vec<(Workload, Fault)> {
        println!("{} runs. The columns are {:?}.", self.runs, Workload::ALL);
        let mut missing = Vec::new();
        for fault in Fault::ALL {
            let has_met = |workload: &Workload| self.pairs.contains(&(*workload, fault));
            let marks = Workload::ALL.map(|it| if has_met(&it) { "x" } else { "-" });
            println!("{} {fault:?}", marks.join(" "));
            missing.extend(
                Workload::ALL
                    .into_iter()
                    .filter(|it| !has_met(it))
                    .map(|it| (it, fault)),
            );
        }
        missing
    }
}
