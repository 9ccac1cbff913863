//! Wrong clocks, streams that the old side loses, and a new side that stalls or is full.

use super::super::{LATEST, nats, trunkline};
use super::{Pair, Run, flood};
use crate::jetstream::copies::{PATIENCE, add, store};
use crate::support::clock::FakeClock;
use crate::support::jetstream::StoringServer;
use crate::support::narrow_link::NarrowLink;
use serde_json::json;

fn with_new_clock(hours_ahead: i32) -> (Pair, FakeClock) {
    let clock = FakeClock::new();
    clock.set_hours_ahead(hours_ahead);
    let old = StoringServer::start(nats(LATEST));
    let new = StoringServer::start(clock.given_to(trunkline()));
    (Pair { old, new }, clock)
}

#[test]
fn no_cut_over_begins_while_the_new_clock_would_expire_the_messages() {
    let (mut pair, clock) = with_new_clock(1);
    let mut old = pair.old.client();
    add(&mut old, "S", json!({"max_age": 1_800_000_000_000_u64}));
    store(&mut old, "S", &[], "young");
    for step in ["--dry-run", "--cut-over"] {
        let events = pair.begin(&[step]).end(1);
        events.assert_says("blocked", "ahead of the old side's");
    }
    assert_eq!(old.store("S", b"")["seq"], 2);
    clock.set_hours_ahead(0);
    pair.new.restart("TERM");
    pair.cut_over();
    assert_eq!(pair.new.client().state("S")["messages"], 2);
}

#[test]
fn the_wait_for_an_ack_ends_by_the_new_clock() {
    let (pair, _clock) = with_new_clock(-1);
    let mut old = pair.old.client();
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", r#""ack_policy":"explicit","ack_wait":2000000000"#);
    store(&mut old, "S", &[], "job");
    assert_eq!(old.fetch("S", "C", 1, PATIENCE).len(), 1);
    pair.cut_over();
    assert_eq!(pair.new.client().fetch("S", "C", 1, PATIENCE).len(), 1);
}

#[test]
fn the_copy_of_a_lost_stream_is_named_and_deleted_only_by_its_name() {
    let (mut pair, mut old) = Pair::start();
    for name in ["KEPT", "UNWANTED"] {
        add(&mut old, name, json!({"storage": "memory"}));
        store(&mut old, name, &[], "last");
    }
    drop(pair.follow());
    pair.old.restart("TERM");
    for words in [&["--dry-run"][..], &[], &["--cut-over"]] {
        let events = pair.begin(words).end(1);
        events.assert_says("blocked", "KEPT: the old side has lost or deleted it");
    }
    let events = pair.begin(&["--abort"]).end(0);
    events.assert_says("note", "KEPT: its unfinished copy stays");
    pair.begin(&["--abort", "--stream", "UNWANTED"]).end(0);
    pair.begin(&["--cut-over", "--skip", "KEPT"]).end(0);

    let mut new = pair.new.client();
    assert_eq!(new.must("STREAM.NAMES", "")["streams"], json!(["KEPT"]));
    let mut config = new.must("STREAM.INFO.KEPT", "")["config"].take();
    config["metadata"]["trunkline.filling"] = "done".into();
    new.must("STREAM.UPDATE.KEPT", &config.to_string());
    assert_eq!(new.store("KEPT", b"")["seq"], 2);
}

#[test]
fn a_stalled_cut_over_says_so_and_can_be_undone() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    store(&mut old, "S", &[], "pending");
    old.fetch("S", "C", 1, PATIENCE);
    let link = NarrowLink::to(pair.new.server().address());
    let from = pair.old.server().url();
    let to = link.address.to_string();
    let mut run = Run::begin(&from, &to, &["--cut-over", "--ack-wait", "3s"]);
    run.await_event("pausing");
    link.hold();
    run.await_event("warning");
    run.signal("-INT");
    let events = run.end(2);
    events.assert_says("warning", "Ctrl-C undoes it: the new side");
    events.assert_says("error", "the cut-over is undone");
    assert_eq!(old.store("S", b"")["seq"], 2);
}

#[test]
fn a_follower_waits_for_space() {
    let (pair, mut old) = Pair::start_with(LATEST, "max_memory_store: 2MB");
    let mut new = pair.new.client();
    let reserving = json!({"storage": "memory", "max_bytes": 1_900_000});
    add(&mut new, "OTHER", reserving);
    add(
        &mut old,
        "S",
        json!({"storage": "memory", "max_bytes": 1_000_000}),
    );
    flood(&mut old, 100, |_| "S".to_owned());
    let mut run = pair.begin(&[]);
    let warning = run.await_event("warning");
    assert!(
        warning["text"]
            .to_string()
            .contains("waiting for free space")
    );
    new.must("STREAM.DELETE.OTHER", "");
    run.await_event("following");
    assert_eq!(new.state("S")["messages"], 100);
}

#[test]
fn the_record_leaves_all_storage_to_the_streams() {
    let (pair, mut old) = Pair::start_with(LATEST, "max_file_store: 2MB");
    for name in ["A", "B"] {
        add(&mut old, name, json!({"max_bytes": 1 << 20}));
        store(&mut old, name, &[], "message");
    }
    pair.begin(&["--dry-run"]).end(0);
    pair.cut_over();
}

#[test]
fn the_copy_of_a_stream_that_comes_back_empty_is_kept() {
    let (mut pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    store(&mut old, "S", &[], "last");
    drop(pair.follow());
    pair.old.stop("INT");
    std::fs::remove_dir_all(pair.old.store().join("jetstream/$G/streams/S/msgs")).unwrap();
    pair.old.start_again();
    let events = pair.begin(&["--cut-over"]).end(1);
    events.assert_says("blocked", "S: the old side has lost or deleted it");
    assert_eq!(pair.new.client().state("S")["messages"], 1);
}
