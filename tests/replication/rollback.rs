//! What a leader knows beyond its log outlasts a rollback, and a change of the leader.

use super::client::{EMPTY, code};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use serde_json::json;
use std::time::Duration;

on_both_brands!(last_active_outlasts_a_leader);

/// The followers are away while the leader takes a message, so it is deposed with that uncommitted.
#[test]
fn ids_of_consumed_messages_outlast_a_rollback() {
    let mut cluster = Cluster::start_impatient(crate::trunkline(), 3);
    let streams = [("F", "file"), ("M", "memory")];
    let mut client = cluster[0].client();
    for (name, storage) in streams {
        client.add_stream(name, json!({"retention": "workqueue", "storage": storage}));
        client.add_consumer(name, "C", json!({}));
        cluster.settled(name, 3);
        cluster.hand_over(name, 0);
    }
    for (name, _) in streams {
        client.store(&format!("{name}.a"), &["Nats-Msg-Id: X"], "job");
        let jobs = client.fetch(name, "C", 1);
        client.ack(&jobs);
        client.await_messages(name, 0);
    }
    // The files get the job and its removal, and the Raft log forgets them.
    std::thread::sleep(Duration::from_secs(1));

    let _repeats = Repeats::allow();
    for index in [1, 2] {
        cluster[index].signal("STOP");
    }
    for (name, _) in streams {
        client.send(&format!("{name}.a"), "", &["Nats-Msg-Id: Y"], "doubtful");
    }
    for (name, _) in streams {
        eventually("the leader has resigned", || {
            let replica = cluster[0].replica(name);
            let is_open = replica["state"]["last_seq"] == 1;
            require(is_open && replica["cluster"]["leader"].is_null(), replica)
        });
    }
    for index in [1, 2] {
        cluster[index].signal("CONT");
    }
    for (name, _) in streams {
        cluster.settled(name, 3);
        cluster.hand_over(name, 0);
        let subject = format!("{name}.a");
        let again = client.publish(&subject, &["Nats-Msg-Id: X"], "job");
        assert_eq!(
            (&again["duplicate"], &again["seq"]),
            (&json!(true), &json!(1)),
            "{name}: {again}"
        );
        // The doubtful message is there once, whether it was committed or not.
        assert_eq!(client.store(&subject, &["Nats-Msg-Id: Y"], "doubtful"), 2);
        assert_eq!(client.info(name)["state"]["messages"], 1);
    }
}

fn last_active_outlasts_a_leader(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    for name in ["C", "UNUSED"] {
        client.add_consumer("S", name, json!({}));
    }
    cluster.settled("S", 3);
    client.store("S.a", &[], "one");
    let deliveries = client.fetch("S", "C", 1);
    client.ack(&deliveries);

    let _repeats = Repeats::allow();
    for _ in 0..2 {
        let old = cluster.consumer_leader("S", "C");
        client.insist("CONSUMER.LEADER.STEPDOWN.S.C", EMPTY);
        let info = client.until("CONSUMER.INFO.S.C", EMPTY, |info| {
            let leader = cluster.named(&info["cluster"]["leader"]);
            code(info) == 0 && leader.is_some_and(|new| new != old)
        });
        let unused = client.consumer("S", "UNUSED");
        for field in ["delivered", "ack_floor"] {
            assert!(info[field]["last_active"].is_string(), "{info}");
            assert!(unused[field]["last_active"].is_null(), "{unused}");
        }
    }
}
