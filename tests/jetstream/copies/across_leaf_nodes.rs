//! Mirrors, sources and dead letters between the domains of a hub and a leaf node, whose link may
//! be narrow, and takes no message beyond `max_payload`.

use super::reused_sequences::await_skipped;
use super::{add, await_count, await_info, store};
use crate::links::nodes::{Brand, Node, Port, dialling, each, settle_all};
use crate::support::cluster::{eventually, require};
use crate::support::narrow_link::NarrowLink;
use crate::support::{Folder, http};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const OURS: Brand = Brand::Trunkline(2);
const MAX_PAYLOAD: usize = 100_000;
const WITH_LETTERS: &str =
    r#""ack_policy":"explicit","metadata":{"trunkline.dead_letter_subject":"dead"}"#;

/// The link does not compress, so that a message takes as long as its size says.
fn domains(brands: [Brand; 2], more: &str) -> (Node, Node, NarrowLink) {
    let [hub, leaf] = brands;
    let jetstream = |domain| format!("jetstream {{ @store, domain: {domain} }}\n{more}\n");
    let mut hub = Node::plan(hub, "hub");
    let link = NarrowLink::to(hub.address(Port::Leaf));
    let address = link.address;
    let port = format!("leafnodes {{ @leaf, advertise: \"{address}\", compression: off }}\n");
    hub.run(&(port + &jetstream("hub")));
    let remote = dialling(&format!("nats://{address}"), "compression: off");
    let leaf = Node::start(leaf, "leaf", &(remote + &jetstream("leaf")));
    settle_all(&[&hub, &leaf]);
    (hub, leaf, link)
}

fn of_hub(name: &str) -> Value {
    json!({"name": name, "external": {"api": "$JS.hub.API"}})
}

/// One message of 900 kB crosses the link once. It takes seven seconds over 1 Mbit/s. Our copy
/// through a durable consumer has twelve, which is beyond its first silence.
fn copy_a_slow_message(brands: [Brand; 2]) {
    each(&["limits", "workqueue"], |retention| {
        let is_slower = brands[1] == OURS && retention == "workqueue";
        let (hub, leaf, link) = domains(brands, "");
        let mut origin = hub.client();
        let mut copy = leaf.client();
        let config = json!({"subjects": ["o"], "retention": retention});
        add(&mut origin, "O", config);
        store(&mut origin, "o", &[], &"x".repeat(900_000));
        link.set_bytes_per_second(Some(if is_slower { 75_000 } else { 125_000 }));
        link.set_delay(Duration::from_millis(20));
        add(&mut copy, "M", json!({"mirror": of_hub("O")}));
        await_count(&mut copy, "M", 1);
        store(&mut origin, "o", &[], "small");
        await_count(&mut copy, "M", 2);
        assert!(link.bytes() < 1_000_000, "{} bytes", link.bytes());
        assert_eq!(link.connections(), 1);
        assert!(!leaf.log().contains("cannot copy from"));
    });
}

#[test]
fn expensive_a_mirror_waits_for_a_slow_message() {
    copy_a_slow_message([OURS; 2]);
}

#[test]
fn a_mirror_waits_for_a_slow_message_with_nats_server() {
    let theirs = Brand::NatsServer;
    let pairs = [[theirs, OURS], [OURS, theirs], [theirs; 2]];
    each(&pairs, copy_a_slow_message);
}

#[test]
fn expensive_a_mirror_replaces_a_durable_consumer_that_is_gone() {
    let (hub, leaf, _link) = domains([OURS; 2], "");
    let mut origin = hub.client();
    let mut copy = leaf.client();
    let config = json!({"subjects": ["o"], "retention": "workqueue", "storage": "memory"});
    add(&mut origin, "O", config.clone());
    store(&mut origin, "o", &[], "1");
    add(&mut copy, "M", json!({"mirror": of_hub("O")}));
    await_count(&mut copy, "M", 1);
    await_count(&mut origin, "O", 0);
    let mut hub = hub;
    hub.kill();
    hub.run_again();
    let mut origin = hub.client();
    add(&mut origin, "O", config);
    store(&mut origin, "o", &[], "1");
    store(&mut origin, "o", &[], "2");
    await_count(&mut copy, "M", 2);
}

