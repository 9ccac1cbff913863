//! What stands in the way, what is undone, and what happens after the cut-over.

use super::{Pair, Run, flood};
use crate::jetstream::copies::{PATIENCE, add, await_info, store};
use crate::support::jetstream::ApiClient;
use crate::support::narrow_link::NarrowLink;
use serde_json::{Value, json};
use std::time::Duration;

fn start() -> (Pair, ApiClient) {
    let (pair, mut old) = Pair::start();
    add(
        &mut old,
        "S",
        json!({"subjects": ["s.*", "t"], "metadata": {"team": "shop"}}),
    );
    old.add_consumer(
        "S",
        "C",
        r#""ack_policy":"explicit","ack_wait":3600000000000"#,
    );
    store(&mut old, "s.1", &[], "first");
    (pair, old)
}

fn config(client: &mut ApiClient) -> Value {
    client.must("STREAM.INFO.S", "")["config"].take()
}

#[track_caller]
fn assert_serves(client: &mut ApiClient, expected: &Value) {
    assert_eq!(&config(client), expected);
    assert!(client.store("t", b"")["seq"].is_u64());
    assert_eq!(client.fetch("S", "C", 1, PATIENCE).len(), 1);
}

#[test]
fn a_stream_of_the_new_side_is_rejected_by_name() {
    let (pair, mut old) = start();
    add(&mut old, "OTHER", json!({}));
    let mut new = pair.new.client();
    let before = config(&mut old);
    add(&mut new, "S", json!({}));
    store(&mut new, "S", &[], "mine");
    for words in [&["--dry-run"][..], &[], &["--cut-over"]] {
        pair.begin(words)
            .end(1)
            .assert_says("blocked", "S: cannot move: it exists");
    }
    pair.begin(&["--abort"]).end(0);
    pair.begin(&["--stream", "NONE"])
        .end(1)
        .assert_says("blocked", "no such stream");
    pair.begin(&["--cut-over", "--skip", "S"])
        .end(0)
        .assert_says("moved", "OTHER");
    assert_eq!(new.state("S")["messages"], 1);
    assert_serves(&mut old, &before);
    let swapped = Run::begin(&pair.new.server().url(), &pair.old.server().url(), &[]);
    swapped
        .end(2)
        .assert_says("error", "--to must point to Trunkline");
}

