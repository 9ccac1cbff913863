//! Servers with unequal disks and limits: a message needs room on a majority.

use super::client::{Client, EMPTY, code};
use super::files;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::filter::assert_root;
use crate::trunkline;
use serde_json::json;

const MESSAGE_BYTES: u64 = 64 << 10;
const A_MEGABYTE: u64 = (1 << 20) / MESSAGE_BYTES;
const NO_ROOM: u64 = 10023;

fn start(key: &str, megabytes: [u64; 3]) -> Cluster {
    Cluster::start_with(trunkline(), 3, |index, member| {
        member.jetstream = Some(format!("{key}: {}MB", megabytes[index]));
    })
}

/// Creates a stream that the first server leads.
fn add_stream(cluster: &Cluster, name: &str, fields: serde_json::Value) {
    cluster.client().add_stream(name, fields);
    cluster.settled(name, 3);
    if cluster.leader(name) != 0 {
        cluster.hand_over(name, 0);
    }
}

/// Publishes in bursts of `burst` megabytes. Each message gets an answer. Returns how many are
/// stored.
fn publish(client: &mut Client, subject: &str, megabytes: u64, burst: u64) -> u64 {
    let body = "x".repeat(usize::try_from(MESSAGE_BYTES).expect("it is small"));
    let mut stored = 0;
    for _ in 0..megabytes / burst {
        for _ in 0..burst * A_MEGABYTE {
            client.begin(subject, &[], &body);
        }
        for _ in 0..burst * A_MEGABYTE {
            let answer = client.any_answer(client.patience());
            let ack = answer.expect("each message gets an answer").json();
            assert!(matches!(code(&ack), 0 | NO_ROOM), "{ack}");
            stored += u64::from(code(&ack) == 0);
        }
    }
    stored
}

fn await_room(client: &mut Client, subject: &str) {
    eventually("there is room again", || {
        let ack = client.publish(subject, &[], &"x".repeat(100_000));
        require(code(&ack) == 0, ack)
    });
}

fn add_queue(cluster: &Cluster, client: &mut Client) {
    add_stream(cluster, "Q", json!({"retention": "workqueue"}));
    client.add_consumer("Q", "C", json!({}));
    for _ in 0..20 {
        client.store("Q.a", &[], "a job");
    }
}

fn drain_queue(client: &mut Client) {
    let jobs = client.fetch("Q", "C", 20);
    client.ack(&jobs);
    client.await_messages("Q", 0);
}

#[test]
fn a_stream_ends_at_the_limit_of_a_majority() {
    for (key, storage) in [("max_file_store", "file"), ("max_memory_store", "memory")] {
        let cluster = start(key, [100, 8, 8]);
        let mut client = cluster[0].client();
        add_stream(&cluster, "S", json!({"storage": storage}));
        let stored = publish(&mut client, "S.a", 24, 24);
        assert!(
            (7 * A_MEGABYTE..=9 * A_MEGABYTE).contains(&stored),
            "{stored}"
        );
        for index in 0..3 {
            cluster[index].await_replica("S", stored);
        }
        client.must("STREAM.PURGE.S", EMPTY);
        await_room(&mut client, "S.a");
    }
}

#[test]
fn queues_and_streams_that_discard_go_on_beside_a_full_stream() {
    let cluster = start("max_file_store", [100, 8, 8]);
    let mut client = cluster[0].client();
    add_queue(&cluster, &mut client);
    add_stream(&cluster, "RING", json!({"max_msgs": 4}));
    assert_eq!(publish(&mut client, "RING.a", 1, 1), A_MEGABYTE);
    add_stream(&cluster, "S", json!({}));
    assert!(publish(&mut client, "S.a", 10, 1) < 9 * A_MEGABYTE);
    assert_eq!(publish(&mut client, "RING.a", 2, 1), 2 * A_MEGABYTE);
    drain_queue(&mut client);
    client.must("STREAM.DELETE.S", EMPTY);
    await_room(&mut client, "Q.a");
}

#[test]
fn a_member_at_its_limit_stops_and_recovers_after_a_purge() {
    let cluster = start("max_file_store", [100, 100, 8]);
    let mut client = cluster[0].client();
    add_stream(&cluster, "S", json!({}));
    assert_eq!(publish(&mut client, "S.a", 24, 1), 24 * A_MEGABYTE);
    eventually("the member shows its trouble", || {
        let error = cluster[2].page("/healthz")["error"].to_string();
        require(error.contains("no space"), error)
    });
    let bytes = cluster[2].replica("S")["state"]["bytes"].as_u64();
    assert!(bytes.expect("a number") <= 10 << 20, "{bytes:?}");
    client.must("STREAM.PURGE.S", EMPTY);
    client.store("S.a", &[], "one");
    cluster[2].await_replica("S", 1);
    cluster.await_health();
}

