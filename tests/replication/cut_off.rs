//! What a replica answers while it is cut off from the others.

use super::client::{EMPTY, list, payload, seconds};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use serde_json::json;
use std::time::Duration;

on_both_brands!(a_lone_replica_hides_expired_messages);

fn a_lone_replica_hides_expired_messages(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"max_age": seconds(4), "allow_msg_ttl": true}));
    cluster.settled("S", 3);
    let lone = cluster.others(cluster.leader("S"))[0];
    client.store("S.aged", &[], "aged");
    client.store("S.own", &["Nats-TTL: 3s"], "own");
    client.store("S.endless", &["Nats-TTL: never"], "endless");
    cluster[lone].await_replica("S", 3);
    let _repeats = Repeats::allow();
    for index in cluster.others(lone) {
        cluster[index].stop("KILL");
    }
    let mut client = cluster[lone].client();
    let mut get =
        |body: serde_json::Value| client.request("$JS.API.DIRECT.GET.S", &[], &body.to_string());
    for subject in ["S.own", "S.aged"] {
        eventually("the message has ended", || {
            let answer = get(json!({"last_by_subj": subject}));
            require(answer.status() == Some(404), answer.headers())
        });
    }
    assert_eq!(get(json!({"seq": 1})).status(), Some(404));
    assert_eq!(get(json!({"multi_last": ["S.aged"]})).status(), Some(404));
    for body in [
        json!({"seq": 3}),
        json!({"seq": 1, "next_by_subj": "S.>"}),
        json!({"seq": 1, "next_by_subj": "S.>", "batch": 3}),
    ] {
        assert_eq!(payload(&get(body)), "endless");
    }
}

/// A request that finds no leader waits three seconds, and then goes to any replica. Here requests
/// end their wait at each moment of an election, also while the new leader does not serve yet.
#[test]
fn info_names_a_leader_only_beside_its_state() {
    let mut cluster = Cluster::start(crate::trunkline(), 3);
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    let lone = cluster.others(cluster.leader("S"))[0];
    let others = cluster.others(lone);
    let _repeats = Repeats::allow();
    cluster[lone].stop("INT");
    for _ in 0..3 {
        cluster.client().store("S.a", &[], "missed");
    }
    cluster.stop_all("INT");
    cluster[lone].start();
    let mut client = cluster[lone].client();
    for round in 0..300 {
        if round == 200 {
            cluster[others[0]].start();
        }
        client.begin("$JS.API.STREAM.INFO.S", &[], "");
        std::thread::sleep(Duration::from_millis(15));
    }
    for _ in 0..300 {
        let info = client.any_answer(PATIENCE).expect("an answer").json();
        let group = &info["cluster"];
        if group["leader"].is_string() {
            assert_eq!(info["state"]["last_seq"], 3, "{info}");
        } else {
            let mut replicas = list(&group["replicas"]).iter();
            assert!(replicas.all(|one| one["current"] != true), "{info}");
        }
    }
}

/// The catalog keeps its majority, and the stream's leader has not noticed yet that it is alone.
#[test]
fn a_list_names_no_leader_that_has_lost_its_majority() {
    let mut cluster = Cluster::start(crate::trunkline(), 3);
    cluster.client().add_stream("S", json!({"num_replicas": 2}));
    let servers = cluster.settled("S", 2);
    let _repeats = Repeats::allow();
    let catalog = cluster.catalog_leader();
    let follower = servers.iter().find(|it| **it != catalog);
    let follower = *follower.expect("there are two");
    let leader = servers[0] + servers[1] - follower;
    cluster.hand_over("S", leader);
    let mut client = cluster[leader].client();
    let name = cluster[leader].name.clone();
    client.until("STREAM.LIST", EMPTY, |it| {
        it["streams"][0]["cluster"]["leader"] == *name
    });

    cluster[follower].stop("KILL");
    let answer = client.until("STREAM.LIST", EMPTY, |it| it["streams"][0].is_object());
    let group = &answer["streams"][0]["cluster"];
    assert!(group["leader"].is_null(), "{answer}");
}
