//! A mirror has the messages of its origin, with their sequences and times.

use super::{
    PATIENCE, add, await_count, await_info, data, messages, numbers, start, store, store_numbers,
    update,
};
use crate::support::jetstream::StoringServer;
use crate::support::{Launch, http, wait_until};
use serde_json::{Value, json};
use std::time::Duration;

on_both_servers!(
    a_mirror_keeps_sequences_times_and_gaps,
    a_mirror_filters_transforms_and_begins_late,
    a_mirror_takes_the_messages_of_a_work_queue,
    a_mirror_is_promoted,
    expensive_a_mirror_reads_another_account,
    a_mirror_asks_as_exports_expect,
);

fn of_o() -> Value {
    json!({"mirror": {"name": "O"}})
}

fn a_mirror_keeps_sequences_times_and_gaps(launch: Launch) {
    let (mut server, mut client) = start(launch, json!({}));
    store_numbers(&mut client, "o.a", 1..6, 0);
    store(&mut client, "o.b", &["Nats-Msg-Id: x", "A: b"], "6");
    for sequence in [1, 3] {
        client.must("STREAM.MSG.DELETE.O", &json!({"seq": sequence}).to_string());
    }
    let config = add(&mut client, "M", of_o())["config"].take();
    assert!(
        config["subjects"].is_null() && config["duplicate_window"].is_null(),
        "{config}"
    );
    let info = await_count(&mut client, "M", 4);
    assert_eq!(messages(&mut client, "M"), messages(&mut client, "O"));
    assert_eq!(info["mirror"]["name"], "O");
    assert!(info["mirror"]["active"].as_i64() >= Some(0), "{info}");
    // Its consumer is in no list.
    assert_eq!(client.state("O")["consumer_count"], 0);
    assert_eq!(client.must("CONSUMER.NAMES.O", "")["total"], 0);

    server.restart("INT");
    let mut client = server.client();
    // More than the first window of flow control.
    store_numbers(&mut client, "o.a", 7..107, 60_000);
    store(
        &mut client,
        "o.b",
        &["Nats-Expected-Last-Sequence: 106"],
        "107",
    );
    await_count(&mut client, "M", 105);
    let mut copies = messages(&mut client, "M");
    let mut originals = messages(&mut client, "O");
    assert_eq!(copies.pop().map(|it| it.headers).as_deref(), Some(""));
    originals.pop();
    assert_eq!(copies, originals);
}

fn a_mirror_filters_transforms_and_begins_late(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    for (subject, number) in ["o.a", "o.b", "o.c"].into_iter().cycle().zip(1..=6) {
        store(&mut client, subject, &[], &number.to_string());
    }
    let time = messages(&mut client, "O").swap_remove(4).time;
    let transforms = json!([{"src": "o.a", "dest": "x"}, {"src": "o.c", "dest": ""}]);
    for (name, mirror, expected) in [
        ("F", json!({"filter_subject": "o.b"}), "2 o.b, 5 o.b"),
        (
            "T",
            json!({"subject_transforms": transforms}),
            "1 x, 3 o.c, 4 x, 6 o.c",
        ),
        ("S", json!({"opt_start_seq": 6}), "6 o.c"),
        ("W", json!({"opt_start_time": time}), "5 o.b, 6 o.c"),
    ] {
        add(
            &mut client,
            name,
            json!({"mirror": super::with(mirror, json!({"name": "O"}))}),
        );
        await_count(&mut client, name, expected.split(',').count() as u64);
        let all = messages(&mut client, name);
        let shown: Vec<_> = all
            .iter()
            .map(|it| format!("{} {}", it.sequence, it.subject))
            .collect();
        assert_eq!(shown.join(", "), expected);
    }
}

fn a_mirror_takes_the_messages_of_a_work_queue(launch: Launch) {
    let (_server, mut client) = start(launch, json!({"retention": "workqueue"}));
    store_numbers(&mut client, "o.a", 1..21, 0);
    add(&mut client, "M", of_o());
    await_count(&mut client, "M", 20);
    await_count(&mut client, "O", 0);
    let names = client.must("CONSUMER.NAMES.O", "")["consumers"].take();
    assert_eq!(names, json!(["JS_MIRROR_ih8eMwqr"]));
    client.must("STREAM.DELETE.M", "");
    await_info(&mut client, "O", |info| {
        info["state"]["consumer_count"] == 0
    });
}

fn a_mirror_is_promoted(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    store_numbers(&mut client, "o.a", 1..4, 0);
    add(&mut client, "M", of_o());
    await_count(&mut client, "M", 3);
    client.must("STREAM.DELETE.O", "");
    update(&mut client, "M", json!({"subjects": ["o.*"]}));
    assert_eq!(client.store("o.a", b"4"), json!({"stream": "M", "seq": 4}));
    assert!(client.must("STREAM.INFO.M", "")["mirror"].is_null());
    assert_eq!(data(&mut client, "M"), numbers(1..5));
}

const ACCOUNTS: &str = r#"accounts {
  A { jetstream: enabled, users: [{user: a, password: p}]
      exports: [{service: "$JS.API.CONSUMER.>"}, {service: "$JS.FC.>"}, {stream: "to.b.>"}] }
  B { jetstream: enabled, users: [{user: b, password: p}]
      imports: [{service: {account: A, subject: "$JS.API.CONSUMER.>"}, to: "a.api.CONSUMER.>"}
                {service: {account: A, subject: "$JS.FC.>"}}, {stream: {account: A, subject: "to.b.>"}}] }
}"#;