/// A cluster whose third server has stopped storing `S`, far before its end.
fn start_with_a_full_member() -> Cluster {
    let cluster = start("max_file_store", [100, 100, 8]);
    add_stream(&cluster, "S", json!({}));
    let stored = publish(&mut cluster[0].client(), "S.a", 16, 1);
    assert_eq!(stored, 16 * A_MEGABYTE);
    cluster[1].await_replica("S", stored);
    eventually("the full server says so", || {
        let log = cluster[2].log();
        require(log.contains("cannot store more messages"), log)
    });
    cluster
}

#[test]
fn streams_are_created_and_scaled_beside_a_full_member() {
    let cluster = start_with_a_full_member();
    let mut client = cluster[0].client();
    for name in ["A", "B", "C"] {
        client.add_stream(name, json!({}));
        client.store(&format!("{name}.a"), &[], "one");
    }
    for name in ["D", "E", "F"] {
        client.add_stream(name, json!({"num_replicas": 1}));
        // Once a stream has reported a message, the full server has no space for its replica.
        client.update(name, json!({"num_replicas": 3}));
        let _repeats = Repeats::allow();
        client.store(&format!("{name}.a"), &[], "one");
    }
    for name in ["A", "B", "C", "D", "E", "F"] {
        for index in 0..2 {
            cluster[index].await_replica(name, 1);
        }
        await_room(&mut client, &format!("{name}.a"));
    }
}

#[test]
fn a_wiped_server_gets_its_copy_beside_a_full_member() {
    let mut cluster = start_with_a_full_member();
    cluster[0].stop("KILL");
    files::wipe(cluster[0].store());
    cluster[0].start();
    cluster[0].await_replica("S", 16 * A_MEGABYTE);
    cluster[0].await_health();
    await_room(&mut cluster[1].client(), "S.a");
}

#[test]
fn a_restarted_server_becomes_healthy_beside_a_full_member() {
    let mut cluster = start_with_a_full_member();
    cluster[1].stop("INT");
    cluster[1].start();
    cluster[1].await_health();
}

#[test]
fn a_leader_near_its_limit_hands_over() {
    let cluster = start("max_file_store", [8, 100, 100]);
    let mut client = cluster[1].client();
    add_stream(&cluster, "S", json!({}));
    let body = "x".repeat(100_000);
    // During a handover a publish has no responders, and clients repeat it.
    let repeats = Repeats::allow();
    for _ in 0..80 {
        client.store("S.a", &[], &body);
    }
    eventually("another server leads", || {
        let leader = cluster.leader("S");
        require(leader != 0, leader)
    });
    // The handover may have begun with the last of them.
    client.store("S.a", &[], "");
    drop(repeats);
    assert_eq!(publish(&mut client, "S.a", 4, 1), 4 * A_MEGABYTE);
}

fn start_on_disks(megabytes: [u64; 3]) -> Cluster {
    assert_root();
    Cluster::start_with(trunkline(), 3, |index, member| {
        let bytes = megabytes[index] << 20;
        member.launch = member.launch.clone().small_disk(member.store(), bytes);
        member.jetstream = Some("max_file_store: 1GB".to_owned());
    })
}

/// The burst fits on each disk once, but not in the write-ahead log and in segments together.
#[test]
#[ignore = "needs root"]
fn a_burst_leaves_space_for_its_segments() {
    for disks in [[128, 32, 32], [32, 128, 128]] {
        let cluster = start_on_disks(disks);
        let mut client = cluster[0].client();
        add_stream(&cluster, "S", json!({}));
        let stored = publish(&mut client, "S.a", 22, 22);
        assert!(stored >= 6 * A_MEGABYTE, "{stored}");
        client.must("STREAM.PURGE.S", EMPTY);
        await_room(&mut client, "S.a");
        cluster.await_health();
        for index in 0..3 {
            let log = cluster[index].log();
            assert!(!log.contains("No space left"), "{log}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn small_disks_of_a_majority_refuse_in_time() {
    let cluster = start_on_disks([128, 32, 32]);
    let mut client = cluster[0].client();
    add_queue(&cluster, &mut client);
    add_stream(&cluster, "S", json!({}));
    let stored = publish(&mut client, "S.a", 48, 8);
    assert!(
        (12 * A_MEGABYTE..32 * A_MEGABYTE).contains(&stored),
        "{stored}"
    );
    drain_queue(&mut client);
    client.must("STREAM.PURGE.S", EMPTY);
    await_room(&mut client, "S.a");
}
