//! At most one side takes writes, whatever happens to the runs, and accounts open all or none.

use super::super::{LATEST, nats, trunkline};
use super::{Pair, Run};
use crate::jetstream::copies::{PATIENCE, add, await_count, data, store};
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{ClosedPort, Folder};
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const ACCOUNTS: &str = r#"accounts {
    A { jetstream: enabled, users: [{user: a, password: p}]
        exports: [{service: "$JS.API.>", response: stream}, {stream: "to.b.>"}
                  {service: "$JS.FC.>"}, {service: "$JS.ACK.>"}] }
    B { jetstream: enabled, users: [{user: b, password: p}]
        imports: [{service: {account: A, subject: "$JS.API.>"}, to: "of.a.>"}
                  {stream: {account: A, subject: "to.b.>"}}
                  {service: {account: A, subject: "$JS.FC.>"}}] }
}"#;

/// The stream `S` has a message that is pending, so that a cut-over waits behind `pausing`.
fn with_pending() -> (Pair, ApiClient) {
    let (pair, _) = Pair::start();
    let old = add_pending(&pair);
    (pair, old)
}

fn add_pending(pair: &Pair) -> ApiClient {
    let mut old = pair.old.client();
    add(&mut old, "S", json!({}));
    old.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    store(&mut old, "S", &[], "pending");
    old.fetch("S", "C", 1, PATIENCE);
    old
}

fn serves(client: &mut ApiClient, subject: &str) -> bool {
    let answer = client.request(subject, &[], b"probe");
    answer.status().is_none() && answer.json()["error"].is_null()
}

#[test]
fn expensive_a_cut_over_that_wakes_up_behind_a_second_one_leaves_the_fences() {
    for step in ["pausing", "fencing"] {
        let (pair, mut old) = with_pending();
        let mut first = pair.begin(&["--cut-over", "--ack-wait", "1s"]);
        first.await_event(step);
        first.signal("-STOP");
        pair.cut_over();
        first.signal("-CONT");
        while first.next().is_some() {}
        assert!(!serves(&mut old, "S"), "{step}");
        assert_eq!(pair.new.client().store("S", b"")["seq"], 2);
    }
}

#[test]
fn a_cut_over_that_wakes_up_behind_an_abort_opens_nothing() {
    let (pair, mut old) = with_pending();
    let mut first = pair.begin(&["--cut-over", "--ack-wait", "2s"]);
    first.await_event("pausing");
    first.signal("-STOP");
    pair.begin(&["--abort"]).end(0);
    first.signal("-CONT");
    first.end(2);
    assert!(serves(&mut old, "S") && !serves(&mut pair.new.client(), "S"));
    assert_ne!(old.consumer("S", "C")["paused"], true);
}

#[test]
fn a_terminal_that_closes_undoes_the_cut_over() {
    let (pair, mut old) = with_pending();
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "2s"]);
    run.await_event("pausing");
    run.signal("-HUP");
    run.end(2).assert_says("error", "the cut-over is undone");
    assert!(serves(&mut old, "S"));
    assert_ne!(old.consumer("S", "C")["paused"], true);
}

#[test]
fn a_cut_over_has_the_streams_that_the_follower_has_chosen() {
    let (pair, mut old) = Pair::start();
    for name in ["GOES", "STAYS"] {
        add(&mut old, name, json!({}));
    }
    pair.begin(&["--skip", "STAYS"]).await_event("following");
    pair.cut_over().assert_says("note", "--skip STAYS");
    assert!(serves(&mut old, "STAYS") && !serves(&mut old, "GOES"));
    let names = pair.new.client().must("STREAM.NAMES", "");
    assert_eq!(names["streams"], json!(["GOES"]));
}

#[test]
fn a_switch_with_the_line_ends_of_windows_is_rejected_before_the_fence() {
    let (pair, mut old) = with_pending();
    let folder = Folder::create().unwrap();
    let path = folder.path().join("switch.sh");
    std::fs::write(&path, "#!/bin/sh\r\ntrue\r\n").unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    let run = pair.begin(&["--cut-over", "--switch", path.to_str().unwrap()]);
    run.end(2).assert_says("error", "CRLF");
    assert!(serves(&mut old, "S"));
}

