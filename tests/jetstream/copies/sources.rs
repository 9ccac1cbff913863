//! A stream gathers the messages of its sources, each once.

use super::{
    add, await_count, await_info, data, messages, numbers, start, store, store_numbers, update,
};
use crate::support::Launch;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::StoringServer;
use serde_json::{Value, json};

on_both_servers!(
    sourced_messages_say_where_they_are_from,
    a_source_goes_on_after_a_purge_an_update_and_a_restart,
    a_source_uses_the_consumer_of_a_user,
    counters_of_sources_add_up,
    a_copied_rollup_removes_nothing_unless_the_stream_allows_it,
);

fn from_o() -> Value {
    json!({"sources": [{"name": "O"}]})
}

/// A copy is larger than the message that brings it, by the header that names its source.
#[test]
fn a_source_within_the_limit_of_the_store_reports_no_shortage() {
    let mut server = StoringServer::start_with(Launch::trunkline(1), "max_file_store: 10MB");
    let mut client = server.client();
    let origin = "O".repeat(200);
    add(&mut client, &origin, json!({"subjects": ["o.*"]}));
    add(&mut client, "S", json!({"sources": [{"name": origin}]}));
    for count in 1..=3 {
        store(&mut client, "o.a", &[], "text");
        await_count(&mut client, "S", count);
    }
    let log = server.stop("INT");
    assert!(!log.contains("resource limits exceeded"), "{log}");
}

fn sourced_messages_say_where_they_are_from(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    store(&mut client, "o.b", &[], "left out");
    store(
        &mut client,
        "o.a",
        &["A: b", "Nats-Expected-Stream: O"],
        "1",
    );
    let transforms = json!([{"src": "o.a", "dest": "x.a"}]);
    add(
        &mut client,
        "S",
        json!({"subjects": ["s"], "sources": [{"name": "O", "subject_transforms": transforms}]}),
    );
    let mut info = await_count(&mut client, "S", 1);
    info["sources"][0]["active"].take();
    let shown =
        json!({"name": "O", "lag": 0, "seq": 2, "active": null, "subject_transforms": transforms});
    assert_eq!(info["sources"], json!([shown]));
    store(&mut client, "s", &[], "2");
    add(&mut client, "T", json!({"sources": [{"name": "S"}]}));
    await_count(&mut client, "T", 2);
    for (stream, source) in [("S", "O 2 o.a x.a o.a"), ("T", "S 1 > > x.a")] {
        let first = messages(&mut client, stream).swap_remove(0);
        let (headers, identity) = first.headers.rsplit_once(' ').expect("words");
        assert_eq!(
            headers,
            format!("NATS/1.0\r\nA: b\r\nNats-Stream-Source: {source}")
        );
        assert_eq!(
            (first.sequence, &*first.subject, identity.len()),
            (1, "x.a", 8)
        );
    }
}

fn a_source_goes_on_after_a_purge_an_update_and_a_restart(launch: Launch) {
    let (mut server, mut client) = start(launch, json!({}));
    add(&mut client, "P", json!({}));
    store_numbers(&mut client, "o.a", 0..5, 0);
    add(&mut client, "S", from_o());
    await_count(&mut client, "S", 5);
    update(
        &mut client,
        "S",
        json!({"sources": [{"name": "O"}, {"name": "P"}]}),
    );
    store(&mut client, "P", &[], "5");
    await_count(&mut client, "S", 6);
    assert_eq!(data(&mut client, "S"), numbers(0..6));
    client.must("STREAM.PURGE.S", "");
    server.restart("INT");
    let mut client = server.client();
    store(&mut client, "o.a", &[], "6");
    await_count(&mut client, "S", 1);
    store(&mut client, "P", &[], "7");
    await_count(&mut client, "S", 2);
    assert_eq!(data(&mut client, "S"), numbers(6..8));
}

fn a_source_uses_the_consumer_of_a_user(launch: Launch) {
    let (_server, mut client) = start(launch, json!({"retention": "interest"}));
    client.add_consumer(
        "O",
        "C",
        r#""deliver_subject":"to.s","ack_policy":"flow_control""#,
    );
    store_numbers(&mut client, "o.a", 0..5, 0);
    let consumer = json!({"name": "C", "deliver_subject": "to.s"});
    add(
        &mut client,
        "S",
        json!({"sources": [{"name": "O", "consumer": consumer}]}),
    );
    await_count(&mut client, "O", 0);
    assert_eq!(data(&mut client, "S"), numbers(0..5));
    client.must("STREAM.DELETE.S", "");
    assert_eq!(client.consumer("O", "C")["ack_floor"]["stream_seq"], 5);
}

