//! Clients and tools notice little of an operator's ordinary work on a cluster.

use super::client::{ATTEMPT, EMPTY, list, payload};
use super::consistent_reads::reload;
use crate::support::cluster::Cluster;
use crate::support::cluster::eventually;
use crate::trunkline;
use serde_json::json;
use std::time::Duration;

#[test]
fn expensive_an_idle_stream_shows_its_replicas_as_active() {
    let cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    cluster.settled("S", 3);
    std::thread::sleep(Duration::from_secs(6));
    let streams = client.must("STREAM.LIST", EMPTY)["streams"].take();
    let replicas = list(&streams[0]["cluster"]["replicas"]);
    let active = replicas
        .iter()
        .filter(|it| it["active"].as_u64() < Some(4_000_000_000));
    assert_eq!(active.count(), 2, "{streams}");
}

#[test]
fn expensive_a_restarted_follower_gives_no_value_that_was_replaced_in_its_absence() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let config = json!({"allow_direct": true, "max_msgs_per_subject": 1});
    cluster.client().add_stream("S", config);
    cluster.client().store("S.k", &[], "first");
    for round in 0..4 {
        cluster.settled("S", 3);
        let leader = cluster.leader("S");
        let follower = cluster.others(leader)[0];
        let mut client = cluster[leader].client();
        cluster[follower].stop("TERM");
        for _ in 0..5 {
            client.store("S.other", &[], &"x".repeat(500_000));
        }
        client.store("S.k", &[], &round.to_string());
        std::thread::scope(|scope| {
            let gets = scope.spawn(|| {
                for _ in 0..1500 {
                    let answer = client.request("$JS.API.DIRECT.GET.S.S.k", &[], "");
                    assert!(answer.status().is_some() || payload(&answer) == round.to_string());
                }
            });
            cluster[follower].start();
            gets.join().unwrap();
        });
    }
}

#[test]
fn expensive_direct_gets_avoid_a_server_that_hangs() {
    let mut cluster = Cluster::start_impatient(trunkline(), 3);
    cluster
        .client()
        .add_stream("S", json!({"allow_direct": true}));
    cluster.client().store("S.k", &[], "value");
    (cluster.members.iter()).for_each(|member| member.await_replica("S", 1));
    let leader = cluster.leader("S");
    let hung = cluster.others(leader)[0];
    let mut client = cluster[leader].client();
    cluster[hung].signal("STOP");
    client.until("STREAM.INFO.S", EMPTY, |info| {
        (list(&info["cluster"]["replicas"]).iter()).any(|it| it["offline"] == true)
    });
    // A route takes over the verdict at its next look, and then answers the get that it has carried
    // meanwhile with 503.
    let answers = (0..60).map(|_| {
        let reply = client.begin("$JS.API.DIRECT.GET.S.S.k", &[], "");
        client.answer(&reply, client.patience()).expect("an answer")
    });
    let failed: Vec<_> = answers.filter_map(|it| it.status()).collect();
    assert!(matches!(failed[..], [] | [503]), "{failed:?} in 60 gets");
    cluster[hung].signal("CONT");
}

#[test]
fn a_reload_turns_jetstream_off_and_on_again() {
    let cluster = Cluster::start_with(trunkline(), 3, |_, member| {
        member.jetstream = Some("enabled: true".to_owned());
    });
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    let off = &cluster[cluster.leader("S")];
    let mut client = off.client();
    assert_eq!(client.store("S.a", &[], ""), 1);
    let _repeats = super::repeats::Repeats::allow();
    reload(off, "enabled: true", "enabled: false");
    client.until("STREAM.INFO.S", EMPTY, |info| {
        let mut replicas = list(&info["cluster"]["replicas"]).iter();
        info["cluster"]["leader"].is_string()
            && replicas.any(|it| it["name"] == off.name && it["offline"] == true)
    });
    assert_eq!(client.store("S.a", &[], ""), 2);
    reload(off, "enabled: false", "enabled: true");
    off.await_replica("S", 2);
    cluster.settled("S", 3);
}

#[test]
fn the_consumer_of_an_offline_stream_is_deleted_for_good() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"num_replicas": 1}));
    for name in ["early", "late", "kept"] {
        client.add_consumer("S", name, json!({}));
    }
    let home = cluster.leader("S");
    client.must("CONSUMER.DELETE.S.early", EMPTY);
    let _repeats = super::repeats::Repeats::allow();
    cluster[home].stop("KILL");
    let mut client = cluster.client();
    let names = client.insist("CONSUMER.NAMES.S", EMPTY);
    assert_eq!(names["consumers"], json!(["kept", "late"]));
    client.must("CONSUMER.DELETE.S.late", EMPTY);
    let is_gone = |names: &serde_json::Value| names["consumers"] == json!(["kept"]);
    client.until("CONSUMER.NAMES.S", EMPTY, is_gone);
    cluster.stop_all("TERM");
    cluster.start_all();
    let mut client = cluster.client();
    client.until("STREAM.INFO.S", EMPTY, |it| {
        it["state"]["consumer_count"] == 1
    });
    client.add_consumer("S", "late", json!({}));
    assert_eq!(client.consumer("S", "late")["name"], "late");
}

#[test]
fn a_new_consumer_announces_its_leader() {
    let cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.listen("$JS.EVENT.ADVISORY.CONSUMER.LEADER_ELECTED.>");
    client.add_stream("S", json!({}));
    let info = client.add_consumer("S", "C", json!({}));
    let advisory = client.hear(5 * ATTEMPT).expect("an advisory").json();
    assert_eq!(advisory["consumer"], "C");
    assert_eq!(advisory["leader"], info["cluster"]["leader"]);
}

#[test]
fn the_messages_of_a_worker_on_another_server_come_again_after_a_failover() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    let metadata = json!({"trunkline.redeliver_on_disconnect": "true"});
    let config = json!({"metadata": metadata, "ack_wait": 3_600_000_000_000_u64});
    client.add_consumer("S", "C", config);
    client.store("S.a", &[], "job");
    cluster.settled("S", 3);
    let others = cluster.others(cluster.leader("S"));
    let mut worker = cluster[others[0]].client();
    worker.fetch("S", "C", 1);
    cluster.fail_over("S");
    cluster.hand_over("S", others[1]);
    worker.store("S.a", &[], "later");
    drop(worker);
    let both = cluster[others[1]].client().fetch("S", "C", 2);
    assert!(both.iter().any(|it| payload(it) == "job"), "{both:?}");
}

#[test]
fn the_debug_log_says_why_a_leader_has_changed() {
    let mut cluster = Cluster::start_with(trunkline(), 3, |index, member| {
        member.accounts += &format!("\ndebug: {}\n", index < 2);
    });
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    cluster.hand_over("S", 0);
    cluster.hand_over("S", 1);
    cluster.settled("S", 3);
    cluster.fail_over("S");
    for line in [
        "a step-down was requested, so it is choosing a new leader (server \"s1\")",
        "no longer follows its leader, because contact with the leader was lost (server \"s1\")",
        "became leader at term",
    ] {
        eventually(line, || {
            let has_line = cluster[0].log().contains(&format!(" > S] {line}"));
            has_line
                .then_some(())
                .ok_or_else(|| "it is not in the log".to_owned())
        });
    }
    assert!(!cluster[2].log().contains("RAFT ["));
}
