//! Three to five servers of several shards each, with the bytes of real links between them. One
//! seed is one run.
//!
//! - `cargo test --test sim -- cluster` runs some seeds, and the mutants.
//! - `SIM_SEED=n` runs that seed alone. With `SIM_TRACE=1` it shows the bytes on the links.
//! - `SIM_SEEDS=n` runs the seeds below `n`, `SIM_SEEDS=a..b`
//!   those between.
//!
//! A round has a storm and a calm. In the storm clients subscribe, unsubscribe, leave and move, and
//! links stall and break. No message may be doubled, out of order or in the wrong place. In the
//! calm links still stall, clients still move, and each message and each reply must
//! arrive.
//!
//! | file | what |
//! |---|---|
//! | `network` | the servers and their links |
//! | `ledger` | what clients have said and heard, and what follows from it |
//! | `world` | the run |

#[path = "cluster/ledger.rs"]
mod ledger;
#[path = "cluster/network.rs"]
mod network;
#[path = "cluster/world.rs"]
mod world;

use crate::promise::Promise;
use network::Mutant;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use world::{Work, World};

/// Seeds of the quick run.
const SEEDS: u64 = 60;

#[test]
fn clusters_keep_their_promises() {
    let mut all = Work::default();
    for seed in crate::seeds(SEEDS) {
        let run = || World::new(seed, Mutant::None).run(&mut all);
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(())) => {}
            Ok(Err(violation)) => panic!("SIM_SEED={seed}: {violation}"),
            Err(panicked) => {
                eprintln!("SIM_SEED={seed} panicked");
                resume_unwind(panicked);
            }
        }
    }
    println!("{all:#?}");
    if crate::seeds(SEEDS) == (0..SEEDS) {
        let seen = [
            all.deliveries,
            all.replies,
            all.cuts,
            all.moves,
            all.handed_on,
        ];
        assert!(!seen.contains(&0), "{all:?}");
    }
}

#[test]
fn faults_of_links_are_noticed() {
    for (mutant, promise) in [
        (Mutant::TwoLinksInOneSlot, Promise::Integrity),
        (Mutant::InterestComesLate, Promise::OneResponse),
        (Mutant::EndsOfInterestAreLost, Promise::NothingLeaks),
        (Mutant::MessagesAreLost, Promise::NothingLostSilently),
    ] {
        let violation = |seed| World::new(seed, mutant).run(&mut Work::default()).err();
        let mut violations = (0..SEEDS).filter_map(violation);
        assert!(violations.any(|one| one.promise == promise), "{mutant:?}");
    }
}