#[test]
fn expensive_a_dead_server_with_the_consumer_of_a_watcher_leaves_one_side_serving() {
    let mut cluster = Cluster::start(nats(LATEST), 3);
    let new = StoringServer::start(trunkline());
    let mut old = ApiClient::join(cluster[0].server(), "");
    add(&mut old, "S", json!({"num_replicas": 3}));
    old.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    store(&mut old, "S", &[], "job");
    let victim = eventually("a watcher on another server", || {
        let config = json!({"ack_policy": "none", "num_replicas": 1, "mem_storage": true,
            "inactive_threshold": 600_000_000_000_u64});
        let body = json!({"stream_name": "S", "config": config}).to_string();
        let leader = old.must("CONSUMER.CREATE.S", &body)["cluster"]["leader"].take();
        cluster
            .named(&leader)
            .filter(|it| *it > 0)
            .ok_or_else(String::new)
    });
    let from = cluster[0].server().url();
    let to = new.server().url();
    let mut run = Run::begin(&from, &to, &["--cut-over"]);
    run.await_event("fencing");
    cluster[victim].stop("KILL");
    run.end(0);
    assert_eq!(new.client().fetch("S", "C", 1, PATIENCE).len(), 1);
    assert!(!serves(&mut old, "S"));
}

/// Returns a file with both accounts too.
fn organisation(minor: u32, folder: &Folder) -> (Pair, String) {
    let old = StoringServer::start(nats(minor).config_line(ACCOUNTS));
    let new = StoringServer::start(trunkline().config_line(ACCOUNTS));
    let login = |user| json!({"user": user, "password": "p"});
    let both = |user| json!({"from": login(user), "to": login(user)});
    let path = folder.path().join("accounts.json");
    let text = format!("\u{feff}{:#}", json!({"A": both("a"), "B": both("b")}));
    std::fs::write(&path, text.replace('\n', "\r\n")).expect("the folder exists");
    (
        Pair { old, new },
        path.to_str().expect("a plain path").to_owned(),
    )
}

#[test]
fn accounts_open_all_or_none() {
    let folder = Folder::create().unwrap();
    let (pair, file) = organisation(LATEST, &folder);
    let mut old = ["a", "b"].map(|user| pair.old.client_of(user));
    for client in &mut old {
        add(client, "S", json!({}));
        client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
        (0..3).for_each(|_| store(client, "S", &[], "job"));
    }
    let jobs = old[1].fetch("S", "C", 3, PATIENCE);
    old[1].ack(&jobs[2], "+ACK");
    let words = ["--cut-over", "--accounts", &file, "--ack-wait", "100ms"];
    pair.begin(&[&words[..], &["--max-repeats", "0"]].concat())
        .end(1);
    assert!(old.iter_mut().all(|it| serves(it, "S")));

    let events = pair.begin(&words).end(0);
    assert_eq!(events.named("repeats")[0]["account"], "B");
    assert!(!old.iter_mut().any(|it| serves(it, "S")));
    for user in ["a", "b"] {
        assert_eq!(pair.new.client_of(user).store("S", b"")["seq"], 5);
    }
}

#[test]
fn swapped_logins_move_nothing_unless_the_accounts_are_renamed() {
    let folder = Folder::create().unwrap();
    let (pair, file) = organisation(LATEST, &folder);
    let login = |user| json!({"user": user, "password": "p"});
    let both = |from, to| json!({"from": login(from), "to": login(to)});
    std::fs::write(
        &file,
        json!({"A": both("a", "b"), "B": both("b", "a")}).to_string(),
    )
    .unwrap();
    add(&mut pair.old.client_of("a"), "SECRETS", json!({}));
    for step in [
        "--dry-run",
        "--no-placement",
        "--verify",
        "--cut-over",
        "--abort",
    ] {
        let events = pair.begin(&[step, "--accounts", &file]).end(1);
        events.assert_says("blocked", "--rename-account 'A=B'");
    }
    let mut other = pair.new.client_of("b");
    assert_eq!(other.must("STREAM.NAMES", "")["total"], 0);
    let renames = ["--rename-account", "A=B", "--rename-account", "B=A"];
    pair.begin(&[&["--cut-over", "--accounts", &file][..], &renames].concat())
        .end(0);
    assert!(serves(&mut other, "SECRETS"));
}

