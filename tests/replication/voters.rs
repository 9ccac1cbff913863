//! A stream lacks voters. It needs a majority of its servers, and goes on when that is there.

use super::client::{ATTEMPT, EMPTY, code, sequences, stream_config};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::support::ledger::Ledger;
use crate::trunkline;
use serde_json::json;

/// nats-server 2.15.1 elects no leader in this order of events.
#[test]
fn a_server_that_has_missed_the_creation_makes_a_majority() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let _repeats = Repeats::allow();
    cluster[2].stop("INT");
    cluster.catalog_leader();
    let mut client = cluster.client();
    client.insist("STREAM.CREATE.S", stream_config("S", json!({})));
    client.add_consumer("S", "C", json!({}));
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 20);
    let first = client.fetch("S", "C", 1);
    client.ack(&first);

    let leader = cluster.leader("S");
    cluster[leader].stop("KILL");
    cluster[2].start();
    cluster.leader("S");
    ledger.store(&cluster, 20);
    assert_eq!(sequences(&cluster.client().fetch("S", "C", 1)), [2]);
    cluster.start_all();
    ledger.verify(&cluster, 3);
}

#[test]
fn expensive_five_replicas_acknowledge_on_three_although_two_have_missed_the_creation() {
    let mut cluster = Cluster::start(trunkline(), 5);
    let _repeats = Repeats::allow();
    cluster[3].stop("INT");
    cluster[4].stop("INT");
    cluster.catalog_leader();
    let config = stream_config("S", json!({"num_replicas": 5}));
    cluster.client().insist("STREAM.CREATE.S", config);
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 20);

    let leader = cluster.leader("S");
    let mut client = cluster[leader].client();
    cluster[(leader + 1) % 3].stop("KILL");
    let reply = client.begin("S.doubtful", &[], "");
    let answer = client.answer(&reply, PATIENCE).expect("an answer");
    let is_rejected = answer.status().is_some() || code(&answer.json()) != 0;
    assert!(is_rejected, "two of five replicas have acknowledged");

    // One of the absent servers makes a majority again.
    cluster[3].start();
    cluster.leader("S");
    let purge = json!({"filter": "S.doubtful"});
    cluster.client().insist("STREAM.PURGE.S", purge);
    ledger.store(&cluster, 20);
    cluster.start_all();
    cluster.settled("S", 5);
    let state = cluster.client().info("S")["state"].take();
    assert!(state["messages"].as_u64() >= Some(40), "{state}");
}

#[test]
fn five_replicas_in_memory_restart_without_the_two_that_have_missed_the_creation() {
    let mut cluster = Cluster::start(trunkline(), 5);
    let _repeats = Repeats::allow();
    cluster[3].stop("INT");
    cluster[4].stop("INT");
    cluster.catalog_leader();
    let config = stream_config("S", json!({"num_replicas": 5, "storage": "memory"}));
    cluster.client().insist("STREAM.CREATE.S", config);
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 20);

    let followers = cluster.others(cluster.leader("S"));
    for index in &followers {
        cluster[*index].stop("KILL");
    }
    for index in followers {
        cluster[index].start();
    }
    cluster.leader("S");
    ledger.store(&cluster, 20);
    let state = cluster.client().info("S")["state"].take();
    assert!(state["messages"].as_u64() >= Some(40), "{state}");
}

/// A stream `S` whose leader is dead, and so many of its followers too.
fn without_majority(
    size: usize,
    replicas: usize,
    followers: usize,
) -> (Cluster, Ledger, Vec<usize>) {
    let mut cluster = Cluster::start(trunkline(), size);
    cluster
        .client()
        .add_stream("S", json!({"num_replicas": replicas}));
    let mut dead = cluster.settled("S", replicas);
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 20);
    let leader = cluster.leader("S");
    dead.sort_by_key(|index| *index != leader);
    for index in dead.split_off(1 + followers) {
        cluster[index].await_replica("S", 20);
    }
    dead.iter().for_each(|index| kill(&mut cluster, *index));
    cluster.catalog_leader();
    (cluster, ledger, dead)
}

