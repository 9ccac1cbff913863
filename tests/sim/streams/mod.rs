//! JetStream under random interleavings, on disks that lose what was not synced, with crashes at
//! any moment. One seed is one run.
//!
//! - `cargo test --test sim -- streams` runs some seeds, and the mutants.
//! - `SIM_SEED=n` runs that seed alone. With `SIM_TRACE=1` it shows what clients say and hear,
//!   and what the disks do.
//! - `SIM_SEEDS=n` runs the seeds below `n`, `SIM_SEEDS=a..b` those between. `SIM_SECONDS=n` ends
//!   the run earlier.
//!
//! | file | what |
//! |---|---|
//! | `plan` | what kind of run a seed is |
//! | `server`, `disks` | shards with disks; files that outlive them |
//! | `client` | what clients send, and what they do with messages |
//! | `ledger`, `consumer`, `other` | what clients know, and what follows from it |
//! | `gets`, `neighbours` | the same for single messages, and for streams on other shards |
//! | `flood` | publishers that are faster than the disk |
//! | `key_order` | workers of a consumer that keeps each key in order, in runs of their own |
//! | `picture` | what the server shows at rest, compared with that |
//! | `shown`, `accounting` | the server's own ledgers, compared with that after each step |
//! | `mutant`, `mutants` | mistakes that must be noticed |
//! | `replicas` | the same disks in a cluster, with a simulator of its own |
//! | `devices` | the same server with MQTT clients, with a simulator of its own |

mod accounting;
mod client;
mod consumer;
mod devices;
mod disks;
mod flood;
mod gets;
mod key_order;
mod ledger;
mod mutant;
mod mutants;
mod narrow_leaf;
mod neighbours;
mod other;
mod picture;
mod plan;
mod replicas;
mod rules;
mod server;
mod shown;
mod work;
mod world;

use mutant::Mutant;
use plan::{Plan, Retention};
use std::env;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};
use work::Work;
use world::World;

/// Seeds of the quick run.
const SEEDS: u64 = 100;

#[test]
fn streams_keep_their_promises() {
    let text = |name: &str| env::var(name).unwrap_or_default();
    if let Ok(seed) = text("SIM_SEED").parse() {
        println!("{:#?}", run_or_panic(seed));
        return;
    }
    let seconds = text("SIM_SECONDS").parse().map(Duration::from_secs).ok();
    let began = Instant::now();
    let mut all = Work::default();
    // A long run goes on after a failure, to find the others too.
    let mut failed = Vec::new();
    for seed in crate::seeds(SEEDS) {
        match catch_unwind(|| run_or_panic(seed)) {
            Ok(work) => all.add(&work),
            Err(_) => failed.push(seed),
        }
        if seconds.is_some_and(|most| began.elapsed() >= most) {
            break;
        }
    }
    println!("{all:#?}");
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    if crate::seeds(SEEDS) == (0..SEEDS) {
        all.assert_all_seen();
    }
}

/// Few random plans have all of this. A consumer must not count deliveries that wait for a read.
#[test]
fn slow_reads_use_up_no_deliveries() {
    run_focused(|plan| Plan {
        cache_bytes_max: 0,
        has_stalls: true,
        is_impatient: true,
        crashes: 0,
        ..plan
    });
}

/// Nothing is confirmed or shown before it is durable, not even a change that was made already.
#[test]
fn changes_wait_for_a_failing_disk() {
    run_focused(|plan| Plan {
        failures: 4,
        changes: 30,
        gets: 20,
        crashes: 3,
        ..plan
    });
}

/// While a stream moves, two hosts subscribe for it. Neither counts as a responder for the other.
#[test]
fn a_moving_stream_says_that_a_consumer_is_missing() {
    run_focused(|plan| Plan {
        asks_nobody: true,
        failures: 0,
        lies: 0,
        flips: 0,
        ..plan
    });
}

/// Few random plans lose work, and then restart.
#[test]
fn lost_work_is_counted_across_restarts() {
    run_focused(|plan| Plan {
        max_messages: Some(5),
        discards_new: false,
        rounds: 4,
        failures: 0,
        lies: 0,
        ..plan
    });
}

/// A start from a checkpoint does not read the messages before it, so a read finds their damage.
#[test]
fn reads_find_the_damage_that_a_start_passes() {
    let focus = |plan| Plan {
        retention: Retention::Limits,
        max_messages: None,
        max_bytes: None,
        max_per_subject: None,
        changes: 0,
        flips: 1,
        lies: 0,
        spoils: 0,
        ..plan
    };
    run_until(focus, |work| work.found_by_reads);
}

/// Publishers are held while the disk stands still, and refused when that lasts too long.
#[test]
fn a_flood_is_refused_when_the_disk_is_stuck() {
    let focus = |plan| Plan {
        floods: true,
        clients: 3,
        rounds: 1,
        lies: 0,
        ..plan
    };
    run_until(focus, |work| work.flood_refusals);
}

/// Runs seeds with plans of one kind until three of them have met a rare case.
fn run_until(focus: fn(Plan) -> Plan, count: fn(&Work) -> u64) {
    let runs = (0..SEEDS).map(|seed| finish(seed, World::focused(seed, focus)));
    let met = runs.filter(|work| count(work) > 0).take(3).count();
    assert_eq!(met, 3, "too few runs meet the case");
}

/// Runs some seeds with plans of one kind, for a stream in files.
fn run_focused(focus: fn(Plan) -> Plan) {
    for seed in crate::seeds(SEEDS / 5) {
        finish(seed, World::focused(seed, focus));
    }
}

#[test]
fn an_ack_from_before_a_crash_counts_no_deliveries() {
    run_or_panic(7_310_406);
}

fn run_or_panic(seed: u64) -> Work {
    finish(seed, World::new(seed, Mutant::None))
}

/// Runs a world, and names its seed if it fails. A panic of the broker is a failure too.
fn finish(seed: u64, mut world: World) -> Work {
    match catch_unwind(AssertUnwindSafe(|| world.run())) {
        Ok(Ok(work)) => work,
        Ok(Err(broken)) => {
            let step = world.ledger.step;
            panic!("SIM_SEED={seed}, step {step}: {broken}\n{:?}", world.plan())
        }
        Err(panicked) => {
            eprintln!("SIM_SEED={seed} panicked: {:?}", world.plan());
            resume_unwind(panicked);
        }
    }
}