#[test]
fn a_queue_takes_each_message_of_another_account_once() {
    for (minor, left) in [(11, 0), (11, 1), (14, 0), (14, 1)] {
        let folder = Folder::create().unwrap();
        let (pair, file) = organisation(minor, &folder);
        let [mut a, mut b] = ["a", "b"].map(|user| pair.old.client_of(user));
        add(&mut a, "ORIGIN", json!({}));
        let source = json!({"name": "ORIGIN", "external": {"api": "of.a", "deliver": "to.b"}});
        add(
            &mut b,
            "Q",
            json!({"retention": "workqueue", "sources": [source]}),
        );
        b.add_consumer("Q", "C", r#""ack_policy":"explicit""#);
        (0..20).for_each(|it| store(&mut a, "ORIGIN", &[], &it.to_string()));
        await_count(&mut b, "Q", 20);
        for job in &b.fetch("Q", "C", 20, PATIENCE)[left..] {
            b.ack(job, "+ACK");
        }
        await_count(&mut b, "Q", left as u64);
        pair.begin(&["--cut-over", "--accounts", &file, "--ack-wait", "100ms"])
            .end(0);
        let [mut a, mut b] = ["a", "b"].map(|user| pair.new.client_of(user));
        store(&mut a, "ORIGIN", &[], "new");
        eventually("the new message", || {
            let all = data(&mut b, "Q");
            require(all.last().is_some_and(|it| it == "new"), all.len())
        });
        assert_eq!(b.state("Q")["messages"], left + 1, "2.{minor}");
    }
}

#[test]
fn a_source_whose_position_is_unknown_blocks() {
    let (pair, mut old) = Pair::start_with(11, "");
    let source = json!({"name": "FAR", "external": {"api": "$JS.leaf.API"}});
    let config = json!({"retention": "workqueue", "subjects": ["Q"], "sources": [source]});
    add(&mut old, "Q", config);
    store(&mut old, "Q", &[], "finished");
    old.must("STREAM.PURGE.Q", "");
    let events = pair.begin(&["--cut-over"]).end(1);
    assert!(format!("{events:?}").contains("--source-position Q/FAR="));
    assert!(serves(&mut old, "Q"));
    pair.begin(&["--cut-over", "--source-position", "Q/FAR=0"])
        .end(0);
}

#[test]
fn a_stream_gets_all_that_another_one_republishes() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "AUDIT", json!({"subjects": ["audit"]}));
    add(
        &mut old,
        "ORDERS",
        json!({"republish": {"src": "ORDERS", "dest": "audit"}}),
    );
    let publisher = std::thread::spawn(move || {
        let mut stored = 0;
        while let Ok(ack) = old.try_request("ORDERS", Duration::from_secs(2))
            && ack.status().is_none()
        {
            stored += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
        stored
    });
    pair.cut_over();
    let stored = publisher.join().unwrap();
    let mut new = pair.new.client();
    let orders = new.state("ORDERS")["messages"].as_u64().unwrap();
    assert!(stored > 0 && orders >= stored);
    assert_eq!(new.state("AUDIT")["messages"], orders);
}

/// `A` republishes into `B`, that into `C`, and that into `D`. Returns a client that hears of their
/// updates.
fn add_chain(pair: &Pair) -> ApiClient {
    let mut old = pair.old.client();
    add(&mut old, "D", json!({}));
    for (name, next) in [("C", "D"), ("B", "C"), ("A", "B")] {
        add(
            &mut old,
            name,
            json!({"republish": {"src": name, "dest": next}}),
        );
    }
    old.listen("$JS.EVENT.ADVISORY.STREAM.UPDATED.*");
    old
}

/// The streams of the chain that were updated since the last call, in that order.
fn updated(listener: &mut ApiClient) -> String {
    let all = std::iter::from_fn(|| listener.next_within(Duration::from_millis(500)));
    let names = all.map(|it| {
        it.json()["stream"]
            .as_str()
            .expect("it is there")
            .to_owned()
    });
    names.filter(|it| it != "S").collect()
}

#[test]
fn expensive_an_undo_removes_the_fences_against_the_flow() {
    let (pair, mut old) = with_pending();
    let mut listener = add_chain(&pair);
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "2s"]);
    run.await_event("pausing");
    // The new side cannot take this stream.
    add(&mut pair.new.client(), "LATE", json!({}));
    add(&mut old, "LATE", json!({}));
    run.end(1);
    assert_eq!(updated(&mut listener), "ABCDDCBA");
}

#[test]
fn expensive_an_abort_removes_the_fences_against_the_flow() {
    let (pair, _) = Pair::start();
    let mut listener = add_chain(&pair);
    pair.cut_over();
    for name in ["A", "B", "C", "D"] {
        pair.new.client().must(&format!("STREAM.DELETE.{name}"), "");
    }
    updated(&mut listener);
    pair.begin(&["--abort"]).end(0);
    assert_eq!(updated(&mut listener), "DCBA");
}

#[test]
fn expensive_a_cut_over_that_wakes_up_behind_an_abort_fences_no_further_stream() {
    let (pair, _) = Pair::start();
    let mut listener = add_chain(&pair);
    let run = pair.begin(&["--cut-over"]);
    assert_eq!(listener.next().json()["stream"], "A");
    run.signal("-STOP");
    let events = pair.begin(&["--abort", "--stream", "D"]).end(0);
    events.assert_says("note", "A: stays fenced");
    pair.begin(&["--abort", "--stream", "A,B,C,D"]).end(0);
    updated(&mut listener);
    run.signal("-CONT");
    run.end(2);
    assert_eq!(updated(&mut listener), "");
}