/// The mirror's consumer comes back with the origin's files, so the mirror asks for no new one.
#[test]
fn a_running_mirror_reports_an_origin_whose_files_are_set_back() {
    let (mut hub, leaf, _link) = domains([OURS; 2], "");
    let mut copy = leaf.client();
    let grow = |hub: &Node, count| {
        let mut origin = hub.client();
        (0..count).for_each(|_| store(&mut origin, "o", &[], "x"));
    };
    let copy_store = |from: &Path, to: &Path| {
        let status = Command::new("cp").arg("-aT").args([from, to]).status();
        assert!(status.expect("cp runs").success());
    };
    let saved = Folder::create().expect("a folder");
    add(&mut hub.client(), "O", json!({"subjects": ["o"]}));
    add(&mut copy, "M", json!({"mirror": of_hub("O")}));
    grow(&hub, 3);
    await_count(&mut copy, "M", 3);
    hub.kill();
    copy_store(hub.store.path(), saved.path());

    hub.run_again();
    grow(&hub, 4);
    await_count(&mut copy, "M", 7);
    hub.kill();
    std::fs::remove_dir_all(hub.store.path()).expect("it is removed");
    copy_store(saved.path(), hub.store.path());

    hub.run_again();
    grow(&hub, 6);
    await_count(&mut copy, "M", 9);
    await_skipped(leaf.server(), 4);
}

