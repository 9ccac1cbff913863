//! What is refused, what the info shows, and what keys cost.

use super::super::{LONG, expect_messages, fetch_one};
use super::{EXPLICIT, INFO, configure, expect, expect_numbers, number_of, publish, start};
use crate::support::http::get;
use crate::support::jetstream::StoringServer;
use crate::support::wait_until;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::time::Duration;

const NEEDS_EXPLICIT_ACKS: u64 = 10_229;
const INVALID: u64 = 10_230;

fn ordered_by(pattern: &str) -> Value {
    json!({"metadata": {"trunkline.order_by": pattern}})
}

#[track_caller]
fn assert_invalid(answer: &Value) {
    assert_eq!(answer["error"]["err_code"], INVALID, "{answer}");
    let description = answer["error"]["description"].to_string();
    assert!(description.contains("trunkline.order_by"), "{answer}");
}

#[test]
fn settings_that_cannot_work_are_rejected() {
    let (_server, mut client) = start(json!({}), json!({}));
    client.must("CONSUMER.DELETE.S.C", "");
    for policy in ["none", "all"] {
        let answer = configure(&mut client, json!({ "ack_policy": policy }));
        assert_eq!(answer["error"]["err_code"], NEEDS_EXPLICIT_ACKS, "{answer}");
    }
    let of_bytes = |bytes: usize| format!("s.*.{}", "x".repeat(bytes - 4));
    let too_long = of_bytes(1025);
    for pattern in [
        "", "s.a", "s.>", "s.a*", "s..*", "s.>.*", "s.* x", &too_long,
    ] {
        assert_invalid(&configure(&mut client, ordered_by(pattern)));
    }
    assert_invalid(&configure(&mut client, json!({"max_ack_pending": -1})));
    assert_eq!(client.state("S")["consumer_count"], 0);
    let answer = configure(&mut client, ordered_by(&of_bytes(1024)));
    assert!(answer["error"].is_null(), "{answer}");
}

