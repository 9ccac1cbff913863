//! MQTT clients (*devices*) on real shards with the real session store. Connections are lost and
//! taken over, and the server crashes. In half of the runs, the account has several session stores
//! from the beginning or after a crash. One seed is one run.
//!
//! `cargo test --test sim -- devices` runs some seeds, and the mutants. `SIM_SEED`, `SIM_SEEDS` and
//! `SIM_TRACE` work as for streams.
//!
//! | file | what |
//! |---|---|
//! | `plan` | what kind of run a seed is |
//! | `world` | the run |
//! | `wire` | packets, written and read without the server's code |
//! | `ledger` | what devices know |
//! | `saying`, `hearing` | what devices send, and how they answer |
//! | `rules` | the promises, checked at each delivery and at rest |
//! | `mutants` | mistakes that must be noticed |

mod hearing;
mod ledger;
mod mutants;
mod plan;
mod rules;
mod saying;
mod wire;
mod world;

use mutants::Mutant;
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use world::World;

/// Seeds of the quick run.
const SEEDS: u64 = 60;

/// What the quick run must meet, so that its checks mean something.
const CASES: [&str; 15] = [
    "crashes",
    "outages",
    "takeovers",
    "resumed sessions",
    "expired sessions",
    "repeated publishes of QoS 2",
    "repeated deliveries",
    "deliveries of QoS 2",
    "retained deliveries",
    "shared deliveries",
    "wills",
    "forbidden publishes",
    "full windows",
    "full queues",
    "starts with more session stores",
];

#[test]
fn devices_keep_their_promises() {
    let (mut all, mut failed) = (BTreeMap::<&str, u64>::new(), Vec::new());
    // A long run goes on after a failure, to find the others too.
    for seed in crate::seeds(SEEDS) {
        match catch_unwind(|| run_or_panic(seed)) {
            Ok(met) => (met.into_iter()).for_each(|it| *all.entry(it.0).or_default() += it.1),
            Err(_) => failed.push(seed),
        }
    }
    println!("{all:#?}");
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    for case in CASES.iter().filter(|_| crate::seeds(SEEDS) == (0..SEEDS)) {
        assert!(all.contains_key(case), "no run has {case}");
    }
}

#[test]
fn seeds_that_have_found_mistakes_pass() {
    // A connection missed its takeover, claimed its id again, and had its will published twice.
    run_or_panic(2_850);
    // A new member of a shared subscription got a live copy before it had joined the queue.
    run_or_panic(234);
    // A crash came between the grants of two stores, and the next spreading dropped the will.
    run_or_panic(362_336_933);
    // A start in the middle of a spreading filled a lane.
    run_or_panic(362_337_063);
    // A repeated `SUBSCRIBE` gave a member a live copy of a message that the group's queue had too.
    run_or_panic(941_586_236);
    run_or_panic(941_592_293);
    // A retained message passed the router before a subscription, and was stored after its scan.
    run_or_panic(941_587_201);
}

fn run_or_panic(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut world = World::new(seed, Mutant::None);
    if let Err(broken) = world.run() {
        panic!("SIM_SEED={seed}: {broken:?}\n{:?}", world.plan);
    }
    world.met
}
