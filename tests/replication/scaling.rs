//! A stream gets more, fewer or other replicas while it is in use.

use super::client::{EMPTY, sequences};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::Cluster;
use crate::support::ledger::Ledger;
use serde_json::json;

on_both_brands!(
    scale,
    a_stream_has_one_change_at_a_time,
    a_peer_is_replaced,
    a_dead_peer_is_replaced
);

pub(super) fn scale(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"num_replicas": 1}));
    client.add_consumer("S", "C", json!({}));
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 500);
    let deliveries = client.fetch("S", "C", 3);
    client.ack(&deliveries);
    let first = cluster.leader("S");

    ledger.under_load(&mut cluster, |cluster, _| {
        client.update("S", json!({"num_replicas": 3}));
        cluster.settled("S", 3);
    });
    ledger.verify(&cluster, 3);
    let consumer_is_on = |servers: Vec<usize>| {
        let is_there = |info: &_| cluster.current_servers(info).as_ref() == Some(&servers);
        cluster.client().until("CONSUMER.INFO.S.C", EMPTY, is_there);
    };
    consumer_is_on(vec![0, 1, 2]);
    let rejection = client.rejected("STREAM.PEER.REMOVE.S", json!({"peer": "s1"}), 10075);
    assert_eq!(rejection, "peer remap failed");
    client.rejected("STREAM.PEER.REMOVE.S", json!({"peer": "x"}), 10040);
    for verb in ["REMOVE", "EVACUATE"] {
        let request = format!("CONSUMER.PEER.{verb}.S.C");
        client.rejected(&request, json!({"peer": "x"}), 10040);
        client.rejected(&request, json!({"peer": "s1"}), 10075);
    }
    let too_many = client.changed("S", json!({"num_replicas": 5}));
    client.rejected("STREAM.UPDATE.S", too_many, 10005);
    cluster.settled("S", 3);

    let last = (first + 1) % 3;
    cluster.hand_over("S", last);
    // The catalog's leader hears of that with a beat, which no request shows.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let _repeats = Repeats::allow();
    client.update("S", json!({"num_replicas": 1}));
    assert_eq!(cluster.settled("S", 1), [last], "the leader stays");
    consumer_is_on(vec![last]);
    for other in cluster.others(last) {
        cluster[other].await_no_replica("S");
    }
    assert_eq!(sequences(&client.fetch("S", "C", 1)), [4]);
    ledger.store(&cluster, 10);
    cluster[last].stop("KILL");
    cluster.start_all();
    ledger.verify(&cluster, 1);
}

/// A new replica is paused, so the scaling cannot end.
fn a_stream_has_one_change_at_a_time(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    cluster.client().add_stream("S", json!({"num_replicas": 1}));
    let mut ledger = Ledger::new("S");
    ledger.store(&cluster, 10);
    let home = cluster.leader("S");
    let mut others = cluster.others(home).into_iter();
    let paused = others
        .find(|at| *at != cluster.catalog_leader())
        .expect("a third server");
    let mut client = cluster[home].client();
    let scaling = client.changed("S", json!({"num_replicas": 3}));
    let moving = json!({"num_replicas": 3, "placement": {"cluster": "C", "tags": ["x"]}});
    let moving = client.changed("S", moving);
    let _repeats = Repeats::allow();
    cluster[paused].signal("STOP");
    client.begin("$JS.API.STREAM.UPDATE.S", &[], &scaling.to_string());
    client.until("STREAM.INFO.S", EMPTY, |info| {
        info["cluster"]["desired"].is_object()
    });
    client.rejected("STREAM.UPDATE.S", moving, 10226);
    cluster[paused].signal("CONT");
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
}

/// First a follower is removed, and then the leader is evacuated.
fn a_peer_is_replaced(launch: Launch) {
    let mut cluster = Cluster::start(launch, 4);
    let mut ledger = Ledger::begin(&cluster, "S", 200);
    let mut client = cluster.client();
    client.add_consumer("S", "C", json!({}));
    let deliveries = client.fetch("S", "C", 3);
    client.ack(&deliveries);
    ledger.under_load(&mut cluster, |cluster, _| {
        for (verb, kind) in [("REMOVE", "remove"), ("EVACUATE", "evacuate")] {
            let leader = cluster.leader("S");
            let mut servers = cluster.settled("S", 3).into_iter();
            let old = servers
                .find(|at| (*at == leader) == (verb == "EVACUATE"))
                .expect("a peer");
            let peer = json!({"peer": cluster[old].name});
            let answer = client.must(&format!("STREAM.PEER.{verb}.S"), peer);
            let kind = format!("io.nats.jetstream.api.v1.stream_{kind}_peer_response");
            assert_eq!(answer, json!({"type": kind, "success": true}));
            cluster.settled_where("S", |servers| servers == cluster.others(old));
            cluster[old].await_no_replica("S");
        }
    });
    ledger.verify(&cluster, 3);
    assert_eq!(sequences(&client.fetch("S", "C", 1)), [4]);
}

fn a_dead_peer_is_replaced(launch: Launch) {
    let mut cluster = Cluster::start(launch, 4);
    let mut ledger = Ledger::begin(&cluster, "S", 200);
    let dead = cluster.fail_over("S");
    cluster.catalog_leader();
    let _repeats = Repeats::allow();
    cluster
        .client()
        .must("STREAM.PEER.REMOVE.S", json!({"peer": cluster[dead].name}));
    ledger.store(&cluster, 10);
    ledger.verify(&cluster, 3);
    cluster.start_all();
    cluster[dead].await_no_replica("S");
    ledger.verify(&cluster, 3);
}