fn expensive_a_mirror_reads_another_account(launch: Launch) {
    let server = StoringServer::start(launch.config_line(ACCOUNTS));
    let mut owner = server.client_of("a");
    let mut guest = server.client_of("b");
    add(&mut owner, "O", json!({"subjects": ["o.*"]}));
    store_numbers(&mut owner, "o.a", 1..101, 60_000);
    let origin = json!({"name": "O", "external": {"api": "a.api", "deliver": "to.b"}});
    add(&mut guest, "O", json!({"mirror": origin}));
    add(&mut guest, "S", json!({"sources": [origin]}));
    await_count(&mut guest, "O", 100);
    assert_eq!(messages(&mut guest, "O"), messages(&mut owner, "O"));
    await_count(&mut guest, "S", 100);
    assert_eq!(data(&mut guest, "S"), numbers(1..101));
}

fn a_mirror_asks_as_exports_expect(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.listen("far.>");
    let external = json!({"api": "far", "deliver": "here"});
    let mirror = json!({"name": "O", "filter_subject": "o.*", "external": external});
    assert_eq!(
        add(&mut client, "M", json!({"mirror": mirror}))["config"]["mirror"],
        mirror
    );
    let request = client.next();
    assert_eq!(
        request.subject,
        "far.CONSUMER.CREATE.O.JS_MIRROR_ih8eMwqr.o.*"
    );
    assert!(request.reply.starts_with("$JSC.R."), "{}", request.reply);
    assert_eq!(
        request.headers(),
        "NATS/1.0\r\nNats-Required-Api-Level: 4\r\n\r\n"
    );
    let mut config = request.json()["config"].take();
    let subject = config["deliver_subject"].take();
    assert!(
        subject.as_str().is_some_and(|it| it.starts_with("here.M.")),
        "{subject}"
    );
    let expected = json!({
        "name": "JS_MIRROR_ih8eMwqr", "deliver_policy": "all", "ack_policy": "none",
        "ack_wait": 79_200_000_000_000_u64, "max_deliver": 1, "filter_subject": "o.*",
        "replay_policy": "instant", "flow_control": true, "deliver_subject": null,
        "idle_heartbeat": 1_000_000_000, "inactive_threshold": 10_000_000_000_u64,
        "num_replicas": 0, "direct": true, "sourcing": true,
        "metadata": {"_nats.mirror.acc": "$G", "_nats.mirror.stream": "M"},
    });
    assert_eq!(config, expected);

    // An older server.
    let rejection = json!({"error": {"code": 412, "err_code": 10185, "description": "level"}});
    client.send(&request.reply, "", &[], rejection.to_string().as_bytes());
    let mut requests = std::iter::repeat_with(|| client.next());
    let plain = requests
        .find(|it| it.headers().is_empty())
        .expect("a request");
    assert!(plain.json()["config"]["sourcing"].is_null());
}

#[test]
fn a_mirror_waits_for_its_origin_and_says_so() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    add(&mut client, "M", of_o());
    let info = await_info(&mut client, "M", |it| {
        it["mirror"]["error"]["err_code"] == 10059
    });
    assert_eq!(info["mirror"]["active"], -1);
    let line = r#"stream "M" of account "$G" cannot copy from "O": "stream not found""#;
    assert!(wait_until(PATIENCE, || server
        .server()
        .log()
        .contains(line)));
    add(&mut client, "O", json!({}));
    store(&mut client, "O", &[], "1");
    assert!(await_count(&mut client, "M", 1)["mirror"]["error"].is_null());
}

#[test]
fn a_mirror_dates_its_losses_by_its_own_clock() {
    let (server, mut client) = start(Launch::trunkline(1), json!({}));
    store_numbers(&mut client, "o.a", 1..4, 0);
    let stored_at = messages(&mut client, "O").pop().expect("a message").time;
    std::thread::sleep(Duration::from_millis(1500));

    let queue = json!({"mirror": {"name": "O"}, "retention": "workqueue", "max_msgs": 1});
    add(&mut client, "M", queue);
    let mut lost = Value::Null;
    let is_counted = wait_until(PATIENCE, || {
        let path = "/jsz?accounts=1&streams=1&consumers=1&ledger=1";
        let reply = http::get(server.server().monitor(), path);
        let page = reply.expect("a page").json();
        let streams = page["account_details"][0]["stream_detail"].as_array();
        let mut streams = streams.into_iter().flatten();
        if let Some(mirror) = streams.find(|stream| stream["name"] == "M") {
            lost = mirror["ledger"]["lost"][0].clone();
        }
        lost["cause"] == "max_msgs"
    });
    assert!(is_counted, "{lost}");

    // Without their fractions of a second, the times sort as text.
    let whole_seconds = .."2000-01-01T00:00:00".len();
    let lost_at = lost["last_at"].as_str().expect("a time");
    assert!(
        lost_at[whole_seconds] > stored_at[whole_seconds],
        "{lost_at} is not after {stored_at}"
    );
}

#[test]
fn a_copied_schedule_and_lifetime_do_nothing_in_a_mirror() {
    let features = json!({"allow_msg_schedules": true, "allow_msg_ttl": true});
    let (mut server, mut client) = start(Launch::trunkline(1), features);
    add(
        &mut client,
        "M",
        json!({"mirror": {"name": "O", "filter_subject": "o.a"}}),
    );
    store(
        &mut client,
        "o.a",
        &["Nats-Schedule: @every 1s", "Nats-Schedule-Target: o.b"],
        "1",
    );
    store(&mut client, "o.a", &["Nats-TTL: 2s"], "2");
    await_info(&mut client, "M", |info| {
        info["state"]["last_seq"].as_u64() >= Some(2)
    });
    let before = messages(&mut client, "M");
    server.restart("KILL");
    std::thread::sleep(Duration::from_millis(2500));
    assert_eq!(messages(&mut server.client(), "M"), before);
}
