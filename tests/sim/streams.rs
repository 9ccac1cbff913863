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
//! | `picture` | what the server shows at rest, compared with that |
//! | `mutant`, `mutants` | mistakes that must be noticed |

#[path = "streams/client.rs"]
mod client;
#[path = "streams/consumer.rs"]
mod consumer;
// It uses `crate::store`, which `tests/sim.rs` imports for it.
#[path = "../../src/jetstream/store/tests/disk.rs"]
#[allow(dead_code, reason = "the tests of the store use the rest")]
mod disk;
#[path = "streams/disks.rs"]
mod disks;
#[path = "streams/gets.rs"]
mod gets;
#[path = "streams/ledger.rs"]
mod ledger;
#[path = "streams/mutant.rs"]
mod mutant;
#[path = "streams/mutants.rs"]
mod mutants;
#[path = "streams/neighbours.rs"]
mod neighbours;
#[path = "streams/other.rs"]
mod other;
#[path = "streams/picture.rs"]
mod picture;
#[path = "streams/plan.rs"]
mod plan;
#[path = "streams/rules.rs"]
mod rules;
#[path = "streams/server.rs"]
mod server;
#[path = "streams/work.rs"]
mod work;
#[path = "streams/world.rs"]
mod world;

use mutant::Mutant;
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
    if text("SIM_SEEDS").is_empty() {
        all.assert_all_seen();
    }
}

/// A change of the clients or of the plans gives these seeds other runs. The tests of
/// `jetstream::home` have the mistakes that a short dialogue can show.
#[test]
fn seeds_that_have_found_mistakes_pass() {
    for seed in [19782, 30231, 49032, 68162, 74259] {
        run_or_panic(seed);
    }
}

/// Runs a seed, and names it if it fails. A panic of the broker is a failure too.
fn run_or_panic(seed: u64) -> Work {
    let mut world = World::new(seed, Mutant::None);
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
