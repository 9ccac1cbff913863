//! A replica repairs single messages from the others, and keeps its vote.

use super::client::{Client, EMPTY, sequences};
use super::files;
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::trunkline;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};

const COPY: &str = "is fetching a new copy";
const REPAIRED: &str = "has repaired its damaged messages";

fn body(number: u64, bytes: usize) -> String {
    format!("<message {number:04}>{}", "x".repeat(bytes))
}

/// Fills the stream `S` with messages, and waits until the segments of all replicas have them.
fn filled(count: u64, bytes: usize, jetstream: &str) -> Cluster {
    filled_with(count, bytes, jetstream, json!({}))
}

fn filled_with(count: u64, bytes: usize, jetstream: &str, config: Value) -> Cluster {
    let mut cluster = Cluster::plan(trunkline(), 3);
    for member in &mut cluster.members {
        member.jetstream = Some(jetstream.to_owned());
    }
    cluster.start_all();
    let mut client = cluster.client();
    client.add_stream("S", config);
    cluster.settled("S", 3);
    for number in 1..=count {
        client.store("S.a", &[], &body(number, bytes));
    }
    eventually("the segments have all messages", || {
        require(cluster.members.iter().all(|it| has(it, count)), "")
    });
    cluster
}

fn has(member: &Member, number: u64) -> bool {
    files::contains(&member.store().join("jetstream/$G"), &body(number, 0))
}

fn flip(member: &Member, number: u64) {
    let streams = member.store().join("jetstream/$G");
    assert!(files::damage(&streams, &body(number, 0), |bytes| bytes
        [3] ^=
        1));
}

#[track_caller]
fn assert_whole(client: &mut Client, count: u64, bytes: usize) {
    let info = client.until("STREAM.INFO.S", EMPTY, |it| {
        it["cluster"]["leader"].is_string()
    });
    assert!(info["state"]["lost"].is_null(), "{info}");
    assert_eq!(
        (&info["state"]["messages"], &info["state"]["last_seq"]),
        (&json!(count), &json!(count))
    );
    for number in 1..=count {
        assert!(
            client.get("S", json!({"seq": number})) == body(number, bytes),
            "{number}"
        );
    }
}

#[test]
fn three_replicas_that_each_lack_another_message_become_whole() {
    let _repeats = Repeats::allow();
    for signal in ["TERM", "KILL"] {
        let mut cluster = filled(30, 10, "");
        cluster.stop_all(signal);
        let damaged = [5, 17, 30];
        (0..3).for_each(|place| flip(&cluster[place], damaged[place]));
        cluster.start_all();
        assert_whole(&mut cluster.client(), 30, 10);
        for (member, number) in cluster.members.iter().zip(damaged) {
            eventually("the message is back", || {
                require(has(member, number), member.log())
            });
            assert!(!member.log().contains(COPY), "{}", member.log());
        }
    }
}

#[test]
fn zeroed_blocks_on_all_replicas_cost_no_message() {
    let _repeats = Repeats::allow();
    let mut cluster = filled(60, 200, "");
    cluster.stop_all("TERM");
    for (member, number) in cluster.members.iter().zip([10, 25, 40]) {
        let streams = member.store().join("jetstream/$G");
        assert!(files::damage(&streams, &body(number, 0), |bytes| bytes
            [..1024]
            .fill(0)));
    }
    cluster.start_all();
    cluster.settled("S", 3);
    assert_whole(&mut cluster.client(), 60, 200);
}

#[test]
fn a_consumer_waits_for_a_long_message_that_its_leader_finds_damaged() {
    let _repeats = Repeats::allow();
    // A start does not read a stream of this size.
    let count = 12;
    let bytes = 600_000;
    let mut cluster = filled(count, bytes, "");
    cluster.stop_all("TERM");
    cluster.start_all();
    cluster.settled("S", 3);
    let leader = cluster.leader("S");
    flip(&cluster[leader], 4);
    let mut client = cluster[leader].client();
    client.add_consumer("S", "C", json!({}));
    let delivered = (0..count).flat_map(|_| sequences(&client.fetch("S", "C", 1)));
    assert_eq!(Vec::from_iter(delivered), Vec::from_iter(1..=count));
    assert_whole(&mut client, count, bytes);
    assert!(has(&cluster[leader], 4));
    eventually("the log tells of it", || {
        require(cluster[leader].log().contains(REPAIRED), "")
    });
    assert_eq!(cluster.leader("S"), leader);
}