/// Returns when the other servers know it. The sockets of a process can outlast it for a moment.
fn kill(cluster: &mut Cluster, index: usize) {
    cluster[index].stop("KILL");
    let line = format!("{:?} is down", cluster[index].name);
    for other in cluster.running() {
        assert!(cluster[other].server().logs_within(&line, PATIENCE));
    }
}

#[test]
fn two_replicas_with_a_dead_one_are_scaled_to_one() {
    let (mut cluster, mut ledger, dead) = without_majority(3, 2, 0);
    let config = stream_config("S", json!({"num_replicas": 1}));
    let answer = cluster.client().must("STREAM.UPDATE.S", config);
    assert_eq!(answer["state"]["messages"], 20, "{answer}");
    ledger.store(&cluster, 20);

    let _repeats = Repeats::allow();
    cluster.start_all();
    cluster[dead[0]].await_no_replica("S");
    ledger.verify(&cluster, 1);
}

/// The catalog keeps the hung leader for the update, because it still counts that server as up.
#[test]
fn a_scaling_chooses_again_if_the_replica_that_it_keeps_dies() {
    let mut cluster = Cluster::start(trunkline(), 3);
    cluster.client().add_stream("S", json!({"num_replicas": 2}));
    let replicas = cluster.settled("S", 2);
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 20);
    let leader = cluster.leader("S");
    for index in replicas {
        cluster[index].await_replica("S", 20);
    }
    if cluster.catalog_leader() == leader {
        cluster.admin().must("META.LEADER.STEPDOWN", EMPTY);
        eventually("another server leads the catalog", || {
            require(cluster.catalog_leader() != leader, "the same one")
        });
    }
    cluster[leader].signal("STOP");
    let config = stream_config("S", json!({"num_replicas": 1}));
    let answer = cluster
        .client()
        .try_api("STREAM.UPDATE.S", &config, ATTEMPT);
    assert_ne!(answer.as_ref().map(code), Ok(0), "{answer:?}");
    kill(&mut cluster, leader);

    let _repeats = Repeats::allow();
    cluster.client().until("STREAM.INFO.S", EMPTY, |it| {
        it["config"]["num_replicas"] == 1 && it["cluster"]["leader"].is_string()
    });
    ledger.store(&cluster, 20);
    cluster.start_all();
    cluster[leader].await_no_replica("S");
    ledger.verify(&cluster, 1);
}

#[test]
fn a_dead_one_of_two_replicas_is_moved() {
    let (cluster, mut ledger, dead) = without_majority(3, 2, 0);
    let server = json!({"server": cluster[dead[0]].name});
    cluster.admin().must("ACCOUNT.STREAM.MOVE.$G.S", server);
    let _repeats = Repeats::allow();
    ledger.store(&cluster, 20);
    ledger.verify(&cluster, 2);
}

/// The two dead ones may have acknowledged more, so the update alone does not give them up.
#[test]
fn three_replicas_with_two_dead_ones_go_on_when_those_are_removed() {
    let (cluster, mut ledger, dead) = without_majority(5, 3, 1);
    let mut client = cluster.client();
    let config = stream_config("S", json!({"num_replicas": 1}));
    let answer = client.try_api("STREAM.UPDATE.S", &config, 4 * ATTEMPT);
    assert_eq!(answer.as_ref().map(code), Ok(10008), "{answer:?}");
    for index in dead {
        client.must("STREAM.PEER.REMOVE.S", json!({"peer": cluster[index].name}));
    }
    let _repeats = Repeats::allow();
    client.until("STREAM.INFO.S", EMPTY, |it| {
        it["config"]["num_replicas"] == 1
    });
    ledger.store(&cluster, 20);
    ledger.verify(&cluster, 1);
}
