//! No copy opens that differs from what the old leader serves, and consumers get what they would
//! have got.

use super::super::{LATEST, nats, trunkline};
use super::{Pair, Run, flood};
use crate::jetstream::copies::{PATIENCE, add, await_count, data, store};
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::narrow_link::NarrowLink;
use serde_json::json;
use std::time::Duration;

const BLOCK: &str = "jetstream/$G/streams/S/msgs/1.blk";
const INDEX: &str = "jetstream/$G/streams/S/msgs/index.db";
const SECOND: u64 = 1_000_000_000;

#[test]
fn the_copy_has_the_payloads_of_the_leader() {
    let mut other = StoringServer::start(nats(LATEST));
    let mut cluster = Cluster::start(nats(LATEST), 3);
    let mut stray = other.client();
    let mut old = ApiClient::join(cluster[0].server(), "");
    add(&mut stray, "S", json!({}));
    add(&mut old, "S", json!({"num_replicas": 3}));
    // A cluster of nats-servers drops publishes while it is still opening its routes.
    let leader = await_count(&mut old, "S", 0)["cluster"]["leader"].take();
    let leader = cluster.named(&leader).unwrap();
    let mut old = ApiClient::join(cluster[leader].server(), "");
    for _ in 0..1000 {
        store(&mut stray, "S", &[], "wrong");
        store(&mut old, "S", &[], "right");
    }
    other.stop("INT");
    for place in (0..3).filter(|it| *it != leader) {
        cluster[place].stop("INT");
        std::fs::copy(
            other.store().join(BLOCK),
            cluster[place].store().join(BLOCK),
        )
        .unwrap();
        let _ = std::fs::remove_file(cluster[place].store().join(INDEX));
        cluster[place].start();
        cluster.await_health();
    }
    let new = StoringServer::start(trunkline());
    Run::begin(
        &cluster[0].server().url(),
        &new.server().url(),
        &["--cut-over"],
    )
    .end(0);
    let served = data(&mut ApiClient::join(cluster[leader].server(), ""), "S");
    assert_eq!(data(&mut new.client(), "S"), served);
}