#[test]
fn an_update_cannot_add_change_or_remove_the_setting() {
    let (_server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.y");
    expect(&mut client, &[1]);
    let without = json!({"metadata": {}});
    for fields in [
        ordered_by("subject"),
        without.clone(),
        json!({"max_ack_pending": -1}),
    ] {
        assert_invalid(&configure(&mut client, fields));
    }
    let answer = configure(&mut client, json!({"max_ack_pending": 7}));
    assert_eq!(answer["config"]["max_ack_pending"], 7, "{answer}");
    expect(&mut client, &[]);

    client.must("CONSUMER.DELETE.S.C", "");
    assert!(configure(&mut client, without)["error"].is_null());
    assert_invalid(&configure(&mut client, json!({})));
    expect(&mut client, &[1, 2]);
}

#[test]
fn the_info_names_the_ten_keys_that_are_blocked_longest() {
    const KEYS: u64 = 12;
    let (_server, mut client) = start(json!({}), json!({}));
    let info = client.consumer("S", "C");
    assert!(info["num_deferred"].is_null(), "{info}");
    assert_eq!(info["order_by"]["pattern"], "s.*.>", "{info}");

    // The server's clock for waits may differ a little from the time of day.
    let slack = Duration::from_secs(1);
    let began = Timestamp::now() - slack;
    let mut firsts = Vec::new();
    for key in 0..KEYS {
        publish(&mut client, &format!("k{key}.x"));
        firsts.push(fetch_one(&mut client));
    }
    let ended = Timestamp::now() + slack;
    for key in 0..KEYS {
        (0..=key).for_each(|_| publish(&mut client, &format!("k{key}.y")));
    }
    // A redelivery does not make a key younger.
    client.ack(&firsts[0], "-NAK");
    expect(&mut client, &[1]);
    let deferred = KEYS * (KEYS + 1) / 2;
    expect_numbers(&mut client, [deferred, deferred, KEYS], [0, KEYS]);

    let mut order = client.consumer("S", "C")["order_by"].take();
    let entries = order["longest_blocked"].as_array_mut().expect("a list");
    for entry in entries {
        let since = entry.as_object_mut().and_then(|it| it.remove("since"));
        let since: Option<Timestamp> = since.and_then(|it| it.as_str()?.parse().ok());
        assert!(
            since.is_some_and(|it| (began..=ended).contains(&it)),
            "{since:?}"
        );
    }
    let longest = (0..10).map(|key| {
        let deliveries = if key == 0 { 2 } else { 1 };
        json!({
            "key": format!("s.k{key}.>"), "stream_seq": key + 1, "deliveries": deliveries,
            "num_deferred": key + 1,
        })
    });
    let longest = Vec::from_iter(longest);
    let expected = json!({"pattern": "s.*.>", "blocked_keys": KEYS, "longest_blocked": longest});
    assert_eq!(order, expected);
}

#[test]
fn the_status_confirms_the_setting_and_the_configuration_may_be_sent_back() {
    const WITH_STATUS: &str = r#"{"trunkline":true}"#;
    let (_server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.x a.x");
    let first = expect(&mut client, &[1]);
    expect_numbers(&mut client, [2, 2, 1], [0, 1]);
    let info = client.must(INFO, WITH_STATUS);
    assert_eq!(info["trunkline"]["order_by"]["pattern"], "s.*.>", "{info}");
    assert_eq!(info["trunkline"]["num_deferred"], 2, "{info}");

    client.ack(&first[&1], "+ACK");
    expect(&mut client, &[2]);
    for action in ["create", "update"] {
        let request = json!({"stream_name": "S", "config": info["config"], "action": action});
        client.must("CONSUMER.CREATE.S.C", &request.to_string());
        assert_eq!(
            client.must(INFO, WITH_STATUS)["trunkline"]["num_deferred"],
            1
        );
    }

    client.add_consumer("S", "PLAIN", EXPLICIT);
    let plain = client.must("CONSUMER.INFO.S.PLAIN", WITH_STATUS);
    assert_eq!(plain["trunkline"], json!({"num_deferred": 0}));
    assert_eq!(client.fetch("S", "PLAIN", 3, LONG).len(), 3);
}

#[test]
fn a_reset_starts_again() {
    let (_server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.x b.x a.x b.x");
    let first = expect(&mut client, &[1, 3]);
    client.ack(&first[&3], "+ACK");
    client.must("CONSUMER.RESET.S.C", "");
    let again = expect(&mut client, &[1, 3]);
    assert_eq!(number_of(&again[&1], 2), 1, "the consumer sequence");
    expect_numbers(&mut client, [3, 3, 2], [0, 3]);
    client.must("CONSUMER.RESET.S.C", r#"{"seq":4}"#);
    expect(&mut client, &[4, 5]);
    expect_numbers(&mut client, [0, 0, 2], [3, 5]);
}

fn asset_bytes(server: &StoringServer) -> f64 {
    let page = get(server.server().monitor(), "/metrics").expect("the server replies");
    let page = String::from_utf8(page.body).expect("text");
    let mut lines = page.lines();
    let line = lines.find(|line| line.starts_with("trunkline_store_asset_bytes{"));
    let value = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
    value.expect("the page has the figure")
}

#[test]
fn keys_count_towards_max_asset_memory() {
    const KEYS: u32 = 2_000;
    let [plain, ordered] = [json!({}), json!({"trunkline.order_by": "s.*.>"})].map(|metadata| {
        let fields = json!({"max_ack_pending": KEYS, "metadata": metadata});
        let (server, mut client) = start(json!({}), fields);
        for key in 0..KEYS {
            client.send(&format!("s.{key:0100}.x"), "", &[], b"");
        }
        expect_messages(&mut client, KEYS.into());
        let count = KEYS as usize;
        assert_eq!(client.fetch("S", "C", count, LONG).len(), count);
        server
    });
    // No key takes less than a number.
    let least = f64::from(KEYS) * 8.0;
    let more = || asset_bytes(&ordered) - asset_bytes(&plain);
    assert!(wait_until(LONG, || more() >= least), "{} bytes", more());
}
