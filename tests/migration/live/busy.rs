//! A cut-over from a system whose applications keep working.

use super::super::{LATEST, nats, trunkline};
use super::{Pair, flood};
use crate::jetstream::copies::{PATIENCE, add};
use crate::support::http;
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const EXPLICIT: &str = r#""ack_policy":"explicit","ack_wait":3600000000000"#;
const LARGE_BYTES: u64 = 8 << 20;

/// The bytes that the old server has sent to all clients.
fn bytes_sent(pair: &Pair) -> u64 {
    let page = http::get(pair.old.server().monitor(), "/varz").expect("an answer");
    page.json()["out_bytes"].as_u64().expect("a number")
}

fn add_large_stream(old: &mut ApiClient) {
    add(old, "LARGE", json!({}));
    (0..LARGE_BYTES >> 14).for_each(|_| drop(old.store("LARGE", &[b'x'; 1 << 14])));
}

#[test]
fn a_cut_over_from_a_single_server_reads_nothing_again() {
    let (pair, mut old) = Pair::start();
    add_large_stream(&mut old);
    let _follower = pair.follow();
    let before = bytes_sent(&pair);
    pair.cut_over();
    assert!(bytes_sent(&pair) - before < LARGE_BYTES / 8);
}

#[test]
fn a_later_run_has_the_progress_of_an_interrupted_one() {
    let (pair, mut old) = Pair::start();
    add_large_stream(&mut old);
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", EXPLICIT);
    flood(&mut old, 501, |_| "S".to_owned());
    let follower = pair.follow();
    let jobs = old.fetch("S", "C", 501, PATIENCE);
    jobs[1..].iter().for_each(|it| old.ack(it, "+ACK"));
    let before = bytes_sent(&pair);

    let mut undone = pair.begin(&["--cut-over", "--ack-wait", "2s"]);
    undone.await_event("pausing");
    undone.signal("-INT");
    undone.end(2).assert_says("error", "the cut-over is undone");
    follower.end(0);
    let follower = pair.follow();
    follower.signal("-INT");
    follower.end(0);

    assert!(pair.cut_over().named("repeats").is_empty());
    assert_eq!(pair.new.client().consumer("S", "C")["num_ack_pending"], 1);
    assert!(bytes_sent(&pair) - before < LARGE_BYTES / 8);
    assert_eq!(pair.new.client().must("STREAM.NAMES", "")["total"], 2);
}

#[test]
fn a_follower_lets_go_of_only_the_streams_that_move() {
    let (pair, mut old) = Pair::start();
    for name in ["FIRST", "SECOND"] {
        add(&mut old, name, json!({}));
    }
    let follower = pair.follow();
    pair.begin(&["--cut-over", "--stream", "FIRST"]).end(0);
    old.store("SECOND", b"later");
    let verified = pair.begin(&["--verify", "--stream", "SECOND"]).end(0);
    verified.assert_says("verified", "up to sequence 1");
    pair.begin(&["--cut-over", "--stream", "SECOND"]).end(0);
    follower.end(0).assert_says("done", "taken over");
    assert_eq!(pair.new.client().must("STREAM.NAMES", "")["total"], 2);
}

#[test]
fn no_run_takes_the_streams_of_a_cut_over_that_is_under_way() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", EXPLICIT);
    old.store("S", b"job");
    let job = old.fetch("S", "C", 1, PATIENCE).remove(0);
    let mut cut_over = pair.begin(&["--cut-over", "--ack-wait", "5m"]);
    cut_over.await_event("pausing");
    let events = pair.begin(&[]).end(2);
    events.assert_says("error", "in the middle of its cut-over");
    old.ack(&job, "+ACK");
    cut_over.end(0);
}

/// Runs `steps` while `workers` threads each repeat `work` with a client of the old side.
fn while_working(
    pair: &Pair,
    workers: usize,
    work: impl Fn(&mut ApiClient, usize) + Sync,
    steps: impl FnOnce(),
) {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        for _ in 0..workers {
            let mut client = pair.old.client();
            let work = &work;
            let is_over = &is_over;
            scope.spawn(move || {
                for round in (0..).take_while(|_| !is_over.load(Relaxed)) {
                    work(&mut client, round);
                }
            });
        }
        steps();
    });
}