#[test]
fn the_dry_run_names_what_will_not_move() {
    let (pair, mut old) = Pair::start_with(10, "max_file_store: 1MB");
    add(
        &mut old,
        "$MQTT_sess",
        json!({"subjects": ["$MQTT.sess.>"]}),
    );
    add(&mut old, "LOGS", json!({"max_bytes": 5_000_000}));
    add(&mut old, "TAKEN", json!({"subjects": ["a.*"]}));
    old.add_consumer("LOGS", "C", r#""ack_policy":"explicit""#);
    let mut new = pair.new.client();
    add(&mut new, "MINE", json!({"subjects": ["a.b"]}));
    let mut run = pair.begin(&["--dry-run"]);
    while run.child.try_wait().expect("a status").is_none() {
        old.send("LOGS", "", &[], b"no reply");
        std::thread::park_timeout(Duration::from_millis(50));
    }
    let events = run.end(1);
    events.assert_says("note", "$MQTT_sess: is not migrated");
    events.assert_says("note", "LOGS: a client publishes on LOGS without waiting");
    events.assert_says("note", "cannot pause consumers");
    events.assert_says(
        "blocked",
        "TAKEN: cannot move: its subjects overlap with MINE",
    );
    events.assert_says("blocked", "of file storage, and the streams need 4.8 MiB");
    assert_eq!(new.must("STREAM.NAMES", "")["streams"], json!(["MINE"]));
}

#[test]
fn an_abort_puts_back_what_a_killed_cut_over_has_changed() {
    let (pair, mut old) = start();
    let before = config(&mut old);
    let link = NarrowLink::to(pair.new.server().address());
    old.fetch("S", "C", 1, PATIENCE);
    let from = pair.old.server().url();
    let to = link.address.to_string();
    let mut run = Run::begin(&from, &to, &["--cut-over", "--ack-wait", "1s"]);
    run.await_event("pausing");
    link.set_delay(std::time::Duration::from_millis(200));
    run.await_event("fencing");
    link.hold();
    await_info(&mut old, "S", |it| {
        it["config"]["subjects"] != before["subjects"]
    });
    drop(run);
    link.cut();
    assert_eq!(old.request("t", &[], b"").status(), Some(503));
    assert_eq!(old.consumer("S", "C")["paused"], true);

    pair.begin(&["--abort"])
        .end(0)
        .assert_says("done", "1 stream restored");
    assert_serves(&mut old, &before);
    assert_eq!(pair.new.client().must("STREAM.NAMES", "")["total"], 0);
}

#[test]
fn an_abort_ends_the_follower_and_is_rejected_after_the_cut_over() {
    let (pair, mut old) = start();
    let follower = pair.follow();
    pair.begin(&["--abort"]).end(0);
    follower.end(0);
    assert_eq!(pair.new.client().must("STREAM.NAMES", "")["total"], 0);
    pair.cut_over();
    pair.begin(&["--abort"])
        .end(1)
        .assert_says("blocked", "S: is open on the new side");
    assert_eq!(old.request("t", &[], b"").status(), Some(503));
    pair.cut_over();
    assert_eq!(pair.new.client().state("S")["messages"], 1);
}

#[test]
fn a_cut_over_that_fails_is_undone() {
    let (pair, mut old) = Pair::start_with(super::LATEST, "limits { max_ack_pending: 10 }");
    add(&mut old, "S", json!({"subjects": ["t"]}));
    old.add_consumer("S", "C", r#""ack_policy":"explicit","max_ack_pending":500"#);
    let before = config(&mut old);
    let events = pair.begin(&["--cut-over"]).end(2);
    events.assert_says("error", "the cut-over is undone");
    events.assert_says("error", r#"failed to add consumer "C""#);
    assert_serves(&mut old, &before);
}

#[test]
fn a_message_behind_a_removed_fence_is_named() {
    let (pair, mut old) = start();
    let before = config(&mut old);
    let mut run = pair.begin(&["--cut-over", "--watch", "5m", "--switch", "true"]);
    run.await_event("switched");
    await_fence_with_its_sequence(&mut old);
    run.signal("-STOP");
    old.must("STREAM.UPDATE.S", &before.to_string());
    store(&mut old, "s.late", &[], "stray");
    run.signal("-CONT");
    let stray = run.await_event("left_behind");
    assert_eq!(
        (&stray["seq"], &stray["subject"]),
        (&json!(2), &json!("s.late"))
    );
    assert_eq!(old.request("t", &[], b"").status(), Some(503));
    drop(run);
    assert_eq!(
        pair.begin(&["--cut-over"])
            .end(1)
            .named("left_behind")
            .len(),
        1
    );
}

#[test]
fn a_failed_switch_gives_an_exit_code() {
    let (pair, _) = start();
    let events = pair
        .begin(&["--cut-over", "--switch", "./missing.sh now"])
        .end(2);
    events.assert_says("error", "is missing, or not executable");
    let events = pair
        .begin(&["--cut-over", "--switch", "echo no JSON; exit 3"])
        .end(1);
    events.assert_says("error", "The switch failed with exit status: 3");
    assert_eq!(pair.new.client().store("t", b"")["seq"], 2);
}

#[test]
fn a_second_run_goes_on_after_kills_of_all_three() {
    let (mut pair, mut old) = start();
    flood(&mut old, 5000, |_| "t".to_owned());
    let mut run = pair.begin(&["--rate", "20KB"]);
    while run.await_event("progress")["messages"].as_u64() < Some(100) {}
    drop(run);
    pair.old.restart("KILL");
    pair.new.restart("KILL");
    pair.cut_over();
    assert_eq!(pair.new.client().state("S"), pair.old.client().state("S"));
}

#[test]
fn a_full_new_side_is_named_and_nothing_is_fenced() {
    let (pair, mut old) = Pair::start_with(super::LATEST, "max_memory_store: 100KB");
    add(&mut old, "S", json!({"storage": "memory"}));
    flood(&mut old, 20_000, |_| "S".to_owned());
    for step in ["--dry-run", "--verify", "--cut-over"] {
        let events = pair.begin(&[step]).end(1);
        events.assert_says("blocked", "of memory storage, and the streams need");
    }
    assert_eq!(old.store("S", b"")["seq"], 20_001);
}

#[test]
fn no_cut_over_begins_while_an_old_source_would_drain_a_queue() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "QUEUE", json!({"retention": "workqueue"}));
    add(&mut old, "S", json!({"sources": [{"name": "QUEUE"}]}));
    // The source's consumer comes a moment later.
    await_info(&mut old, "QUEUE", |it| it["state"]["consumer_count"] == 1);
    for step in ["--dry-run", "--cut-over"] {
        let events = pair.begin(&[step, "--stream", "S"]).end(1);
        events.assert_says("blocked", "S: cannot be cut over yet");
    }
    pair.cut_over();
}

#[test]
fn the_messages_of_a_stream_that_is_recreated_are_named() {
    let (pair, mut old) = start();
    let mut run = pair.begin(&["--cut-over", "--watch", "5m"]);
    await_fence_with_its_sequence(&mut old);
    run.signal("-STOP");
    old.must("STREAM.DELETE.S", "");
    add(&mut old, "S", json!({}));
    store(&mut old, "S", &[], "stray");
    run.signal("-CONT");
    assert_eq!(run.await_event("left_behind")["seq"], 1);
}

fn await_fence_with_its_sequence(old: &mut ApiClient) {
    await_info(old, "S", |it| {
        it["config"]["metadata"].to_string().contains("last_seq")
    });
}
