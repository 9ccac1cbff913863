//! Servers of several shards each, with the bytes of real links between them: one cluster, or
//! clusters with gateways and leaf nodes. One seed is one run.
//!
//! - `cargo test --test sim -- cluster` runs some seeds, and the mutants.
//! - `SIM_SEED=n` runs that seed alone. With `SIM_TRACE=1` it shows the bytes on the links.
//! - `SIM_SEEDS=n` runs the seeds below `n`, `SIM_SEEDS=a..b` those between.
//!
//! A round has a storm and a calm. In the storm clients subscribe, unsubscribe and leave, and links
//! stall, break and fail over. No message may be in the wrong place. None may be doubled or out of
//! order, unless it is older than a failover. After the storm, each link must have been told what
//! the model says, and its shard must know that. In the calm links still stall, and each message
//! and each reply must arrive. At the end, no shard may keep a pattern of a client or a link.
//!
//! Links begin on any shard. In some runs, clients and links move between shards and servers
//! reload, in storm and calm alike. In some, the links have a bandwidth and a delay.
//!
//! | file | what |
//! |---|---|
//! | `map` | the clusters and leaf nodes, and how far a message can come |
//! | `setup` | the settings of the servers, and the facts of their links |
//! | `network` | the servers and their links |
//! | `tap` | the bytes on a link, and the mutants |
//! | `model` | what each link must have been told |
//! | `knowledge` | what a shard believes to be behind a link |
//! | `ledger` | what clients have said and heard, and what follows from it |
//! | `world` | the run |

mod knowledge;
mod ledger;
mod map;
mod model;
mod network;
mod setup;
mod tap;
mod world;

use crate::promise::Promise;
use map::Map;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tap::Mutant;
use trunkline::links::LinkFamily;
use world::{Mapmaker, Work, World};

/// Seeds of the quick run.
const SEEDS: u64 = 60;
/// A run ends when so many of its seeds have failed.
const FAILURES_MAX: usize = 10;

#[test]
fn clusters_keep_their_promises() {
    run_seeds(Map::of_one_cluster, |all| {
        all.link_moves[LinkFamily::Routes as usize] > 0
    });
}

#[test]
fn leaf_nodes_and_gateways_keep_their_promises() {
    run_seeds(Map::with_edges, |all| {
        all.failovers > 0 && !all.link_moves.contains(&0)
    });
}

#[test]
fn seeds_that_have_found_mistakes_pass() {
    // A leaf node moved to a newly prepared shard while the names of a lost hub were ending.
    let outcome = World::new(295_664_809, Map::with_edges, Mutant::None).run(&mut Work::default());
    assert_eq!(outcome.map_err(|violation| violation.to_string()), Ok(()));
}

#[test]
fn faults_of_links_are_noticed() {
    for (mutant, promise) in [
        (Mutant::TwoLinksInOneSlot, Promise::Integrity),
        (Mutant::InterestComesLate, Promise::OneResponse),
        (Mutant::EndsOfInterestAreLost, Promise::NothingLeaks),
        (Mutant::MessagesAreLost, Promise::NothingLostSilently),
    ] {
        assert_noticed(Map::of_one_cluster, mutant, promise);
    }
}

#[test]
fn expensive_faults_of_leaf_nodes_and_gateways_are_noticed() {
    for (mutant, promise) in [
        (Mutant::OriginsAreWrong, Promise::Integrity),
        (Mutant::MarksAreLost, Promise::OneResponse),
        (Mutant::NothingIsDenied, Promise::Integrity),
        (Mutant::NobodyIsIsolated, Promise::NothingLeaks),
        (Mutant::LeafsRepeatThemselves, Promise::OneCopyPerGroup),
    ] {
        assert_noticed(Map::with_edges, mutant, promise);
    }
}

fn run_seeds(mapmaker: Mapmaker, has_done_more: fn(&Work) -> bool) {
    let mut all = Work::default();
    let failures = crate::seeds(SEEDS).filter_map(|seed| {
        let run = || World::new(seed, mapmaker, Mutant::None).run(&mut all);
        match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(())) => None,
            Ok(Err(violation)) => Some(format!("SIM_SEED={seed}: {violation}")),
            Err(_) => Some(format!("SIM_SEED={seed} panicked")),
        }
    });
    let failures: Vec<_> = failures.take(FAILURES_MAX).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    println!("{all:#?}");
    if crate::seeds(SEEDS) == (0..SEEDS) {
        let seen = [
            all.deliveries,
            all.replies,
            all.cuts,
            all.moves,
            all.reloads,
            all.handed_on,
        ];
        assert!(!seen.contains(&0) && has_done_more(&all), "{all:?}");
    }
}

fn assert_noticed(mapmaker: Mapmaker, mutant: Mutant, promise: Promise) {
    let run = |seed| World::new(seed, mapmaker, mutant).run(&mut Work::default());
    let mut violations = (0..SEEDS).filter_map(|seed| run(seed).err());
    assert!(violations.any(|one| one.promise == promise), "{mutant:?}");
}
