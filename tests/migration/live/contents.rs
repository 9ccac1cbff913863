//! After a cut-over, a client sees on Trunkline what it saw on nats-server.

use super::super::content::{Picture, assert_same, fill, go_on, picture, write_more};
use super::super::{LATEST, Site, nats, trunkline};
use super::{Pair, Run, flood};
use crate::jetstream::copies::{PATIENCE, add, await_count, await_info, data, numbers, store};
use crate::support::Server;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};

macro_rules! from_versions {
    ($($name:ident: $minor:expr;)+) => {$(
        mod $name {
            #[test]
            fn all_kinds_of_streams_move() {
                super::all_kinds_of_streams_move($minor);
            }
            #[test]
            fn a_source_does_not_take_finished_jobs_again() {
                super::a_source_does_not_take_finished_jobs_again($minor);
            }
        }
    )+};
}

from_versions! {
    from_2_10: 10;
    from_2_11: 11;
    from_2_12: 12;
    from_2_14: 14;
    from_2_15: super::LATEST;
}

fn all_kinds_of_streams_move(minor: u32) {
    let sites = [Site::new(""), Site::new("")];
    let old = sites[0].start(nats(minor));
    let new = sites[1].start(trunkline());
    let url = |server: &Server, user: &str| format!("nats://{user}:p@{}", server.address());
    let begin = |user, words| Run::begin(&url(&old, user), &url(&new, user), words);
    fill(&old, minor);
    let before = picture(&old);
    begin("a", &["--dry-run"])
        .end(0)
        .assert_says("stream", "GAPS: moves with 17 messages");
    let mut follower = begin("a", &[]);
    follower.await_event("following");
    assert_same(&picture(&old), &before);

    write_more(&old);
    let expected = picture(&old);
    let events = begin("a", &["--cut-over", "--ack-wait", "100ms"]).end(0);
    follower.end(0).assert_says("done", "taken over");
    begin("b", &["--cut-over"]).end(0);
    // No run has seen the acks, so each consumer gets one finished message again.
    let repeats: Vec<_> = events
        .named("repeats")
        .iter()
        .map(|it| &it["messages"])
        .collect();
    assert_eq!(repeats, [1]);
    let is_certain = |(name, _): &(String, Value)| {
        // The old side goes on giving sequences to the messages of schedules.
        let is_reserved = name.starts_with("a/TIMED/state/") && !name.ends_with("/messages");
        !name.starts_with(r#"a/GAPS/"C"/num_"#) && !name.contains(r#""/ack_floor"#) && !is_reserved
    };
    let certain = |all: Picture| all.into_iter().filter(is_certain).collect();
    assert_same(&certain(picture(&new)), &certain(expected));
    go_on(&new, 1);
}

/// Its headers cannot tell how far it is, because those messages are gone.
fn a_source_does_not_take_finished_jobs_again(minor: u32) {
    let (pair, mut old) = Pair::start_with(minor, "");
    add(&mut old, "O", json!({}));
    let jobs = json!({"retention": "workqueue", "sources": [{"name": "O"}]});
    add(&mut old, "JOBS", jobs.clone());
    old.add_consumer("JOBS", "W", r#""ack_policy":"explicit""#);
    store(&mut old, "O", &[], "0");
    await_count(&mut old, "JOBS", 1);
    drop(pair.follow());
    (1..5).for_each(|number| store(&mut old, "O", &[], &number.to_string()));
    for job in old.fetch("JOBS", "W", 5, PATIENCE) {
        old.ack(&job, "+ACK");
    }
    await_count(&mut old, "JOBS", 0);
    assert_eq!(pair.cut_over().named("note"), [&Value::Null; 0]);
    let mut new = pair.new.client();
    add(&mut new, "JOBS", jobs);
    store(&mut new, "O", &[], "5");
    assert_eq!(new.fetch("JOBS", "W", 1, PATIENCE)[0].payload(), b"5");
}

#[test]
fn the_largest_message_and_a_sealed_stream_move() {
    let (pair, mut old) = Pair::start();
    let large: Vec<u8> = (0..1 << 20).map(|at: u32| at.to_le_bytes()[1]).collect();
    add(&mut old, "S", json!({"storage": "memory"}));
    flood(&mut old, 300, |_| "S".to_owned());
    (0..12).for_each(|_| assert!(old.store("S", &large)["error"].is_null()));
    flood(&mut old, 300, |_| "S".to_owned());
    old.must(
        "STREAM.UPDATE.S",
        r#"{"name":"S","storage":"memory","sealed":true}"#,
    );
    pair.cut_over();
    let mut new = pair.new.client();
    assert_eq!(new.must("STREAM.INFO.S", "")["config"]["sealed"], true);
    assert_eq!(new.state("S"), old.state("S"));
    let get = |it: &mut ApiClient| it.must("STREAM.MSG.GET.S", r#"{"seq":312}"#)["message"].take();
    assert!(get(&mut new) == get(&mut old));
}

#[test]
fn schedules_and_limits_begin_when_the_stream_opens() {
    let (mut pair, mut old) = Pair::start();
    let config =
        json!({"subjects": ["s.*"], "allow_msg_schedules": true, "max_msgs_per_subject": 2});
    add(&mut old, "S", config);
    store(
        &mut old,
        "s.plan",
        &["Nats-Schedule: @every 1s", "Nats-Schedule-Target: s.due"],
        "",
    );
    drop(pair.follow());
    pair.new.restart("INT");
    pair.cut_over();
    let mut new = pair.new.client();
    let last = new.state("S")["last_seq"].as_u64().expect("a sequence");
    let has_run = |it: &Value| it["state"]["last_seq"].as_u64() > Some(last + 2);
    let info = await_info(&mut new, "S", has_run);
    assert_eq!(info["state"]["messages"], 3);
}

#[test]
fn changes_of_the_old_side_are_followed() {
    let (pair, mut old) = Pair::start();
    for name in ["ANEW", "GONE", "PURGED"] {
        add(&mut old, name, json!({}));
        (0..3).for_each(|_| store(&mut old, name, &[], "earlier"));
    }
    add(&mut old, "WIDER", json!({"max_msgs_per_subject": 1}));
    let mut follower = pair.follow();
    old.must("STREAM.DELETE.ANEW", "");
    old.must("STREAM.DELETE.GONE", "");
    old.must("STREAM.PURGE.PURGED", "");
    old.must(
        "STREAM.UPDATE.WIDER",
        r#"{"name":"WIDER","max_msgs_per_subject":9}"#,
    );
    add(&mut old, "ANEW", json!({}));
    add(&mut old, "LATE", json!({}));
    let names = ["ANEW", "LATE", "PURGED", "WIDER"];
    for (name, number) in names
        .iter()
        .flat_map(|name| (0..4).map(move |it| (name, it)))
    {
        store(&mut old, name, &[], &number.to_string());
    }
    while follower.await_event("progress")["messages"] != 16 {}
    pair.cut_over();
    let mut new = pair.new.client();
    assert_eq!(new.must("STREAM.NAMES", "")["streams"], json!(names));
    for name in names {
        assert_eq!(data(&mut new, name), numbers(0..4), "{name}");
    }
}

#[test]
fn nats_py_declares_a_bucket_of_2_10_as_before() {
    let (pair, mut old) = Pair::start_with(10, "");
    let declare = |it: &mut ApiClient| add(it, "KV_b", json!({"allow_msg_ttl": true}));
    declare(&mut old);
    pair.cut_over();
    assert_eq!(
        declare(&mut pair.new.client())["config"]["allow_msg_ttl"],
        false
    );
}

/// Too many holes to list them.
#[test]
fn expensive_a_bucket_with_very_many_holes_is_compared_by_its_subjects() {
    let (pair, mut old) = Pair::start();
    add(
        &mut old,
        "B",
        json!({"subjects": ["b.*"], "max_msgs_per_subject": 3}),
    );
    store(&mut old, "b.first", &[], "stays");
    flood(&mut old, 520_000, |number| format!("b.{}", number % 50));
    drop(pair.follow());
    flood(&mut old, 30, |number| format!("b.{}", number % 20));
    old.must("STREAM.PURGE.B", r#"{"filter":"b.33"}"#);
    pair.cut_over();
    let mut new = pair.new.client();
    let subjects = |it: &mut ApiClient| {
        let mut info = it.must("STREAM.INFO.B", r#"{"subjects_filter":">"}"#);
        ["subjects", "bytes", "last_seq"].map(|key| info["state"][key].take())
    };
    assert_eq!(subjects(&mut new), subjects(&mut old));
}

#[test]
fn replicas_are_filled_through_a_failover() {
    let old = Cluster::start(nats(LATEST), 3);
    let mut new = Cluster::start(trunkline(), 3);
    let mut client = ApiClient::join(old[0].server(), "");
    add(
        &mut client,
        "S",
        json!({"subjects": ["s.*"], "num_replicas": 3}),
    );
    // Until the leader's interest has come over the route, publishes are dropped.
    eventually("the stream refuses a publish", || {
        let answer = client.request("s.0", &["Nats-Expected-Last-Sequence: 9"], b"");
        require(answer.status().is_none(), "no responders")
    });
    flood(&mut client, 6000, |number| format!("s.{}", number % 7));
    client.add_consumer("S", "C", r#""ack_policy":"explicit""#);
    // So are pulls, until that of the consumer's leader has come.
    let fetched = eventually("the consumer takes a pull", || {
        let fetched = client.fetch("S", "C", 5, PATIENCE);
        require(!fetched.is_empty(), "no responders").map(|_| fetched)
    });
    assert_eq!(fetched.len(), 5);
    for message in &fetched {
        client.ack(message, "+ACK");
    }
    client.must("STREAM.PURGE.S", r#"{"filter":"s.3"}"#);
    let from = old[0].server().url();
    let to = new[0].server().url();
    let mut follower = Run::begin(&from, &to, &["--rate", "40KB"]);
    while follower.await_event("progress")["messages"].as_u64() < Some(100) {}
    let leader_in = |cluster: &Cluster, asked: usize| {
        let info = ApiClient::join(cluster[asked].server(), "").must("STREAM.INFO.S", "");
        cluster.named(&info["cluster"]["leader"]).expect("a leader")
    };
    let first = leader_in(&new, 0);
    new[first].stop("KILL");
    follower.await_event("following");
    new.start_all();
    Run::begin(&from, &to, &["--cut-over"]).end(0);
    follower.end(0);
    await_info(&mut client, "S", |it| it["state"]["consumer_count"] == 1);

    // The replica that was away must have it all, too.
    let name = json!({"placement": {"preferred": new[first].name}}).to_string();
    let mut moved = ApiClient::join(new[first].server(), "");
    eventually("it leads", || {
        moved.api("STREAM.LEADER.STEPDOWN.S", &name);
        let info = moved.api("STREAM.INFO.S", "");
        require(info["cluster"]["leader"] == new[first].name, info)
    });
    assert_eq!(moved.state("S"), client.state("S"));
    let next = moved.fetch("S", "C", 1, PATIENCE).remove(0).reply;
    assert!(next.contains(".C.1.6.6."), "{next}");
    assert_eq!(moved.store("s.1", b"")["seq"], 6001);
}
