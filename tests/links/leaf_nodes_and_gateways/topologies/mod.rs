//! Random systems of routes, leaf nodes and gateways, each built of Trunklines and of nats-servers.
//! Both must deliver the same messages, as often. The Trunklines have several shards, and their
//! links move between these during each round.
//!
//! | file | what |
//! |---|---|
//! | `plan` | what a seed says: sites, links, accounts, imports, domains and clients |
//! | `accounts` | the accounts of a site, in its file or as tokens |
//! | `system` | the servers of a plan |
//! | `traffic` | what the clients send, and how often it arrives |
//!
//! `TOPOLOGY_SEEDS=100..200` runs those seeds instead of the usual ones. `TOPOLOGY_SECONDS=1800`
//! begins no seed after that time; without a range, it takes the first one from the clock.

pub(super) mod accounts;
mod plan;
mod system;
mod traffic;

use crate::links::nodes::Brand::{NatsServer, Trunkline};
use crate::links::operator::Operator;
use crate::support::actors::Rng;
use plan::Plan;
use std::time::{Duration, Instant, SystemTime};
use std::{env, thread};
use system::System;
use traffic::Clients;

/// Among them are leaf clusters with imports and a domain, and gateways with tokens.
const USUAL_SEEDS: [u64; 3] = [11, 19, 33];
/// For subscriptions to spread, and for JetStream to elect its leaders.
const SETTLES_WITHIN: Duration = Duration::from_secs(15);
/// For each server in each round.
const MOVES: usize = 3;

#[test]
fn random_systems_deliver_what_nats_server_does() {
    let seconds = env::var("TOPOLOGY_SECONDS").ok();
    let span = seconds.map(|text| Duration::from_secs(text.parse().expect("seconds")));
    let seeds: Box<dyn Iterator<Item = u64>> = match (env::var("TOPOLOGY_SEEDS"), span) {
        (Ok(range), _) => {
            let (first, end) = range.split_once("..").expect("a range such as 100..200");
            Box::new(first.parse::<u64>().expect("a seed")..end.parse().expect("a seed"))
        }
        (_, Some(_)) => Box::new(SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs()..),
        _ => Box::new(USUAL_SEEDS.into_iter()),
    };
    let began = Instant::now();
    let mut failed = Vec::new();
    for seed in seeds.take_while(|_| span.is_none_or(|span| began.elapsed() < span)) {
        let plan = Plan::of(seed);
        eprintln!("seed {seed}: {}", plan.summary());
        if let Err(differences) = compare(&plan, &mut Rng::new(seed)) {
            eprintln!("{plan}{differences}");
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds differ: {failed:?}");
}

/// The systems agree if they do so in two rounds in a row.
fn compare(plan: &Plan, rng: &mut Rng) -> Result<(), String> {
    let systems = [NatsServer, Trunkline(plan.shards)].map(|brand| System::start(plan, brand));
    systems.iter().for_each(|system| system.await_links(plan));
    let [mut theirs, mut ours] = systems.each_ref().map(|it| Clients::join(plan, it));
    let mut operators = systems[1].operators(plan);
    let began = Instant::now();
    let mut agreed = 0;
    let mut moved = 0;
    while agreed < 2 {
        let expected = theirs.round(plan);
        let found = thread::scope(|scope| {
            scope.spawn(|| moved += shuffle(&mut operators, rng));
            ours.round(plan)
        });
        let differences = found.differences_from(&expected);
        agreed = if differences.is_empty() {
            agreed + 1
        } else {
            0
        };
        if agreed == 0 && began.elapsed() > SETTLES_WITHIN {
            return Err(differences.join("\n"));
        }
    }
    assert!(moved > 0 || operators.is_empty(), "no link has moved");
    Ok(())
}

/// Returns how many links have moved.
fn shuffle(operators: &mut [Operator], rng: &mut Rng) -> usize {
    let mut moved = 0;
    for _ in 0..MOVES {
        for operator in &mut *operators {
            moved += usize::from(operator.move_any(rng));
        }
    }
    moved
}