#[test]
fn a_mirror_reports_a_recreated_origin_on_nats_server() {
    let (hub, mut leaf, _link) = domains([Brand::NatsServer, OURS], "");
    let mut origin = hub.client();
    add(&mut origin, "O", json!({"subjects": ["o"]}));
    (0..3).for_each(|_| store(&mut origin, "o", &[], "old"));
    add(&mut leaf.client(), "M", json!({"mirror": of_hub("O")}));
    await_count(&mut leaf.client(), "M", 3);
    // A confirmed change makes the copies durable too.
    leaf.client()
        .add_consumer("M", "C", r#""ack_policy":"explicit""#);
    leaf.kill();

    origin.must("STREAM.DELETE.O", "");
    add(&mut origin, "O", json!({"subjects": ["o"]}));
    store(&mut origin, "o", &[], "new");
    leaf.run_again();
    await_skipped(leaf.server(), 3);
}

#[test]
fn a_filtered_source_reports_what_its_origin_removed_during_an_outage() {
    each(&[OURS, Brand::NatsServer], |brand| {
        let (hub, leaf, link) = domains([brand, OURS], "");
        let mut origin = hub.client();
        let mut copy = leaf.client();
        add(
            &mut origin,
            "O",
            json!({"subjects": ["o.*"], "max_msgs": 5}),
        );
        let mut source = of_hub("O");
        source["filter_subject"] = "o.wanted".into();
        add(&mut copy, "C", json!({"sources": [source]}));
        for subject in ["o.other", "o.other", "o.wanted"] {
            store(&mut origin, subject, &[], "x");
        }
        await_count(&mut copy, "C", 1);

        // Messages that the consumer has passed do not count. Its heartbeats report them.
        (0..20).for_each(|_| store(&mut origin, "o.other", &[], "x"));
        let mut heartbeats = 0;
        let mut last_silence = 0;
        eventually("three heartbeats have arrived", || {
            let info = copy.must("STREAM.INFO.C", "");
            let silence = info["sources"][0]["active"].as_i64().expect("a duration");
            heartbeats += u32::from(silence < last_silence);
            last_silence = silence;
            require(heartbeats >= 3, heartbeats)
        });

        // The consumer does not survive the outage. The origin keeps the last five messages.
        link.cut();
        eventually("the consumer has expired", || {
            let page = hub.page("/jsz?accounts=1&streams=1&consumers=1&direct-consumers=1");
            require(!page.to_string().contains("JS_SRC_"), page)
        });
        (0..2).for_each(|_| store(&mut origin, "o.wanted", &[], "lost"));
        (0..4).for_each(|_| store(&mut origin, "o.other", &[], "x"));
        store(&mut origin, "o.wanted", &[], "x");
        link.heal();
        await_count(&mut copy, "C", 2);
        await_skipped(leaf.server(), 2);
    });
}

/// Each answer comes after the request for the consumer has been repeated.
fn copy_over_a_long_way(hub: Brand) {
    each(&["limits", "workqueue"], |retention| {
        let (hub, leaf, link) = domains([hub, OURS], "");
        let mut origin = hub.client();
        let mut copy = leaf.client();
        let config = json!({"subjects": ["o"], "retention": retention});
        add(&mut origin, "O", config);
        store(&mut origin, "o", &[], "1");
        link.set_delay(Duration::from_millis(1_300));
        add(&mut copy, "S", json!({"sources": [of_hub("O")]}));
        await_count(&mut copy, "S", 1);
        link.set_delay(Duration::ZERO);
        store(&mut origin, "o", &[], "2");
        let info = await_count(&mut copy, "S", 2);
        assert_eq!(info["state"]["last_seq"], 2);
    });
}

#[test]
fn expensive_a_source_takes_a_late_answer() {
    copy_over_a_long_way(OURS);
}

#[test]
fn a_source_takes_a_late_answer_of_nats_server() {
    copy_over_a_long_way(Brand::NatsServer);
}

fn answer_a_direct_get_once(brand: Brand) {
    let (hub, leaf, _link) = domains([brand; 2], "");
    let mut origin = hub.client();
    let mut copy = leaf.client();
    let config = json!({"subjects": ["o"], "allow_direct": true});
    add(&mut origin, "O", config);
    store(&mut origin, "o", &[], "1");
    for name in ["O", "OTHER"] {
        let config = json!({"mirror": of_hub("O"), "allow_direct": true, "mirror_direct": true});
        add(&mut copy, name, config);
        await_count(&mut copy, name, 1);
        for (client, api) in [(&mut copy, "$JS.API"), (&mut origin, "$JS.leaf.API")] {
            settle_all(&[&hub, &leaf]);
            for _ in 0..10 {
                let got = client.request(&format!("{api}.DIRECT.GET.O.o"), &[], b"");
                assert_eq!(got.payload(), b"1");
            }
            let second = client.next_within(Duration::from_millis(200));
            assert!(second.is_none(), "{second:?}");
        }
    }
}

#[test]
fn a_mirror_with_the_name_of_its_origin_answers_once() {
    answer_a_direct_get_once(OURS);
}

#[test]
fn a_mirror_with_the_name_of_its_origin_answers_once_on_nats_server() {
    answer_a_direct_get_once(Brand::NatsServer);
}

fn with_small_messages() -> (Node, Node, NarrowLink) {
    domains([OURS; 2], &format!("max_payload: {MAX_PAYLOAD}"))
}

#[test]
fn messages_that_a_stream_has_grown_cross_the_link() {
    let (hub, leaf, link) = with_small_messages();
    let mut origin = hub.client();
    let mut far = leaf.client();
    let republish = json!({"src": "o", "dest": "again"});
    let config = json!({"subjects": ["o"], "allow_direct": true, "republish": republish});
    add(&mut origin, "O", config);
    origin.add_consumer("O", "C", WITH_LETTERS);
    add(&mut origin, "ALL", json!({"sources": [{"name": "O"}]}));
    add(&mut far, "M", json!({"mirror": of_hub("ALL")}));
    add(&mut far, "DEAD", json!({"subjects": ["dead"]}));
    far.listen("again");
    settle_all(&[&hub, &leaf]);
    store(&mut origin, "o", &[], &"x".repeat(MAX_PAYLOAD));
    assert_eq!(far.next().payload().len(), MAX_PAYLOAD);
    let got = far.request("$JS.hub.API.DIRECT.GET.O.o", &[], b"");
    assert_eq!(got.payload().len(), MAX_PAYLOAD);
    let job = origin.fetch("O", "C", 1, Duration::from_secs(20)).remove(0);
    origin.ack(&job, "+TERM");
    await_count(&mut far, "DEAD", 1);
    await_count(&mut far, "M", 1);
    assert_eq!(link.connections(), 1);
}

#[test]
fn a_direct_get_that_outgrows_a_link_to_nats_server_gets_an_error() {
    let limit = format!("max_payload: {MAX_PAYLOAD}");
    let (hub, leaf, link) = domains([OURS, Brand::NatsServer], &limit);
    let mut origin = hub.client();
    let mut far = leaf.client();
    let republish = json!({"src": "o", "dest": "again"});
    let config = json!({"subjects": ["o"], "allow_direct": true, "republish": republish});
    add(&mut origin, "O", config);
    far.listen("again");
    settle_all(&[&hub, &leaf]);
    store(&mut origin, "o", &[], &"x".repeat(MAX_PAYLOAD));
    store(&mut origin, "o", &[], "small");
    assert_eq!(far.next().payload(), b"small");
    for body in [r#"{"seq":1}"#, r#"{"seq":1,"batch":1}"#] {
        let got = far.request("$JS.hub.API.DIRECT.GET.O", &[], body.as_bytes());
        assert_eq!(got.status(), Some(413), "{body}");
    }
    assert_eq!(link.connections(), 1);
}

#[test]
fn a_dead_letter_that_outgrows_the_link_is_reported() {
    let (hub, leaf, link) = with_small_messages();
    let mut keeper = hub.client();
    let mut worker = leaf.client();
    add(&mut keeper, "DEAD", json!({"subjects": ["dead"]}));
    add(&mut worker, "JOBS", json!({"subjects": ["job"]}));
    worker.add_consumer("JOBS", "C", WITH_LETTERS);
    settle_all(&[&hub, &leaf]);
    // The letter renames each of these headers, and so outgrows all room that a link leaves.
    let headers = ["Nats-A: b"; 2_000];
    let body = "x".repeat(MAX_PAYLOAD - 22_100);
    store(&mut worker, "job", &headers, &body);
    store(&mut worker, "job", &[], "small");
    let jobs = worker.fetch("JOBS", "C", 2, Duration::from_secs(20));
    worker.send(&jobs[0].reply, "", &[], b"+TERM");
    worker.ack(&jobs[1], "+TERM");
    leaf.await_log("the dead letter for message 1 has");
    eventually("it is a trouble", || {
        let page = http::get(leaf.server().monitor(), "/metrics");
        let page = page.expect("the monitor answers").text();
        require(page.contains(r#"kind="dead_letters""#), page)
    });
    assert_eq!(keeper.state("DEAD")["messages"], 1);
    assert_eq!(worker.consumer("JOBS", "C")["num_ack_pending"], 1);
    assert_eq!(link.connections(), 1);
}

#[test]
fn a_message_that_the_link_does_not_take_is_reported() {
    let (hub, leaf, link) = with_small_messages();
    let mut origin = hub.client();
    let mut copy = leaf.client();
    add(&mut origin, "O", json!({"subjects": ["o.*"]}));
    // The header of a source names its transforms, which here take 20 kB.
    let long = "y".repeat(2_000);
    let transforms = (0..10).map(|it| json!({"src": format!("p.{it}.{long}"), "dest": "p"}));
    let transforms = Vec::from_iter(transforms.chain([json!({"src": "o.*", "dest": "o"})]));
    let source = json!({"name": "O", "subject_transforms": transforms});
    add(&mut origin, "ALL", json!({"sources": [source]}));
    for body in ["small", &"x".repeat(MAX_PAYLOAD), "small"] {
        store(&mut origin, "o.x", &[], body);
    }
    add(&mut copy, "M", json!({"mirror": of_hub("ALL")}));
    await_info(&mut copy, "M", |info| {
        let error = info["mirror"]["error"]["description"].as_str();
        error.is_some_and(|it| it.contains("after sequence 1 does not arrive"))
    });
    origin.must("STREAM.MSG.DELETE.ALL", r#"{"seq":2}"#);
    await_count(&mut copy, "M", 2);
    assert_eq!(link.connections(), 1);
}