#[test]
fn expensive_batch_workers_repeat_nothing_and_block_nothing() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", EXPLICIT);
    flood(&mut old, 60_000, |_| "S".to_owned());
    let _follower = pair.follow();
    let work = |client: &mut ApiClient, _| {
        for job in client.fetch("S", "C", 20, Duration::from_millis(200)) {
            std::thread::sleep(Duration::from_millis(2));
            client.ack(&job, "+ACK");
        }
    };
    while_working(&pair, 4, work, || {
        for step in ["--dry-run", "--verify", "--cut-over"] {
            let events = pair.begin(&[step, "--max-repeats", "0"]).end(0);
            assert!(events.named("repeats_ahead").is_empty() && events.named("repeats").is_empty());
        }
    });
}

#[test]
fn streams_and_consumers_that_come_and_go_during_the_pause_move_as_they_are() {
    let (pair, mut old) = Pair::start();
    for name in ["S", "BETWEEN_RUNS", "DELETED", "REPLACED"] {
        add(&mut old, name, json!({}));
        old.store(name, b"first");
    }
    old.add_consumer("S", "C", EXPLICIT);
    let job = old.fetch("S", "C", 1, PATIENCE).remove(0);
    let follower = pair.follow();
    follower.signal("-INT");
    follower.end(0);
    old.must("STREAM.DELETE.BETWEEN_RUNS", "");

    let mut run = pair.begin(&["--cut-over", "--ack-wait", "5m"]);
    run.await_event("pausing");
    for name in ["DELETED", "REPLACED"] {
        old.must(&format!("STREAM.DELETE.{name}"), "");
    }
    for name in ["NEW", "REPLACED"] {
        add(&mut old, name, json!({}));
        old.store(name, b"second");
        old.add_consumer(name, "C", EXPLICIT);
    }
    old.ack(&job, "+ACK");
    run.end(0);
    let mut new = pair.new.client();
    let names = new.must("STREAM.NAMES", "")["streams"].take();
    assert_eq!(names, json!(["NEW", "REPLACED", "S"]));
    for name in ["NEW", "REPLACED"] {
        assert_eq!(new.fetch(name, "C", 1, PATIENCE)[0].payload(), b"second");
    }
}

#[test]
fn expensive_constant_churn_does_not_prevent_a_cut_over() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    old.store("S", b"kept");
    let churn = |client: &mut ApiClient, round| {
        // Every other stream has the same name.
        let name = format!("TMP{}", round * (round % 2));
        client.api(
            &format!("STREAM.CREATE.{name}"),
            &json!({"name": name}).to_string(),
        );
        client.send(&name, "", &[], b"temporary");
        let consumer = json!({"stream_name": "S", "config": {"durable_name": name}});
        client.api(&format!("CONSUMER.CREATE.S.{name}"), &consumer.to_string());
        std::thread::sleep(Duration::from_millis(20));
        client.api(&format!("STREAM.DELETE.{name}"), "");
        client.api(&format!("CONSUMER.DELETE.S.{name}"), "");
    };
    let mut cut_over = None;
    while_working(&pair, 1, churn, || {
        let follower = pair.follow();
        pair.begin(&["--verify"]).end(0);
        drop(follower);
        pair.begin(&["--dry-run"]).end(0);
        let run = cut_over.insert(pair.begin(&["--cut-over", "--watch", "2s"]));
        run.await_event("opened");
    });
    cut_over.expect("it has begun").end(0);
    assert_eq!(pair.new.client().store("S", b"")["seq"], 2);
}

/// A mapping diverts the pause requests to the test, which responds as nats-server does in that
/// race.
#[test]
fn a_consumer_that_is_deleted_during_its_pause_does_not_undo_the_cut_over() {
    let mapping = r#"mappings { "$JS.API.CONSUMER.PAUSE.S.C": "pause" }"#;
    let pair = Pair {
        old: StoringServer::start(nats(LATEST).config_line(mapping)),
        new: StoringServer::start(trunkline()),
    };
    let mut old = pair.old.client();
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", EXPLICIT);
    old.store("S", b"kept");
    let mut api = pair.old.client();
    api.listen("pause");

    let run = pair.begin(&["--cut-over"]);
    let first = api.next();
    old.must("CONSUMER.DELETE.S.C", "");
    let store_failed = br#"{"error":{"code":500,"err_code":10104,"description":"store failed"}}"#;
    api.send(&first.reply, "", &[], store_failed);
    let second = api.next();
    let not_found = br#"{"error":{"code":404,"err_code":10014,"description":"not found"}}"#;
    api.send(&second.reply, "", &[], not_found);
    run.end(0);
    let state = pair.new.client().state("S");
    assert_eq!(state["messages"], 1);
    assert_eq!(state["consumer_count"], 0);
}
