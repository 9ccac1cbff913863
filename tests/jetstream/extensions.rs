//! Trunkline's own settings in the metadata of streams and consumers.

use crate::links::nodes::Brand::Trunkline;
use crate::links::nodes::{Node, subscribed};
use crate::support::Message;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};
use std::time::Duration;

const LONG: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(600);
const HOUR: u64 = 3_600_000_000_000;

/// Has the stream `S` with these fields.
fn start(fields: Value) -> (Node, ApiClient) {
    let node = Node::start(Trunkline(2), "one", "jetstream { @store }");
    let mut client = node.client();
    client.must("STREAM.CREATE.S", &stream(fields));
    (node, client)
}

fn stream(mut fields: Value) -> String {
    fields["name"] = json!("S");
    fields["subjects"] = json!(["s.>"]);
    fields.to_string()
}

fn define(client: &mut ApiClient, action: &str, mut config: Value) -> Value {
    config["durable_name"] = json!("C");
    config["ack_policy"] = json!("explicit");
    let request = json!({"stream_name": "S", "config": config, "action": action});
    client.api("CONSUMER.CREATE.S.C", &request.to_string())
}

fn restart(node: &mut Node) -> ApiClient {
    node.kill();
    node.run_again();
    node.client()
}

fn next(client: &mut ApiClient) -> Message {
    client.fetch("S", "C", 1, LONG).pop().expect("a delivery")
}

#[track_caller]
fn assert_none(client: &mut ApiClient) {
    let got = client.fetch("S", "C", 1, SHORT);
    assert!(got.is_empty(), "{got:?}");
}

fn await_state(client: &mut ApiClient, messages: u64, first: u64) {
    eventually("the stream has these messages", || {
        let state = client.state("S");
        require(
            state["messages"] == messages && state["first_seq"] == first,
            state,
        )
    });
}

