//! What an operator has asked for happens, and stays. What cannot happen is not called a success.

use super::client::{EMPTY, code, list};
use super::repeats::Repeats;
use crate::support::cluster::Cluster;
use crate::support::ledger::Ledger;
use crate::support::{Launch, wait_until};
use crate::trunkline;
use serde_json::json;
use std::time::Duration;

on_both_brands!(
    tags_alone_move_a_stream,
    an_evacuation_without_a_replacement_leaves_fewer_replicas,
    the_consumers_of_an_offline_stream_are_missing,
);

fn tagged(launch: Launch) -> Cluster {
    Cluster::start_with(launch, 3, |index, member| {
        member.lines = format!("server_tags: [t{index}]");
    })
}

fn tags_alone_move_a_stream(launch: Launch) {
    const MOVE: &str = "ACCOUNT.STREAM.MOVE.$G.S";
    let cluster = tagged(launch);
    let placed = json!({"num_replicas": 1, "placement": {"tags": ["!t0", "!t2"]}});
    cluster.client().add_stream("EXCLUDING", placed);
    assert_eq!(cluster.settled("EXCLUDING", 1), [1]);
    cluster.client().add_stream("S", json!({"num_replicas": 1}));
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 10);
    let mut admin = cluster.admin();
    let target = (cluster.leader("S") + 1) % 3;
    admin.rejected(MOVE, json!({"tags": ["nowhere"]}), 10005);

    let _repeats = Repeats::allow();
    admin.must(MOVE, json!({"tags": [format!("t{target}")]}));
    cluster.settled_where("S", |servers| servers == [target]);
    ledger.verify(&cluster, 1);
}

fn an_evacuation_without_a_replacement_leaves_fewer_replicas(launch: Launch) {
    let mut cluster = Cluster::start(launch.clone(), 3);
    let mut ledger = Ledger::begin(&cluster, "S", 10);
    let _repeats = Repeats::allow();
    cluster
        .admin()
        .must("SERVER.EVACUATE", json!({"peer": "s2"}));
    cluster.settled_where("S", |servers| servers == [0, 1]);
    cluster[2].await_no_replica("S");
    ledger.store(&cluster, 10);

    cluster.add(launch).start();
    cluster.settled_where("S", |servers| servers == [0, 1, 3]);
    ledger.verify(&cluster, 3);
}

#[test]
fn an_evacuation_is_rejected_if_an_only_replica_would_stay() {
    let cluster = tagged(trunkline());
    let placed = json!({"num_replicas": 1, "placement": {"tags": ["t2"]}});
    cluster.client().add_stream("BOUND", placed);
    let server = json!({"peer": "s2"});
    let rejection = cluster.admin().rejected("SERVER.EVACUATE", server, 10075);
    assert!(rejection.contains(r#"stream "BOUND""#), "{rejection}");
    cluster.client().add_stream("S", json!({}));
}

fn the_consumers_of_an_offline_stream_are_missing(launch: Launch) {
    consumers_are_missing_without_the_leader(launch, 1);
}

/// In nats-server each consumer has a leader of its own, which may still answer.
#[test]
fn the_consumers_of_a_stream_without_a_majority_are_missing() {
    consumers_are_missing_without_the_leader(trunkline(), 2);
}

fn consumers_are_missing_without_the_leader(launch: Launch, replicas: usize) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"num_replicas": replicas}));
    for name in ["A", "B", "C"] {
        client.add_consumer("S", name, json!({}));
    }
    client.must("CONSUMER.DELETE.S.B", EMPTY);
    let home = cluster.leader("S");
    let _repeats = Repeats::allow();
    cluster[home].stop("INT");
    cluster.catalog_leader();

    let mut client = cluster.client();
    let answer = client.api("CONSUMER.LIST.S", EMPTY);
    let mut missing = list(&answer["missing"]).to_vec();
    missing.sort_by_key(ToString::to_string);
    assert_eq!(
        (code(&answer), missing),
        (0, vec![json!("A"), json!("C")]),
        "{answer}"
    );
    let names = client.must("CONSUMER.NAMES.S", EMPTY);
    assert_eq!(names["consumers"], json!(["A", "C"]), "{names}");
}

#[test]
fn consumers_that_the_catalog_does_not_know_are_not_listed_as_none() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"num_replicas": 1}));
    client.add_consumer("S", "E", json!({"durable_name": null}));
    let home = cluster.leader("S");
    let _repeats = Repeats::allow();
    cluster[home].stop("INT");
    cluster.catalog_leader();
    cluster.client().rejected("CONSUMER.NAMES.S", EMPTY, 10118);
}

/// A server gets leads back when it has been up for ten seconds.
#[test]
fn expensive_a_stepdown_away_from_a_new_server_stands() {
    let cluster = Cluster::start(trunkline(), 3);
    let names = ["A", "B", "C"];
    for name in names {
        cluster.client().add_stream(name, json!({}));
        cluster.settled(name, 3);
    }
    let chosen = cluster.leader("B");
    assert_ne!(cluster.leader("A"), chosen);
    cluster.hand_over("A", chosen);
    let _repeats = Repeats::allow();
    let is_undone = || {
        std::thread::sleep(Duration::from_millis(250));
        cluster.leader("A") != chosen
    };
    assert!(!wait_until(Duration::from_secs(12), is_undone));
}