#[test]
fn sequences_that_the_old_side_has_used_again_are_noticed() {
    let (mut pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    store(&mut old, "S", &[], "kept");
    pair.old.stop("INT");
    let short = std::fs::read(pair.old.store().join(BLOCK)).unwrap();
    pair.old.start_again();
    (0..2).for_each(|_| store(&mut pair.old.client(), "S", &[], "lost"));
    drop(pair.follow());
    pair.begin(&["--verify"])
        .end(0)
        .assert_says("verified", "up to sequence 3");
    pair.old.stop("KILL");
    std::fs::write(pair.old.store().join(BLOCK), short).unwrap();
    let _ = std::fs::remove_file(pair.old.store().join(INDEX));
    pair.old.start_again();
    (0..2).for_each(|_| store(&mut pair.old.client(), "S", &[], "reused"));

    let events = pair.begin(&["--verify"]).end(1);
    events.assert_says("blocked", "differs from it at sequence 2");
    pair.cut_over();
    assert_eq!(
        data(&mut pair.new.client(), "S"),
        ["kept", "reused", "reused"]
    );
}

/// Changes a byte of the stored payload `damaged`, while the server is stopped.
fn damage_message(server: &mut StoringServer) {
    server.stop("INT");
    let block = server.store().join(BLOCK);
    let mut bytes = std::fs::read(&block).unwrap();
    let offset = memchr::memmem::find(&bytes, b"damaged").unwrap();
    bytes[offset] ^= 1;
    std::fs::write(block, bytes).unwrap();
    server.start_again();
}

#[test]
fn a_damaged_message_of_the_old_side_is_named() {
    let (mut pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    for body in ["first", "deleted", "damaged", "last"] {
        store(&mut old, "S", &[], body);
    }
    old.must("STREAM.MSG.DELETE.S", r#"{"seq":2,"no_erase":true}"#);
    damage_message(&mut pair.old);

    let _follower = pair.follow();
    pair.begin(&["--verify"])
        .end(1)
        .assert_says("blocked", "message with sequence 3");
}

#[test]
fn expensive_a_damaged_message_is_found_among_more_holes_than_are_listed() {
    let (mut pair, mut old) = Pair::start();
    old.add_stream("S", r#""subjects":["S.*"],"max_msgs_per_subject":1"#);
    store(&mut old, "S.a", &[], "first");
    store(&mut old, "S.b", &[], "damaged");
    flood(&mut old, 500_010, |_| "S.c".to_owned());

    let follower = pair.follow();
    pair.begin(&["--verify"]).end(0);
    follower.signal("-INT");
    follower.end(0);

    damage_message(&mut pair.old);
    pair.begin(&["--verify"])
        .end(1)
        .assert_says("blocked", "more messages than it can read, by at least 1.");
}

#[test]
fn acks_of_messages_that_the_old_side_has_lost_skip_nothing() {
    let (mut pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","ack_wait":3600000000000"#,
    );
    store(&mut old, "S", &[], "kept");
    pair.old.stop("INT");
    let short = std::fs::read(pair.old.store().join(BLOCK)).unwrap();
    pair.old.start_again();
    let follower = pair.follow();
    let mut old = pair.old.client();
    store(&mut old, "S", &[], "lost");
    let jobs = old.fetch("S", "C", 2, PATIENCE);
    old.ack(&jobs[1], "+ACK");
    pair.begin(&["--verify"]).end(0);
    follower.signal("-INT");
    follower.end(0);
    pair.old.stop("INT");
    std::fs::write(pair.old.store().join(BLOCK), short).unwrap();
    for file in [INDEX, "jetstream/$G/streams/S/obs/C/o.dat"] {
        std::fs::remove_file(pair.old.store().join(file)).unwrap();
    }
    pair.old.start_again();
    let mut old = pair.old.client();
    (0..2).for_each(|_| store(&mut old, "S", &[], "reused"));
    let jobs = old.fetch("S", "C", 3, PATIENCE);
    old.ack(&jobs[2], "+ACK");
    pair.cut_over();
    assert_eq!(pair.new.client().consumer("S", "C")["num_ack_pending"], 3);
}

#[test]
fn no_new_message_gets_the_sequence_of_an_old_marker() {
    let (pair, mut old) = Pair::start();
    let config = json!({"subjects": ["s.*"], "max_age": 6 * SECOND, "allow_msg_ttl": true,
        "subject_delete_marker_ttl": 60 * SECOND});
    add(&mut old, "S", config);
    (0..5).for_each(|it| store(&mut old, &format!("s.{it}"), &[], "expires"));
    pair.cut_over();
    let written = pair.new.client().store("s.new", b"")["seq"]
        .as_u64()
        .unwrap();
    eventually("the markers", || {
        require(old.state("S")["last_seq"] == 10, "")
    });
    assert!(written > 10, "{written}");
}

#[test]
fn a_consumer_that_is_not_durable_waits_for_its_client() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.listen("inbox");
    let config = json!({"name": "C", "ack_policy": "explicit", "deliver_subject": "inbox",
        "inactive_threshold": SECOND});
    old.must(
        "CONSUMER.CREATE.S.C",
        &json!({"stream_name": "S", "config": config}).to_string(),
    );
    pair.cut_over();
    std::thread::sleep(Duration::from_secs(3));
    let mut new = pair.new.client();
    new.listen("inbox");
    store(&mut new, "S", &[], "late");
    assert_eq!(new.next().payload(), b"late");
}

#[test]
fn repeats_are_announced_and_can_be_rejected() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","ack_wait":3600000000000"#,
    );
    flood(&mut old, 31, |_| "S".to_owned());
    let jobs = old.fetch("S", "C", 31, PATIENCE);
    jobs[1..].iter().for_each(|it| old.ack(it, "+ACK"));
    let events = pair.begin(&["--dry-run"]).end(0);
    assert_eq!(events.named("repeats_ahead")[0]["messages"], 30);
    let mut follower = pair.begin(&[]);
    assert_eq!(follower.await_event("repeats_ahead")["messages"], 30);
    let words = ["--cut-over", "--max-repeats", "29"];
    pair.begin(&words)
        .end(1)
        .assert_says("blocked", "allows 29");
    old.ack(&jobs[0], "+ACK");
    assert!(pair.begin(&words).end(0).named("repeats").is_empty());
}

#[test]
fn a_job_that_has_used_up_its_deliveries_is_announced_as_a_repeat() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({"retention": "workqueue"}));
    let fields = r#""ack_policy":"explicit","ack_wait":3600000000000,"max_deliver":1"#;
    old.add_consumer("S", "C", fields);
    flood(&mut old, 3, |_| "S".to_owned());
    let jobs = old.fetch("S", "C", 3, PATIENCE);
    old.ack(&jobs[1], "-NAK");
    eventually("the last delivery", || {
        old.fetch("S", "C", 1, Duration::from_millis(50));
        require(old.consumer("S", "C")["num_ack_pending"] == 2, "")
    });
    let events = pair.begin(&["--dry-run"]).end(0);
    assert_eq!(events.named("repeats_ahead")[0]["messages"], 1);
}

