//! Servers with several shards: clients, routes and replicas are on different ones.

use super::repeats::Repeats;
use super::{consumers, failover, requests, scaling};
use crate::support::Launch;
use crate::support::cluster::Cluster;
use crate::support::ledger::Ledger;

#[test]
fn any_server_answers_any_request() {
    requests::any_server_answers_any_request(Launch::trunkline(2));
}

#[test]
fn failover() {
    failover::failover(Launch::trunkline(2));
}

#[test]
fn acks_survive_a_failover() {
    consumers::acks_survive_a_failover(Launch::trunkline(2));
}

#[test]
fn scale() {
    scaling::scale(Launch::trunkline(2));
}

/// The servers differ in their shards, and each comes back with another number.
#[test]
fn the_number_of_shards_may_change() {
    let mut cluster = Cluster::start_with(Launch::trunkline(1), 3, |index, member| {
        member.launch = Launch::trunkline([1, 2, 4][index]);
    });
    let mut ledgers = ["A", "B", "C", "D"].map(|name| Ledger::begin(&cluster, name, 20));
    let _repeats = Repeats::allow();
    for (index, shards) in [(0, 3), (1, 1), (2, 2)] {
        cluster[index].stop("KILL");
        ledgers
            .iter_mut()
            .for_each(|ledger| ledger.store(&cluster, 20));
        cluster[index].launch = Launch::trunkline(shards);
        cluster.start_all();
    }
    ledgers.iter().for_each(|ledger| ledger.verify(&cluster, 3));
}