#[test]
fn a_message_that_is_damaged_everywhere_is_listed_as_lost() {
    let _repeats = Repeats::allow();
    let mut cluster = filled(20, 10, "");
    cluster.stop_all("TERM");
    cluster.members.iter().for_each(|member| flip(member, 7));
    flip(&cluster[1], 8);
    for _ in 0..2 {
        cluster.start_all();
        let mut client = cluster.client();
        let info = client.until("STREAM.INFO.S", EMPTY, |it| {
            it["cluster"]["leader"].is_string()
        });
        assert_eq!(info["state"]["lost"]["msgs"], json!([7]), "{info}");
        assert_eq!(info["state"]["messages"], 19);
        for member in &cluster.members {
            member.await_replica("S", 19);
            assert!(!member.log().contains(COPY), "{}", member.log());
        }
        cluster.stop_all("TERM");
    }
}

#[test]
fn a_repair_waits_for_the_server_with_the_only_intact_copy() {
    let _repeats = Repeats::allow();
    let mut cluster = filled(20, 10, "");
    cluster.stop_all("TERM");
    (0..2).for_each(|place| flip(&cluster[place], 7));
    (0..2).for_each(|place| cluster[place].start());
    let waits = format!(
        "is waiting for server {:?}, which may have the only intact copy",
        cluster[2].name
    );
    eventually("the log and the health say so", || {
        let health = cluster[0].page("/healthz");
        let is_told = health["error"]
            .as_str()
            .is_some_and(|it| it.contains(&waits));
        require(is_told && cluster[0].log().contains(&waits), health)
    });
    cluster[2].start();
    assert_whole(&mut cluster.client(), 20, 10);
}

fn segment_with(member: &Member, number: u64) -> PathBuf {
    let text = body(number, 0);
    let has_it = |file: &PathBuf| {
        let bytes = fs::read(file).expect("a file");
        files::is_segment(file) && memchr::memmem::find(&bytes, text.as_bytes()).is_some()
    };
    let mut all = files::stream_files(member.store(), "S").into_iter();
    all.find(has_it).expect("a segment has the message")
}

#[test]
fn expensive_a_replica_without_its_configuration_gives_its_only_intact_copy() {
    let _repeats = Repeats::allow();
    let mut cluster = filled_with(120, 50_000, "", json!({"max_bytes": 16 << 20}));
    cluster.stop_all("TERM");
    (0..2).for_each(|place| flip(&cluster[place], 77));
    fs::remove_file(segment_with(&cluster[2], 1)).expect("a segment");
    cluster.start_all();
    assert_whole(&mut cluster.client(), 120, 50_000);
    let log = cluster[2].log();
    assert!(log.contains("its configuration is damaged"), "{log}");
}

#[test]
fn expensive_three_replicas_that_each_lack_another_segment_become_whole() {
    let _repeats = Repeats::allow();
    let remove: fn(&Path) = |file| fs::remove_file(file).expect("a segment");
    for harm in [remove, files::cut_in_half] {
        let mut cluster = filled_with(120, 50_000, "", json!({"max_bytes": 16 << 20}));
        cluster.stop_all("TERM");
        for (place, member) in cluster.members.iter().enumerate() {
            harm(&segment_with(member, 30 + 35 * place as u64));
        }
        cluster.start_all();
        assert_whole(&mut cluster.client(), 120, 50_000);
    }
}

/// A start does not read the old segments of so large a stream.
fn stopped_with_unnoticed_damage(damaged: &[usize]) -> Cluster {
    let mut cluster = filled_with(120, 50_000, "", json!({"max_bytes": 16 << 20}));
    cluster.stop_all("TERM");
    damaged.iter().for_each(|place| flip(&cluster[*place], 5));
    cluster
}

#[test]
fn a_replica_keeps_its_files_until_its_leader_has_read_its_own() {
    let _repeats = Repeats::allow();
    let mut cluster = stopped_with_unnoticed_damage(&[0, 2]);
    fs::remove_dir_all(cluster[1].store().join("jetstream/%wal")).expect("a WAL");
    cluster.start_all();
    cluster.settled("S", 3);
    assert_whole(&mut cluster.client(), 120, 50_000);
}

#[test]
fn a_stream_is_repaired_before_it_gives_up_replicas() {
    let _repeats = Repeats::allow();
    let mut cluster = stopped_with_unnoticed_damage(&[0]);
    cluster.start_all();
    cluster.settled("S", 3);
    if cluster.leader("S") != 0 {
        cluster.hand_over("S", 0);
    }
    let mut client = cluster[0].client();
    client.update("S", json!({"num_replicas": 1}));
    eventually("the other copies are gone", || {
        require(!has(&cluster[1], 120) && !has(&cluster[2], 120), "")
    });
    assert_whole(&mut client, 120, 50_000);
}