/// The warning in the status that an info request returns.
fn warning(client: &mut ApiClient, request: &str) -> String {
    let info = client.must(request, r#"{"trunkline":true}"#);
    let text = info["trunkline"]["warning"].as_str();
    text.unwrap_or_default().to_owned()
}

#[test]
fn a_create_keeps_the_settings_and_an_update_that_drops_them_is_shown() {
    let with = |value| json!({"metadata": {"trunkline.consistent_reads": value}});
    let (node, mut client) = start(with("true"));
    let again = client.must("STREAM.CREATE.S", &stream(json!({})));
    assert_eq!(
        again["config"]["metadata"]["trunkline.consistent_reads"],
        "true"
    );
    let other = client.api("STREAM.CREATE.S", &stream(with("false")));
    assert_eq!(other["error"]["err_code"], 10058);
    for _ in 0..2 {
        client.must("STREAM.UPDATE.S", &stream(json!({})));
        let text = warning(&mut client, "STREAM.INFO.S");
        assert!(
            text.contains("has lost trunkline.consistent_reads"),
            "{text}"
        );
    }
    node.await_log("has lost trunkline.consistent_reads");
    client.must("STREAM.UPDATE.S", &stream(with("false")));
    assert_eq!(warning(&mut client, "STREAM.INFO.S"), "");

    let key = "trunkline.dead_letter_subject";
    define(&mut client, "create", json!({"metadata": {key: "dead"}}));
    assert_eq!(
        define(&mut client, "create", json!({}))["config"]["metadata"][key],
        "dead"
    );
    define(&mut client, "", json!({}));
    assert!(warning(&mut client, "CONSUMER.INFO.S.C").contains(key));
    node.await_log(&format!("has a consumer \"C\" that has lost {key}"));
}

#[test]
fn a_misspelt_setting_is_named_in_the_log_the_info_and_the_alerts() {
    let (node, mut client) = start(json!({"metadata": {"trunkline.keeplast": "true"}}));
    node.await_log("did you mean trunkline.keep_last?");
    define(
        &mut client,
        "",
        json!({"metadata": {"trunkline.orderby": "subject"}}),
    );
    let hint = "did you mean trunkline.order_by?";
    let text = warning(&mut client, "CONSUMER.INFO.S.C");
    assert!(text.ends_with(hint), "{text}");
    node.await_log(hint);
    let page = node
        .page("/jsz?streams=1&consumers=1&troubles=1")
        .to_string();
    assert!(page.contains(hint), "{page}");
}

#[test]
fn an_order_that_matches_no_message_raises_an_alert() {
    let (node, mut client) = start(json!({}));
    for (pattern, filter, lack) in [
        ("s.*.>", "s.a.b", None),
        ("subject", "", None),
        ("t.*.>", "", Some("no subject of its stream")),
        ("s.*", "s.a.b", Some("none of its filters")),
    ] {
        let config = json!({"filter_subject": filter, "metadata": {"trunkline.order_by": pattern}});
        let info = define(&mut client, "", config);
        assert!(info["error"].is_null(), "{info}");
        let page = node
            .page("/jsz?streams=1&consumers=1&troubles=1")
            .to_string();
        assert_eq!(
            page.contains("does not order messages"),
            lack.is_some(),
            "{page}"
        );
        assert!(page.contains(lack.unwrap_or_default()), "{page}");
        client.must("CONSUMER.DELETE.S.C", "");
    }
}

#[test]
fn a_setting_that_cannot_work_is_rejected_by_its_name() {
    let (_node, mut client) = start(json!({}));
    for (key, value, start) in [
        ("trunkline.nak_backoff", "true", ""),
        ("trunkline.redeliver_on_disconnect", "soon", ""),
        ("trunkline.order_by", "s.>", "order by key is invalid"),
    ] {
        let answer = define(&mut client, "", json!({"metadata": {key: value}}));
        let text = answer["error"]["description"].as_str().unwrap_or_default();
        assert!(text.contains(key) && text.starts_with(start), "{answer}");
    }
}

#[test]
fn a_plain_nak_waits_for_the_backoff() {
    let (mut node, mut client) = start(json!({}));
    let metadata = json!({"trunkline.nak_backoff": "true"});
    define(
        &mut client,
        "",
        json!({"backoff": [HOUR], "metadata": metadata}),
    );
    client.store("s.a", b"");
    for nak in ["-NAK 1ms", "-NAK"] {
        let delivery = next(&mut client);
        client.ack(&delivery, nak);
    }
    assert_none(&mut client);
    assert_none(&mut restart(&mut node));
}

#[test]
fn only_the_unanswered_messages_of_a_closed_connection_come_again() {
    let (node, mut client) = start(json!({}));
    let metadata = json!({"trunkline.redeliver_on_disconnect": "true"});
    define(
        &mut client,
        "",
        json!({"ack_wait": HOUR, "metadata": metadata}),
    );
    let mut worker = node.client();
    for (body, answer) in [("done", "+ACK"), ("later", "-NAK 1h"), ("open", "+WPI")] {
        client.store("s.a", body.as_bytes());
        let delivery = next(&mut worker);
        worker.ack(&delivery, answer);
    }
    client.store("s.a", b"passed on");
    let delivery = next(&mut worker);
    client.ack(&delivery, "-NAK");
    assert_eq!(next(&mut client).payload(), b"passed on");
    assert_none(&mut client);
    drop(worker);
    assert_eq!(next(&mut client).payload(), b"open");
    assert_none(&mut client);
}

#[test]
fn they_come_again_after_their_server_has_stopped() {
    let (mut node, mut client) = start(json!({}));
    let metadata = json!({"trunkline.redeliver_on_disconnect": "true"});
    define(
        &mut client,
        "",
        json!({"ack_wait": HOUR, "metadata": metadata}),
    );
    client.store("s.a", b"job");
    for _ in 0..8 {
        assert_eq!(next(&mut client).payload(), b"job");
        node.server().signal("TERM").expect("it runs");
        node.await_log("Server Exiting");
        client = restart(&mut node);
    }
}

#[test]
fn another_member_of_a_queue_group_gets_them() {
    let (node, mut client) = start(json!({}));
    let config = json!({"ack_wait": HOUR, "deliver_subject": "to", "deliver_group": "g",
        "metadata": {"trunkline.redeliver_on_disconnect": "1s"}});
    define(&mut client, "", config);
    let mut first = subscribed(node.client(), &["to g"]);
    client.store("s.a", b"job");
    assert_eq!(first.next().payload(), b"job");
    let mut second = subscribed(node.client(), &["to g"]);
    drop(first);
    assert_eq!(second.next().payload(), b"job");
}

#[test]
fn an_update_gets_the_ttl_of_its_key() {
    let (mut node, mut client) = start(json!({"allow_msg_ttl": true, "allow_direct": true,
        "max_msgs_per_subject": 1, "metadata": {"trunkline.renew_ttl": "true"}}));
    client.request("s.k", &["Nats-TTL: 1h"], b"");
    let mut client = restart(&mut node);
    for (headers, ttl) in [
        (&[][..], Some("1h")),
        (&["Nats-TTL: 2h"], Some("2h")),
        (&["Other: x"], Some("2h")),
        (&["KV-Operation: PURGE", "Nats-TTL: 3h"], Some("3h")),
        (&[], None),
    ] {
        client.request("s.k", headers, b"");
        let stored = client
            .request("$JS.API.DIRECT.GET.S.s.k", &[], b"")
            .headers();
        assert_eq!(
            stored.lines().find_map(|it| it.strip_prefix("Nats-TTL: ")),
            ttl
        );
    }
    client.send("s.k", "", &["Nats-TTL: 3s"], b"");
    client.store("s.k", b"");
    await_state(&mut client, 0, 9);
}

#[test]
fn max_age_spares_the_last_message_of_each_subject() {
    let with = |value| json!({"max_age": 300_000_000, "metadata": {"trunkline.keep_last": value}});
    let (mut node, mut client) = start(with("true"));
    for subject in ["s.a", "s.a", "s.b", "s.b"] {
        client.store(subject, b"");
    }
    await_state(&mut client, 2, 2);
    let mut client = restart(&mut node);
    await_state(&mut client, 2, 2);
    client.store("s.a", b"");
    await_state(&mut client, 2, 4);
    client.must("STREAM.UPDATE.S", &stream(with("false")));
    await_state(&mut client, 0, 6);
}

#[test]
fn an_answer_to_an_earlier_delivery_frees_no_key() {
    for (late, is_removed) in [
        ("-NAK", false),
        ("+ACK", false),
        ("+TERM", false),
        ("-NAK", true),
    ] {
        let (_node, mut client) = start(json!({}));
        let metadata = json!({"trunkline.order_by": "subject"});
        define(
            &mut client,
            "",
            json!({"ack_wait": HOUR, "max_deliver": 2, "metadata": metadata}),
        );
        client.store("s.a", b"1");
        client.store("s.a", b"2");
        let first = next(&mut client);
        client.ack(&first, "-NAK");
        let second = next(&mut client);
        if is_removed {
            client.must("STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
        }
        client.ack(&first, late);
        assert_none(&mut client);
        client.ack(&second, "+ACK");
        assert_eq!(next(&mut client).payload(), b"2");
    }
}

#[test]
fn a_blocked_key_gets_all_that_a_wider_filter_lets_through() {
    let (_node, mut client) = start(json!({}));
    let with =
        |filter| json!({"filter_subject": filter, "metadata": {"trunkline.order_by": "s.*.>"}});
    define(&mut client, "", with("s.*.odd"));
    for number in 1..=5_u8 {
        client.store(["s.k.even", "s.k.odd"][usize::from(number % 2)], &[number]);
    }
    let mut held = next(&mut client);
    assert_none(&mut client);
    define(&mut client, "update", with("s.>"));
    for number in 2..=5 {
        client.ack(&held, "+ACK");
        held = next(&mut client);
        assert_eq!(held.payload(), [number]);
    }
}
