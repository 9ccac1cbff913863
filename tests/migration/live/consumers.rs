//! A consumer goes on with its pending messages. It may repeat some if it says so, and skips none.

use super::super::{nats, trunkline};
use super::{Pair, Run};
use crate::jetstream::copies::{PATIENCE, add, await_count, store};
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::json;
use std::time::Duration;

const EXPLICIT: &str = r#""ack_policy":"explicit","ack_wait":3600000000000"#;

/// The stream `S` with the messages 1 to 20. The odd ones are on `s.1`.
fn start(retention: &str, consumer: &str) -> (Pair, ApiClient) {
    let (pair, mut old) = Pair::start();
    add(
        &mut old,
        "S",
        json!({"subjects": ["s.*"], "retention": retention}),
    );
    old.add_consumer("S", "C", consumer);
    (1..=20).for_each(|it| store(&mut old, &format!("s.{}", it % 2), &[], &it.to_string()));
    (pair, old)
}

/// Takes so many messages, and answers all with an ack but those that have another answer or none.
fn work(client: &mut ApiClient, count: usize, others: &[(&str, &str)]) {
    for message in client.fetch("S", "C", count, PATIENCE) {
        let other = others
            .iter()
            .find(|it| it.0.as_bytes() == message.payload());
        match other.map_or("+ACK", |it| it.1) {
            "" => {}
            answer => client.ack(&message, answer),
        }
    }
}

/// All that the consumer delivers when its pending messages are due at once.
fn rest_of(client: &mut ApiClient) -> Vec<u64> {
    let mut config = client.consumer("S", "C")["config"].take();
    config["ack_wait"] = 1_000_000_000.into();
    let body = json!({"stream_name": "S", "config": config}).to_string();
    client.must("CONSUMER.CREATE.S.C", &body);
    let mut all = Vec::new();
    while let Some(message) = client.fetch("S", "C", 1, Duration::from_secs(3)).pop() {
        client.ack(&message, "+ACK");
        all.push(message.json().as_u64().expect("a number"));
    }
    all.sort_unstable();
    all
}

