//! The promises of docs/internals/architecture.md under random interleavings: real shards on real
//! lanes, with fake sockets and a fake clock. One seed is one run.
//!
//! - `cargo test --test sim` runs a fixed set of seeds, and the mutants (`sim/mutants.rs`).
//! - `SIM_SEED=n` runs that seed alone. `SIM_SEEDS=n` runs the seeds below `n`, and
//!   `SIM_SEEDS=a..b` those between. `scripts/fresh-seeds` chooses new ones.
//! - `SIM_SHORT=1` runs a fifth of the fixed seeds, as the short run of `scripts/test` does.

// The rules on clocks are for the broker. Here a person decides how long a test runs.
#![allow(clippy::disallowed_methods)]

#[path = "sim/accounts.rs"]
mod accounts;
#[path = "sim/budgets.rs"]
mod budgets;
#[path = "sim/chance.rs"]
mod chance;
#[path = "sim/client.rs"]
mod client;
#[path = "sim/clock.rs"]
mod clock;
#[path = "sim/cluster/mod.rs"]
mod cluster;
#[path = "sim/driver.rs"]
mod driver;
#[path = "sim/found.rs"]
mod found;
#[path = "sim/geography.rs"]
mod geography;
#[path = "sim/host.rs"]
mod host;
#[path = "sim/knobs.rs"]
mod knobs;
#[path = "sim/lossy_moves.rs"]
mod lossy_moves;
#[path = "sim/moves.rs"]
mod moves;
#[path = "sim/mutants.rs"]
mod mutants;
#[path = "sim/narrow.rs"]
mod narrow;
#[path = "sim/oracle/mod.rs"]
mod oracle;
#[path = "sim/passwords.rs"]
mod passwords;
#[path = "sim/promise.rs"]
mod promise;
#[path = "sim/reload.rs"]
mod reload;
#[path = "sim/rest.rs"]
mod rest;
#[path = "sim/room.rs"]
mod room;
#[path = "sim/server_lines.rs"]
mod server_lines;
#[path = "sim/settings.rs"]
mod settings;
#[path = "sim/sockets.rs"]
mod sockets;
#[path = "sim/storage/mod.rs"]
mod storage;
#[path = "support/tokens.rs"]
#[expect(dead_code, reason = "no client here has a file")]
mod tokens;
#[path = "sim/work.rs"]
mod work;
#[path = "sim/world.rs"]
mod world;

use mutants::Mutant;
use std::env;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use work::Work;
use world::World;

/// Seeds of the quick run.
const SEEDS: u64 = 300;

#[test]
fn the_promises_hold() {
    let mut seen = Work::default();
    for seed in seeds(SEEDS) {
        seen.add(&run_or_panic(seed));
    }
    println!("{seen:#?}");
    if seeds(SEEDS) == (0..SEEDS) {
        seen.assert_all_seen();
    }
}

#[test]
fn seeds_that_have_found_mistakes_pass() {
    for seed in [
        // A client without echo moved, and then got its own message as a member of a queue group.
        205_926_363_960_635,
        8_266_548_991_126,
        // A client ended while it moved, and no shard counted the messages that it missed.
        166_889_401_847_353,
        // The oracle expected a trace to go on in an account that a response only passes.
        141_647_882,
    ] {
        run_or_panic(seed);
    }
}

/// Runs a seed, and names it if it fails. A panic of the broker is a failure too.
fn run_or_panic(seed: u64) -> Work {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(seed, Mutant::None);
        let outcome = world.run();
        (outcome, world.work, world.knobs, world.steps)
    }));
    match outcome {
        Ok((Ok(()), work, ..)) => work,
        Ok((Err(violation), _, knobs, step)) => {
            panic!("SIM_SEED={seed}, step {step}: {violation}\n{knobs:?}")
        }
        Err(panicked) => {
            eprintln!("SIM_SEED={seed} panicked");
            resume_unwind(panicked);
        }
    }
}

/// The seeds that `SIM_SEED` or `SIM_SEEDS` ask for, or those below `usual`, or a fifth of these.
fn seeds(usual: u64) -> Range<u64> {
    let text = |name: &str| env::var(name).unwrap_or_default();
    if let Ok(seed) = text("SIM_SEED").parse() {
        return seed..seed + 1;
    }
    let is_short = env::var_os("SIM_SHORT").is_some();
    let usual = if is_short { usual.div_ceil(5) } else { usual };
    let wanted = text("SIM_SEEDS");
    let (first, end) = wanted.split_once("..").unwrap_or(("0", &wanted));
    first.parse().unwrap_or(0)..end.parse().unwrap_or(usual)
}
