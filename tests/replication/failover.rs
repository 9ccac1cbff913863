//! Servers are killed and paused under load, and nothing that was acknowledged is lost.

use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::Cluster;
use crate::support::ledger::Ledger;
use serde_json::json;

on_both_brands!(
    failover,
    all_servers_are_killed_at_once,
    a_paused_leader_is_replaced,
    expensive_r5_outlives_two_servers,
    a_memory_stream_outlives_each_server,
);

pub(super) fn failover(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    ledger.under_load(&mut cluster, |cluster, load| {
        for _ in 0..4 {
            cluster.fail_over("S");
            load.await_progress();
            cluster.start_all();
        }
    });
    ledger.verify(&cluster, 3);
}

fn all_servers_are_killed_at_once(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    ledger.under_load(&mut cluster, |cluster, load| {
        for signal in ["KILL", "INT"] {
            cluster.stop_all(signal);
            cluster.start_all();
            load.await_progress();
        }
    });
    ledger.verify(&cluster, 3);
}

/// The old leader wakes up with waiting messages, and still takes itself for the leader.
fn a_paused_leader_is_replaced(launch: Launch) {
    let mut cluster = Cluster::start_impatient(launch, 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    ledger.under_load(&mut cluster, |cluster, load| {
        let old = cluster.leader("S");
        cluster[old].signal("STOP");
        assert_ne!(cluster.leader("S"), old);
        load.await_progress();
        cluster[old].signal("CONT");
    });
    ledger.verify(&cluster, 3);
}

fn expensive_r5_outlives_two_servers(launch: Launch) {
    let mut cluster = Cluster::start(launch, 5);
    cluster.client().add_stream("S", json!({"num_replicas": 5}));
    cluster.settled("S", 5);
    let mut ledger = Ledger::new("S");
    ledger.under_load(&mut cluster, |cluster, load| {
        for _ in 0..2 {
            cluster.fail_over("S");
            load.await_progress();
        }
    });
    ledger.verify_on(&cluster, &cluster.running());
    let _repeats = Repeats::allow();
    cluster.start_all();
    ledger.verify(&cluster, 5);
}

/// In the end, no process is left that took the first messages.
fn a_memory_stream_outlives_each_server(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    cluster
        .client()
        .add_stream("S", json!({"storage": "memory"}));
    let mut ledger = Ledger::new("S");
    let _repeats = Repeats::allow();
    for index in 0..3 {
        ledger.store(&cluster, 50);
        ledger.verify(&cluster, 3);
        cluster[index].stop("KILL");
        ledger.store(&cluster, 50);
        cluster.start_all();
    }
    ledger.verify(&cluster, 3);

    cluster.stop_all("INT");
    cluster.start_all();
    cluster.settled("S", 3);
    let mut client = cluster.client();
    client.await_messages("S", 0);
    client.store("S.a", &[], "new");
    cluster
        .members
        .iter()
        .for_each(|one| one.await_replica("S", 1));
}