fn counters_of_sources_add_up(launch: Launch) {
    let (_server, mut client) = start(launch, json!({"allow_msg_counter": true}));
    let sources = json!([{"name": "O", "subject_transforms": [{"src": "o.*", "dest": "sum"}]}]);
    add(
        &mut client,
        "S",
        json!({"subjects": ["sum"], "allow_msg_counter": true, "sources": sources}),
    );
    for (count, (subject, increment)) in
        (1..).zip([("o.a", 5), ("o.b", 2), ("sum", 100), ("o.a", -1)])
    {
        store(
            &mut client,
            subject,
            &[&format!("Nats-Incr: {increment}")],
            "",
        );
        await_count(&mut client, "S", count);
    }
    let last = messages(&mut client, "S").swap_remove(3);
    assert_eq!(last.data, r#"{"val":"106"}"#);
    assert!(
        last.headers
            .contains(r#"Nats-Counter-Sources: {"O":{"o.a":"4","o.b":"2"}}"#),
        "{last:?}"
    );
}

#[test]
fn expensive_kills_leave_no_gap_and_no_duplicate() {
    for retention in ["limits", "workqueue"] {
        let (mut server, mut client) = start(Launch::trunkline(2), json!({"retention": retention}));
        add(&mut client, "S", from_o());
        for round in 0..5 {
            store_numbers(&mut client, "o.a", round * 200..(round + 1) * 200, 5000);
            server.restart("KILL");
            client = server.client();
        }
        await_info(&mut client, "S", |info| info["sources"][0]["seq"] == 1000);
        assert_eq!(data(&mut client, "S"), numbers(0..1000), "{retention}");
    }
}

#[test]
fn a_source_starts_over_when_its_origin_is_recreated() {
    let (mut server, mut client) = start(Launch::trunkline(2), json!({}));
    store_numbers(&mut client, "o.a", 0..3, 0);
    add(&mut client, "S", from_o());
    await_count(&mut client, "S", 3);
    client.must("STREAM.DELETE.O", "");
    add(&mut client, "O", json!({"subjects": ["o.*"]}));
    store_numbers(&mut client, "o.a", 3..5, 0);
    server.restart("INT");
    let mut client = server.client();
    await_count(&mut client, "S", 5);
    assert_eq!(data(&mut client, "S"), numbers(0..5));
}

#[test]
fn a_full_stream_holds_its_source_back_and_loses_nothing() {
    let (_server, mut client) = start(Launch::trunkline(2), json!({"retention": "workqueue"}));
    store_numbers(&mut client, "o.a", 0..6, 0);
    let limited = |most: u64| super::with(from_o(), json!({"discard": "new", "max_msgs": most}));
    add(&mut client, "S", limited(2));
    let info = await_info(&mut client, "S", |it| it["sources"][0]["error"].is_object());
    assert_eq!(
        info["sources"][0]["error"]["description"],
        "maximum messages exceeded"
    );
    assert!(client.state("O")["messages"].as_u64() >= Some(4));
    update(&mut client, "S", limited(10));
    await_count(&mut client, "O", 0);
    assert_eq!(data(&mut client, "S"), numbers(0..6));
}

/// Whoever plays the origin chooses the subject of flow control.
#[test]
fn flow_control_reaches_no_other_subject() {
    let (_server, mut client) = start(Launch::trunkline(1), json!({}));
    client.listen("far.>");
    add(
        &mut client,
        "S",
        json!({"sources": [{"name": "X", "external": {"api": "far"}}]}),
    );
    let request = client.next();
    let config = request.json()["config"].take();
    let answer = json!({"name": "c", "config": config});
    client.send(&request.reply, "", &[], answer.to_string().as_bytes());
    await_info(&mut client, "S", |it| {
        it["sources"][0]["active"].as_i64() >= Some(0)
    });
    client.listen("$JS.FC.>");
    let subject = config["deliver_subject"].as_str().expect("a subject");
    for question in ["$JS.API.STREAM.DELETE.O", "$JS.FC.X.c.1"] {
        let block =
            format!("NATS/1.0 100 Idle Heartbeat\r\nNats-Consumer-Stalled: {question}\r\n\r\n");
        let message = format!("HPUB {subject} {0} {0}\r\n{block}\r\n", block.len());
        client
            .raw
            .send(message.as_bytes())
            .expect("the server reads");
    }
    assert_eq!(client.next().subject, "$JS.FC.X.c.1");
    client.must("STREAM.INFO.O", "");
}

fn a_copied_rollup_removes_nothing_unless_the_stream_allows_it(launch: Launch) {
    let (_server, mut client) = start(launch, json!({"allow_rollup_hdrs": true}));
    add(&mut client, "KEEPS", from_o());
    let obeys = json!({"sources": [{"name": "O"}], "allow_rollup_hdrs": true});
    add(&mut client, "OBEYS", obeys);
    store_numbers(&mut client, "o.a", 0..3, 0);
    await_count(&mut client, "KEEPS", 3);
    await_count(&mut client, "OBEYS", 3);
    store(&mut client, "o.a", &["Nats-Rollup: all"], "3");
    await_count(&mut client, "KEEPS", 4);
    await_count(&mut client, "OBEYS", 1);
    assert_eq!(data(&mut client, "KEEPS"), numbers(0..4));
}

#[test]
fn a_wider_filter_copies_no_held_message_again() {
    let (_server, mut client) = start(Launch::trunkline(1), json!({"retention": "interest"}));
    client.add_consumer("O", "HOLDER", r#""ack_policy":"explicit""#);
    store_numbers(&mut client, "o.a", 1..4, 0);
    let narrow = json!({"name": "O", "filter_subject": "o.a", "opt_start_seq": 2});
    add(&mut client, "S", json!({"sources": [narrow]}));
    await_count(&mut client, "S", 2);
    eventually("the source has acknowledged its messages", || {
        let list = client.must("CONSUMER.LIST.O", "");
        let mut all = list["consumers"].as_array().into_iter().flatten();
        let has_acknowledged = all.any(|it| it["ack_floor"]["stream_seq"] == 3);
        require(has_acknowledged, list.to_string())
    });

    update(&mut client, "S", json!({"sources": [{"name": "O"}]}));
    store(&mut client, "o.b", &[], "4");
    await_info(&mut client, "S", |it| it["sources"][0]["seq"] == 4);
    assert_eq!(data(&mut client, "S"), numbers(2..5));
}