#[test]
fn the_acks_that_a_follower_has_seen_make_the_state_exact() {
    let (pair, mut old) = start("limits", &format!(r#"{EXPLICIT},"filter_subject":"s.1""#));
    let _follower = pair.follow();
    work(
        &mut old,
        8,
        &[("3", ""), ("7", "+TERM"), ("9", "-NAK 3h"), ("13", "+WPI")],
    );
    assert!(pair.cut_over().named("repeats").is_empty());
    let mut new = pair.new.client();
    assert_eq!(new.consumer("S", "C")["num_ack_pending"], 3);
    assert_eq!(rest_of(&mut new), [3, 13, 17, 19]);
    assert_eq!(
        new.consumer("S", "C")["num_ack_pending"],
        1,
        "9 keeps its delay"
    );
}

#[test]
fn without_the_acks_it_says_how_many_come_twice() {
    let (pair, mut old) = start("limits", EXPLICIT);
    work(&mut old, 18, &[("14", "")]);
    assert_eq!(pair.cut_over().named("repeats")[0]["messages"], 4);
    assert_eq!(
        rest_of(&mut pair.new.client()),
        [14, 15, 16, 17, 18, 19, 20]
    );
}

#[test]
fn queues_keep_only_their_open_jobs() {
    for retention in ["workqueue", "interest"] {
        let (pair, mut old) = start(retention, EXPLICIT);
        drop(pair.follow());
        work(&mut old, 18, &[("2", ""), ("11", "")]);
        await_count(&mut old, "S", 4);
        assert!(pair.cut_over().named("repeats").is_empty());
        let mut new = pair.new.client();
        assert_eq!(rest_of(&mut new), [2, 11, 19, 20]);
        await_count(&mut new, "S", 0);
    }
}

#[test]
fn consumers_for_new_messages_keep_their_start() {
    let new_only = format!(r#"{EXPLICIT},"deliver_policy":"new""#);
    let (pair, mut old) = start("limits", &new_only);
    for name in ["LATER", "BUSY"] {
        old.add_consumer("S", name, &new_only);
    }
    (0..3).for_each(|_| store(&mut old, "s.0", &[], "later"));
    old.fetch("S", "BUSY", 2, PATIENCE);
    assert!(pair.cut_over().named("repeats").is_empty());
    let mut new = pair.new.client();
    for (name, pending, left) in [("C", 0, 23), ("LATER", 0, 3), ("BUSY", 2, 1)] {
        let info = new.add_consumer("S", name, &new_only);
        assert_eq!(
            [&info["num_ack_pending"], &info["num_pending"]],
            [pending, left],
            "{name}"
        );
    }
}

#[test]
fn only_the_pause_of_a_user_moves_along() {
    let (pair, mut old) = start("limits", EXPLICIT);
    old.add_consumer("S", "RESTING", EXPLICIT);
    old.must(
        "CONSUMER.PAUSE.S.RESTING",
        r#"{"pause_until":"2100-01-01T00:00:00Z"}"#,
    );
    pair.cut_over();
    assert_eq!(old.consumer("S", "C")["paused"], true);
    let mut new = pair.new.client();
    let ends = ["C", "RESTING"].map(|it| new.consumer("S", it)["config"]["pause_until"].take());
    assert_eq!(ends, [json!(null), json!("2100-01-01T00:00:00Z")]);
}

#[test]
fn an_ack_that_reaches_the_old_side_late_is_passed_on() {
    let (pair, mut old) = start("workqueue", EXPLICIT);
    let jobs = old.fetch("S", "C", 2, PATIENCE);
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "0s", "--watch", "5m"]);
    run.await_event("watching");
    old.ack(&jobs[1], "+ACK");
    let mut new = pair.new.client();
    // A worker that has switched acknowledges with the subject of the old side.
    new.ack(&jobs[0], "+ACK");
    eventually("both are done", || {
        let state = new.state("S");
        require(state["first_seq"] == 3, state)
    });
}

#[test]
fn the_acks_from_before_a_reset_skip_nothing() {
    let (pair, mut old) = start("limits", EXPLICIT);
    let _follower = pair.follow();
    work(&mut old, 20, &[]);
    old.must("CONSUMER.RESET.S.C", r#"{"seq":17}"#);
    work(&mut old, 4, &[("17", ""), ("18", ""), ("20", "")]);
    pair.begin(&["--cut-over", "--ack-wait", "0s", "--watch", "300ms"])
        .end(0);
    let rest = rest_of(&mut pair.new.client());
    assert!([17, 18, 20].iter().all(|it| rest.contains(it)), "{rest:?}");
}

#[test]
fn what_a_consumer_gets_differently_is_named() {
    let (pair, mut old) = start("limits", EXPLICIT);
    old.fetch("S", "C", 4, PATIENCE);
    old.add_consumer("S", "C", &format!(r#"{EXPLICIT},"filter_subject":"s.1""#));
    let lasts = r#""deliver_policy":"last_per_subject","filter_subject":"s.*""#;
    (0..3).for_each(|_| store(&mut old, "s.1", &[], "later"));
    old.add_consumer("S", "LASTS", lasts);
    let events = pair.cut_over();
    events.assert_says("note", "2 messages that the consumer C had pending");
    events.assert_says("note", "2 messages that the consumer LASTS gets too");
}

#[test]
fn expensive_a_replicated_consumer_of_2_10_keeps_its_start_at_the_last_message() {
    let cluster = Cluster::start(nats(10), 3);
    let new = StoringServer::start(trunkline());
    let mut old = ApiClient::join(cluster[0].server(), "");
    // nats-server 2.10 is healthy before its meta leader counts all peers as online.
    eventually("the old cluster can place three replicas", || {
        let answer = old.api("STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#);
        require(answer["error"].is_null(), answer)
    });
    let leader = await_count(&mut old, "S", 0)["cluster"]["leader"].take();
    let mut old = ApiClient::join(cluster[cluster.named(&leader).unwrap()].server(), "");
    (1..=50).for_each(|it| store(&mut old, "S", &[], &it.to_string()));
    old.add_consumer("S", "C", &format!(r#"{EXPLICIT},"deliver_policy":"last""#));
    store(&mut old, "S", &[], "51");
    let from = cluster[0].server().url();
    let to = new.server().url();
    let events = Run::begin(&from, &to, &["--cut-over"]).end(0);
    assert!(events.named("repeats").is_empty());
    assert_eq!(rest_of(&mut new.client()), [50, 51]);
}

#[test]
fn late_terminations_naks_and_progress_reports_are_passed_on_as_they_are() {
    let (pair, mut old) = start("workqueue", EXPLICIT);
    let jobs = old.fetch("S", "C", 4, PATIENCE);
    let mut listener = pair.new.client();
    listener.listen("$JS.ACK.>");
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "0s", "--watch", "5m"]);
    run.await_event("watching");
    for (job, answer) in jobs.iter().zip(["+TERM poison", "-NAK 1s", "+WPI", "+ACK"]) {
        old.ack(job, answer);
        assert_eq!(listener.next().payload(), answer.as_bytes());
    }
    let mut new = pair.new.client();
    await_count(&mut new, "S", 18);
    let rest = new.fetch("S", "C", 17, PATIENCE);
    assert!(rest.iter().any(|it| it.payload() == b"2"));
}

#[test]
fn the_watch_distinguishes_a_purge_of_a_queue_from_its_acks() {
    let (pair, mut old) = start("workqueue", EXPLICIT);
    let jobs = old.fetch("S", "C", 2, PATIENCE);
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "0s", "--watch", "5m"]);
    run.await_event("watching");
    jobs.iter().for_each(|job| old.ack(job, "+ACK"));
    await_count(&mut pair.new.client(), "S", 18);
    old.must("STREAM.PURGE.S", "");
    let text = run.await_event("changed")["text"].to_string();
    assert!(text.contains("removed 18 messages"), "{text}");
}
