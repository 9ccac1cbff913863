//! A message, its delivery and the ack of the previous one share one Raft entry. A pull whose
//! delivery waits for that entry is always answered.

use super::client::{Client, payload};
use super::repeats::Repeats;
use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::Cluster;
use serde_json::{Value, json};
use std::time::Duration;

/// The commit index of the only stream.
fn committed(cluster: &Cluster, server: usize) -> u64 {
    let page = cluster[server].page("/raftz?acc=$G");
    let groups = page["$G"].as_object().expect("the account's groups");
    let group = groups.values().next().expect("the stream's group");
    group["committed"].as_u64().expect("an index")
}

#[test]
fn a_delivered_message_takes_one_entry() {
    const COUNT: u64 = 50;
    let cluster = Cluster::start(crate::trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    cluster.settled("S", 3);
    client.listen("out");
    client.add_consumer("S", "c", json!({"deliver_subject": "out"}));
    let leader = cluster.leader("S");

    let before = committed(&cluster, leader);
    for _ in 0..COUNT {
        client.send("S.a", "", &[], "");
        let delivery = client.hear(TEST_TIMEOUT).expect("a delivery");
        client.send(&delivery.reply, "", &[], "");
    }
    let entries = committed(&cluster, leader) - before;
    assert!((COUNT / 2..COUNT * 3 / 2).contains(&entries), "{entries}");
}

/// Updates the stream, and starts a pull for one message on `server`.
fn start_pull(cluster: &Cluster, server: usize, stream: Value) -> (Client, String) {
    let mut client = cluster.client();
    client.update("S", stream);
    client.add_consumer("S", "c", json!({}));

    let mut worker = cluster[server].client();
    let pull = json!({"batch": 1, "expires": 60_000_000_000_u64}).to_string();
    let reply = worker.begin("$JS.API.CONSUMER.MSG.NEXT.S.c", &[], &pull);
    client.until("CONSUMER.INFO.S.c", json!({}), |info| {
        info["num_waiting"] == 1
    });
    (worker, reply)
}

fn with_stream() -> (Cluster, usize) {
    let cluster = Cluster::start(crate::trunkline(), 3);
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    let leader = cluster.leader("S");
    (cluster, leader)
}

/// Publishes on the leader's server while no commit is possible.
fn publish_without_majority(cluster: &mut Cluster, leader: usize, payloads: &[&str]) {
    let mut publisher = cluster[leader].client();
    for follower in cluster.others(leader) {
        cluster[follower].signal("STOP");
    }
    for payload in payloads {
        publisher.send("S.a", "", &[], payload);
        // Longer than the followers remember a pull that has ended.
        std::thread::sleep(Duration::from_millis(500));
    }
}

#[test]
fn a_held_delivery_survives_the_removal_of_its_message() {
    let (mut cluster, leader) = with_stream();
    let followers = cluster.others(leader);
    let (mut worker, _) = start_pull(&cluster, leader, json!({"max_msgs_per_subject": 1}));

    publish_without_majority(&mut cluster, leader, &["first", "second"]);
    for follower in followers {
        cluster[follower].signal("CONT");
    }
    let delivery = worker.any_answer(TEST_TIMEOUT).expect("an answer");
    assert_eq!(payload(&delivery), "first");
}

#[test]
fn a_pull_with_a_held_delivery_learns_of_the_next_leader() {
    let (mut cluster, leader) = with_stream();
    let followers = cluster.others(leader);
    let (mut worker, reply) = start_pull(&cluster, followers[0], json!({}));

    publish_without_majority(&mut cluster, leader, &["job"]);
    let _repeats = Repeats::allow();
    cluster[leader].stop("KILL");
    for follower in followers {
        cluster[follower].signal("CONT");
    }
    let answer = worker.answer(&reply, TEST_TIMEOUT).expect("a status");
    assert_eq!(answer.status(), Some(409));
}
