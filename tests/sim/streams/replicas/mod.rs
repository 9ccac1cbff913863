//! Replicated JetStream on three to five servers, with real shards, real links and disks that lose
//! what was not synced. One seed is one run.
//!
//! - `cargo test --test sim -- replicas` runs some seeds, and the mutants.
//! - `SIM_SEED`, `SIM_SEEDS` and `SIM_SECONDS` choose other seeds, as for `streams`. `SIM_TRACE=1`
//!   shows faults, logs and what clients hear; `SIM_TRACE=2` also the frames.
//!
//! A round has a storm and a calm. In the calm a majority must serve, and then all must rest.
//!
//! | file | what |
//! |---|---|
//! | `plan` | what kind of run a seed is; the rules and the mutants |
//! | `server`, `store` | a server that can end at any step; its files |
//! | `links`, `replica_links`, `wiretap` | the links; what the frames on them must keep to |
//! | `moves` | streams that move between the shards of a server |
//! | `cluster` | all of these, and the time |
//! | `clients`, `ledger` | what clients ask; what they know, and what follows from it |
//! | `accounting` | the leaders' own ledgers, compared with that after each step |
//! | `answers` | whether each request has got an answer |
//! | `faults`, `slowness` | the storm |
//! | `world` | the run, and what is compared at its end |
//! | `machines` | runs with stores from older copies, and with wrong clocks |
//! | `power_cuts` | runs that lose what was written and not flushed |
//! | `damage` | runs in which any file of any server is damaged |
//! | `key_order` | runs with the workers of a consumer that keeps each key in order |

mod accounting;
mod answers;
mod clients;
mod cluster;
mod damage;
mod faults;
mod key_order;
mod ledger;
mod links;
mod machines;
mod moves;
mod plan;
mod power_cuts;
mod replica_links;
mod server;
mod slowness;
mod store;
mod wiretap;
mod world;

use plan::{Mutant, Rule, Seen};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};
use world::World;

/// Seeds of the quick run.
const SEEDS: u64 = 30;
/// A mutant must be noticed within so many.
const MUTANT_SEEDS: u64 = 200;

#[test]
fn replicas_keep_their_promises() {
    let seconds = std::env::var("SIM_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok());
    let (began, mut seen, mut failed) = (Instant::now(), Seen::default(), Vec::new());
    for seed in crate::seeds(SEEDS) {
        let mut world = World::new(seed, Mutant::None);
        match catch_unwind(AssertUnwindSafe(|| world.run())) {
            Ok(Ok(())) => seen.add(&world.seen()),
            outcome => {
                let why = outcome.map_or_else(|_| "a panic".to_owned(), |it| format!("{it:?}"));
                println!(
                    "SIM_SEED={seed} at {:?}: {why:.600}\n  {:?}",
                    world.age(),
                    world.plan
                );
                failed.push(seed);
            }
        }
        if seconds.is_some_and(|most| began.elapsed() >= Duration::from_secs(most)) {
            break;
        }
    }
    println!("{seen:?}");
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    if crate::seeds(SEEDS) == (0..SEEDS) {
        let kinds = [
            "acks",
            "written entries",
            "swaps",
            "reads",
            "consistent gets",
            "unconfirmed gets",
            "confirmed acks",
            "elections",
            "copies",
            "scalings",
            "dead letters",
            "lost jobs",
            "slow processes",
            "slow disks",
            "narrow links",
            "full majorities",
        ];
        for kind in kinds
            .into_iter()
            .chain(["kills", "power cuts", "partitions", "damage"])
        {
            assert!(seen.has(kind), "no run has {kind}");
        }
    }
}

fn is_noticed(mutant: Mutant, rules: &[Rule]) {
    let mut broken = (0..MUTANT_SEEDS).filter_map(|seed| World::new(seed, mutant).run().err());
    assert!(
        broken.any(|it| rules.contains(&it.rule)),
        "{mutant:?} breaks none of {rules:?}"
    );
}

#[test]
fn an_ack_before_the_flush_is_noticed() {
    is_noticed(
        Mutant::AckAtWritten,
        &[Rule::NothingLost, Rule::CommittedStays],
    );
}

#[test]
fn a_lost_dead_letter_is_noticed() {
    is_noticed(Mutant::LostLetters, &[Rule::DeadLetters]);
}

#[test]
fn lost_work_that_a_new_leader_forgets_is_noticed() {
    is_noticed(Mutant::ForgetLosses, &[Rule::Accounted]);
}

#[test]
fn an_unwritten_vote_is_noticed() {
    is_noticed(Mutant::UnwrittenVote, &[Rule::VotesStay]);
}

#[test]
fn compaction_before_the_stream_has_stored_is_noticed() {
    is_noticed(
        Mutant::EarlyCompaction,
        &[Rule::NothingLost, Rule::Progress],
    );
}

#[test]
fn a_copy_of_what_is_not_committed_is_noticed() {
    is_noticed(
        Mutant::UncommittedCopy,
        &[Rule::OneHistory, Rule::ReplicasAgree],
    );
}

#[test]
fn a_wiped_member_under_its_old_id_is_noticed() {
    is_noticed(
        Mutant::OldId,
        &[Rule::NothingLost, Rule::CommittedStays, Rule::OneHistory],
    );
}

#[test]
fn message_ids_that_survive_a_rollback_are_noticed() {
    is_noticed(Mutant::IdsSurvive, &[Rule::OneHistory, Rule::NothingLost]);
}

#[test]
fn a_read_without_a_majority_is_noticed() {
    is_noticed(Mutant::NoReadIndex, &[Rule::Linearizable]);
}

#[test]
fn a_direct_get_that_ignores_consistent_reads_is_noticed() {
    is_noticed(Mutant::OrdinaryGets, &[Rule::ConsistentReads]);
}

#[test]
fn a_read_index_that_no_leader_has_given_is_noticed() {
    is_noticed(Mutant::OwnReadIndex, &[Rule::ConsistentReads]);
}

#[test]
fn a_request_without_an_answer_is_noticed() {
    is_noticed(Mutant::SilentLeader, &[Rule::Answered]);
}

#[test]
fn a_refusal_of_a_stored_message_is_noticed() {
    is_noticed(Mutant::FalseRefusal, &[Rule::TrueRefusals]);
}

#[test]
fn an_election_for_a_brief_pause_is_noticed() {
    is_noticed(Mutant::HastyDetector, &[Rule::SlowIsNotDead]);
}

#[test]
fn memory_beyond_the_budget_is_noticed() {
    is_noticed(Mutant::NoBudget, &[Rule::Budget]);
}

#[test]
fn a_stream_beyond_the_room_of_a_majority_is_noticed() {
    is_noticed(Mutant::FalseRoom, &[Rule::Room]);
}