#[test]
fn an_undo_says_that_the_old_side_has_lost_a_stream() {
    // The old server must come back on the same port.
    let port = ClosedPort::reserve();
    let old = StoringServer::start(nats(LATEST).flags(["-p", &port.address().port().to_string()]));
    let new = StoringServer::start(trunkline());
    let mut pair = Pair { old, new };
    let mut old = add_pending(&pair);
    add(&mut old, "LOST", json!({"storage": "memory"}));
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "2s"]);
    run.await_event("pausing");
    run.signal("-STOP");
    pair.old.restart("TERM");
    run.signal("-CONT");
    let events = run.end(2);
    let mut old = pair.old.client();
    let later = pair.begin(&["--cut-over"]).end(1);
    later.assert_says("blocked", "only its unfinished copy is left");
    events.assert_says("not_undone", "LOST: the old side no longer has it");
    events.assert_says("error", "the old side lacks 1 stream");
    assert!(serves(&mut old, "S"));
}

#[test]
fn the_watch_names_a_bucket_that_only_the_old_side_has() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({}));
    let mut run = pair.begin(&["--cut-over", "--watch", "3s"]);
    run.await_event("watching");
    add(&mut old, "KV_late", json!({"subjects": ["$KV.late.>"]}));
    let is_stored = serves(&mut old, "$KV.late.key");
    let events = run.end(1);
    events.assert_says("changed", "KV_late: was created on the old side");
    assert_eq!(events.named("left_behind").len(), usize::from(is_stored));
    assert!(!serves(&mut old, "$KV.late.key"));
}

#[test]
fn an_abort_that_a_cut_over_has_overtaken_leaves_the_fences() {
    let (pair, mut old) = with_pending();
    // The abort waits for the answer of a follower that hangs.
    let follower = pair.follow();
    follower.signal("-STOP");
    let abort = pair.begin(&["--abort"]);
    std::thread::sleep(Duration::from_secs(1));
    abort.signal("-STOP");
    drop(follower);
    pair.cut_over();
    abort.signal("-CONT");
    abort
        .end(1)
        .assert_says("blocked", "is open on the new side");
    assert!(!serves(&mut old, "S"));

    old.must("STREAM.UPDATE.S", r#"{"name":"S"}"#);
    pair.begin(&["--abort"]).end(1);
}

#[test]
fn a_fence_that_goes_before_the_decision_undoes_the_cut_over() {
    let (pair, mut old) = Pair::start();
    let config = json!({"name": "S", "republish": {"src": "S", "dest": "elsewhere"}});
    add(&mut old, "S", config.clone());
    let mut run = pair.begin(&["--cut-over"]);
    run.await_event("fencing");
    std::thread::sleep(Duration::from_millis(130));
    old.must("STREAM.UPDATE.S", &config.to_string());
    let is_stored = serves(&mut old, "S");
    while run.next().is_some() {}
    let is_named = run.seen.iter().any(|it| it["event"] == "left_behind");
    let is_moved = pair.new.client().state("S")["messages"] == 1;
    assert!(!is_stored || is_named || is_moved || serves(&mut old, "S"));
}

#[test]
fn the_watch_names_a_consumer_that_is_recreated_and_a_purge() {
    let (pair, mut old) = Pair::start();
    add(&mut old, "S", json!({"max_age": 86_400_000_000_000_u64}));
    old.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    store(&mut old, "S", &[], "job");
    let mut run = pair.begin(&["--cut-over", "--watch", "3s"]);
    run.await_event("watching");
    old.must("CONSUMER.DELETE.S.C", "");
    old.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    old.must("STREAM.PURGE.S", "");
    let events = run.end(1);
    events.assert_says("changed", "created the consumer C");
    events.assert_says("changed", "removed 1 message");
}

#[test]
fn the_watch_leaves_a_stream_alone_that_an_abort_has_put_back() {
    let (pair, mut old) = with_pending();
    let mut run = pair.begin(&["--cut-over", "--ack-wait", "100ms", "--watch", "4s"]);
    run.await_event("watching");
    pair.new.client().must("STREAM.DELETE.S", "");
    pair.begin(&["--abort"]).end(0);
    run.end(1)
        .assert_says("changed", "is active on the old side again");
    assert!(serves(&mut old, "S"));
}