#[test]
fn a_job_that_a_worker_has_again_after_a_delayed_nak_stays_with_it() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","ack_wait":3600000000000"#,
    );
    store(&mut old, "S", &[], "job");
    let _follower = pair.follow();
    let job = old.fetch("S", "C", 1, PATIENCE).remove(0);
    old.ack(&job, "-NAK 200ms");
    assert_eq!(old.fetch("S", "C", 1, PATIENCE).len(), 1);
    pair.cut_over();
    let mut new = pair.new.client();
    assert!(new.fetch("S", "C", 1, Duration::from_secs(1)).is_empty());
    assert_eq!(new.consumer("S", "C")["num_ack_pending"], 1);
}

#[test]
fn the_copy_of_a_busy_bucket_keeps_only_its_history() {
    let (pair, mut old) = Pair::start_with(LATEST, "max_file_store: 4MB");
    add(
        &mut old,
        "S",
        json!({"subjects": ["s.*"], "max_msgs_per_subject": 5}),
    );
    let mut write = |count: usize| {
        (0..count).for_each(|it| {
            store(
                &mut old,
                &format!("s.{}", it % 20),
                &[],
                &"x".repeat(20_000),
            )
        });
    };
    store(&mut pair.old.client(), "s.idle", &[], "first");
    write(100);
    let _follower = pair.follow();
    write(1000);
    pair.cut_over();
    assert_eq!(pair.new.client().state("S")["messages"], 101);
}

#[test]
fn expensive_a_far_queue_is_copied_whole() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({"retention": "workqueue"}));
    flood(&mut old, 20_000, |_| "S".to_owned());
    let link = NarrowLink::to(pair.old.server().address());
    link.set_delay(Duration::from_millis(60));
    Run::begin(
        &link.address.to_string(),
        &pair.new.server().url(),
        &["--cut-over"],
    )
    .end(0);
    assert_eq!(pair.new.client().state("S")["messages"], 20_000);
}

#[test]
fn the_dry_run_knows_the_placements_and_limits_of_the_new_side() {
    let old = StoringServer::start(nats(LATEST));
    let mut client = old.client();
    add(&mut client, "S", json!({"placement": {"tags": ["ssd"]}}));
    client.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","max_ack_pending":5000"#,
    );
    let account =
        "accounts { A { jetstream { max_ack_pending: 100 }, users: [{user: a, password: p}] } }";
    let limited = StoringServer::start(trunkline().config_line(account));
    let to = format!("nats://a:p@{}", limited.server().address());
    let words = ["--dry-run", "--rename-account", "$G=A"];
    let run = Run::begin(&old.server().url(), &to, &words);
    run.end(1).assert_says("blocked", "100");
    let cluster = Cluster::start(trunkline(), 3);
    let run = Run::begin(
        &old.server().url(),
        &cluster[0].server().url(),
        &["--dry-run"],
    );
    run.end(1).assert_says("blocked", "--no-placement");
}
