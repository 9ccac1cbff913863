//! A consumer with `trunkline.order_by` keeps its blocked keys and its deferred messages when its
//! stream gets another leader or other servers. The simulator does that in the midst of deliveries.

use super::client::{Client, Delivery, EMPTY, sequences};
use super::repeats::Repeats;
use crate::support::Message;
use crate::support::cluster::{Cluster, eventually, require};
use crate::trunkline;
use serde_json::{Value, json};

/// Has messages 2 and 4 in flight, and defers 3 and 5. Returns the two deliveries.
fn block_two_keys(cluster: &Cluster, stream: Value) -> Vec<Message> {
    let mut client = cluster.client();
    client.add_stream("S", stream);
    let metadata = json!({"trunkline.order_by": "S.*.>"});
    client.add_consumer("S", "C", json!({ "metadata": metadata }));
    for subject in ["S.a.x", "S.a.y", "S.a.x", "S.b.x", "S.b.x", "S.c.x"] {
        client.store(subject, &[], "");
    }
    let mut held = client.fetch("S", "C", 3);
    assert_eq!(sequences(&held), [1, 4, 6]);
    client.ack(&held.split_off(2));
    // Without a confirmation: the next delivery shows that the ack is on a majority.
    client.send(&held[0].reply, "", &[], "+ACK");
    held[0] = client.fetch("S", "C", 1).remove(0);
    assert_eq!(sequences(&held), [2, 4]);
    held
}

/// A pull gets nothing, and the numbers are those of [`block_two_keys`].
#[track_caller]
fn assert_still_blocked(client: &mut Client) {
    let pull = json!({"batch": 1, "expires": 300_000_000}).to_string();
    eventually("a pull expires", || {
        let reply = client.begin("$JS.API.CONSUMER.MSG.NEXT.S.C", &[], &pull);
        loop {
            let Some(answer) = client.any_answer(client.patience()) else {
                return Err(client.failed("the pull", "no answer"));
            };
            assert!(!answer.reply.starts_with("$JS.ACK."), "{answer:?}");
            if answer.subject == reply {
                return require(answer.status() == Some(408), answer.headers());
            }
        }
    });
    let info = client.consumer("S", "C");
    for (field, value) in [
        ("/num_pending", 2),
        ("/num_deferred", 2),
        ("/num_ack_pending", 2),
        ("/ack_floor/stream_seq", 1),
        ("/delivered/stream_seq", 6),
        ("/order_by/blocked_keys", 2),
    ] {
        assert_eq!(info.pointer(field), Some(&json!(value)), "{field}: {info}");
    }
}

/// The workers answer the deliveries of [`block_two_keys`], and get the rest in order.
#[track_caller]
fn finish(client: &mut Client, held: &[Message]) {
    assert_still_blocked(client);
    client.request(&held[1].reply, &[], "-NAK");
    let again = client.fetch("S", "C", 1);
    assert_eq!(sequences(&again), [4]);
    assert!(Delivery::of(&again[0]).count > 1);
    for (done, sequence) in [(&held[..1], 3), (&again[..], 5)] {
        client.ack(done);
        let next = client.fetch("S", "C", 1);
        assert_eq!(sequences(&next), [sequence]);
        client.ack(&next);
    }
    client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
        info["ack_floor"]["stream_seq"] == 6 && info["num_pending"] == 0
    });
}

#[test]
fn keys_stay_blocked_over_a_failover() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let held = block_two_keys(&cluster, json!({"retention": "workqueue"}));
    let _repeats = Repeats::allow();
    cluster.fail_over("S");
    let mut client = cluster.client();
    client.await_messages("S", 4);
    finish(&mut client, &held);
    client.await_messages("S", 0);
}

#[test]
fn keys_stay_blocked_when_all_servers_are_killed() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let held = block_two_keys(&cluster, json!({}));
    let _repeats = Repeats::allow();
    cluster.stop_all("KILL");
    cluster.start_all();
    cluster.leader("S");
    finish(&mut cluster.client(), &held);
}

#[test]
fn each_leader_in_turn_knows_the_blocked_keys() {
    let cluster = Cluster::start(trunkline(), 3);
    let held = block_two_keys(&cluster, json!({"storage": "memory"}));
    let mut client = cluster.client();
    let first = cluster.leader("S");
    let _repeats = Repeats::allow();
    for turn in 1..=3 {
        cluster.hand_over("S", (first + turn) % 3);
        assert_still_blocked(&mut client);
    }
    finish(&mut client, &held);
}

#[test]
fn keys_stay_blocked_while_the_stream_is_scaled() {
    let cluster = Cluster::start(trunkline(), 3);
    let held = block_two_keys(&cluster, json!({"num_replicas": 1}));
    let mut client = cluster.client();
    let first = cluster.leader("S");
    let _repeats = Repeats::allow();
    client.update("S", json!({"num_replicas": 3}));
    cluster.settled("S", 3);
    cluster.hand_over("S", (first + 1) % 3);
    assert_still_blocked(&mut client);
    client.update("S", json!({"num_replicas": 1}));
    cluster.settled("S", 1);
    finish(&mut client, &held);
}

#[test]
fn keys_stay_blocked_when_the_stream_moves_to_another_server() {
    let cluster = Cluster::start(trunkline(), 3);
    let held = block_two_keys(&cluster, json!({"num_replicas": 1}));
    let old = cluster.leader("S");
    let _repeats = Repeats::allow();
    let peer = json!({"peer": cluster[old].name});
    cluster.admin().must("SERVER.EVACUATE", peer);
    cluster.settled_where("S", |servers| servers.len() == 1 && servers[0] != old);
    cluster[old].await_no_replica("S");
    finish(&mut cluster.client(), &held);
}
