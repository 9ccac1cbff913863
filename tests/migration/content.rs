//! The streams that move, and all that a client can see of them.

use super::client;
use crate::jetstream::copies::{PATIENCE, add, await_count, data, numbers, store};
use crate::support::Server;
use crate::support::jetstream::ApiClient;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const HOUR: u64 = 3_600_000_000_000;

/// Facts about all streams, messages and consumers, by names such as `a/GAPS/message 2`.
pub(super) type Picture = BTreeMap<String, Value>;

/// Makes the streams, with what nats-server 2.`minor` has.
pub(super) fn fill(server: &Server, minor: u32) {
    let a = &mut client(server, "a");
    fill_gaps(a);
    // The same names in another account.
    let b = &mut client(server, "b");
    // Version 2.10 empties a stream with a first sequence at each start.
    let first = if minor > 10 { 1000 } else { 0 };
    add(
        b,
        "GAPS",
        json!({"subjects": ["gaps.*"], "first_seq": first}),
    );
    store(b, "gaps.0", &[], "of b");
    b.store("gaps.1", &(0..=255).collect::<Vec<u8>>());
    add(b, "EMPTY", json!({}));

    add(a, "PURGED", json!({}));
    (0..3).for_each(|_| store(a, "PURGED", &[], "gone"));
    a.must("STREAM.PURGE.PURGED", "");

    add(a, "TRIMMED", json!({}));
    (0..5).for_each(|number| store(a, "TRIMMED", &[], &number.to_string()));
    a.must("STREAM.PURGE.TRIMMED", r#"{"keep":2}"#);

    // Its limit makes the blocks small, and nats-server compresses those that are full.
    add(
        a,
        "PACKED",
        json!({"compression": "s2", "max_bytes": 100_000}),
    );
    (10..50).for_each(|number| store(a, "PACKED", &[], &format!("{number} ").repeat(1000)));

    let bucket = json!({"subjects": ["$KV.b.>"], "max_msgs_per_subject": 2, "discard": "new",
        "allow_rollup_hdrs": true, "deny_delete": true, "allow_direct": true});
    add(a, "KV_b", bucket);
    (0..12).for_each(|at| store(a, &format!("$KV.b.{}", at % 3), &[], &at.to_string()));
    store(a, "$KV.b.1", &["KV-Operation: DEL"], "");
    store(
        a,
        "$KV.b.2",
        &["KV-Operation: PURGE", "Nats-Rollup: sub"],
        "",
    );

    add(a, "WORK", json!({"retention": "workqueue"}));
    (0..4).for_each(|number| store(a, "WORK", &[], &number.to_string()));
    a.add_consumer("WORK", "W", &with_acks());
    let jobs = a.fetch("WORK", "W", 3, PATIENCE);
    a.ack(&jobs[1], "+ACK");
    await_count(a, "WORK", 3);

    add(a, "ORIGIN", json!({}));
    store(a, "ORIGIN", &[], "0");
    a.add_consumer("ORIGIN", "idle", r#""filter_subject":"ORIGIN""#);
    add(a, "SOURCING", json!({"sources": [{"name": "ORIGIN"}]}));
    add(a, "MIRROR", json!({"mirror": {"name": "ORIGIN"}}));
    await_copies(a, 1);

    if minor >= 11 {
        add_timed(a, minor);
        store(a, "timed.a", &["Nats-TTL: 1h"], "mortal");
    }
    if minor >= 12 {
        schedule(a, "2200-01-01T00:00:00Z");
    }
}

fn with_acks() -> String {
    format!(r#""ack_policy":"explicit","ack_wait":{HOUR}"#)
}

/// Gaps at both ends and between. `C` waits for the ack of message 3, which it has delivered twice.
fn fill_gaps(a: &mut ApiClient) {
    add(
        a,
        "GAPS",
        json!({"subjects": ["gaps.*"], "duplicate_window": HOUR}),
    );
    for number in 1..=20 {
        let subject = format!("gaps.{}", number % 3);
        let id = format!("Nats-Msg-Id: {number}");
        store(a, &subject, &[&id], &number.to_string());
    }
    for sequence in [1, 15, 20] {
        let body = json!({"seq": sequence, "no_erase": sequence != 15});
        a.must("STREAM.MSG.DELETE.GAPS", &body.to_string());
    }
    a.add_consumer("GAPS", "C", &with_acks());
    let first = a.fetch("GAPS", "C", 3, PATIENCE);
    for (message, form) in first.iter().zip(["+ACK", "-NAK", "+ACK"]) {
        a.ack(message, form);
    }
    assert_eq!(a.fetch("GAPS", "C", 1, PATIENCE)[0].payload(), b"3");
}

pub(super) fn add_timed(a: &mut ApiClient, minor: u32) {
    let mut config = json!({"subjects": ["timed.*"], "allow_msg_ttl": true});
    if minor >= 12 {
        config["allow_msg_schedules"] = true.into();
    }
    add(a, "TIMED", config);
}

pub(super) fn schedule(a: &mut ApiClient, time: &str) {
    let when = format!("Nats-Schedule: @at {time}");
    store(
        a,
        "timed.plan",
        &[&when, "Nats-Schedule-Target: timed.due"],
        "due",
    );
}

fn await_copies(a: &mut ApiClient, count: u64) {
    for copy in ["SOURCING", "MIRROR"] {
        await_count(a, copy, count);
        assert_eq!(data(a, copy), numbers(0..count), "{copy}");
    }
}

/// Checks that the streams work on from where they were. The rounds count from 1.
pub(super) fn go_on(server: &Server, round: u64) {
    let a = &mut client(server, "a");
    let again = a.request("gaps.0", &["Nats-Msg-Id: 6"], b"again").json();
    assert_eq!(
        (&again["duplicate"], &again["seq"]),
        (&json!(true), &json!(6))
    );
    assert_eq!(a.store("PURGED", b"new")["seq"], 3 + round);
    let next = a.fetch("GAPS", "C", 1, PATIENCE).remove(0);
    assert_eq!(next.payload(), (4 + round).to_string().as_bytes());
    a.ack(&next, "+ACK");
    store(a, "ORIGIN", &[], &round.to_string());
    await_copies(a, round + 1);
}

/// Writes and removes messages, and leaves the consumers alone: nats-server saves them late.
pub(super) fn write_more(server: &Server) {
    let a = &mut client(server, "a");
    (0..2).for_each(|_| store(a, "gaps.2", &[], "late"));
    a.must("STREAM.MSG.DELETE.GAPS", r#"{"seq":17,"no_erase":true}"#);
    (0..3).for_each(|_| store(a, "$KV.b.0", &[], "late"));
    (0..15).for_each(|_| store(a, "PACKED", &[], &"late".repeat(700)));
}

pub(super) fn streams(client: &mut ApiClient) -> Vec<String> {
    let names = client.must("STREAM.NAMES", "")["streams"].take();
    serde_json::from_value::<Option<_>>(names)
        .expect("names")
        .unwrap_or_default()
}

pub(super) fn picture(server: &Server) -> Picture {
    const OF_STREAM: &str = "created state/messages state/bytes state/first_seq state/last_seq \
        state/num_subjects config/subjects config/retention config/discard config/compression \
        config/max_bytes config/max_msgs_per_subject config/duplicate_window config/allow_direct \
        config/deny_delete config/mirror/name config/sources/0/name";
    const OF_CONSUMER: &str = "created num_pending num_ack_pending num_redelivered \
        delivered/consumer_seq delivered/stream_seq ack_floor/consumer_seq ack_floor/stream_seq \
        config/ack_policy config/ack_wait config/filter_subject config/deliver_policy";
    let facts = |owner: &str, info: &Value, paths: &str| -> Picture {
        let fact = |path| {
            info.pointer(&format!("/{path}"))
                .cloned()
                .unwrap_or_default()
        };
        let paths = paths.split(' ');
        paths
            .map(|path| (format!("{owner}/{path}"), fact(path)))
            .collect()
    };
    let mut all = Picture::new();
    for user in ["a", "b"] {
        let client = &mut client(server, user);
        for stream in streams(client) {
            let owner = format!("{user}/{stream}");
            let info = client.must(&format!("STREAM.INFO.{stream}"), "");
            all.extend(facts(&owner, &info, OF_STREAM));
            let list = client.must(&format!("CONSUMER.LIST.{stream}"), "");
            for info in list["consumers"].as_array().into_iter().flatten() {
                all.extend(facts(
                    &format!("{owner}/{}", info["name"]),
                    info,
                    OF_CONSUMER,
                ));
            }
            let mut last = 0;
            for _ in 0..info["state"]["messages"].as_u64().expect("a count") {
                let body = json!({"seq": last + 1, "next_by_subj": ">"}).to_string();
                let mut answer = client.must(&format!("STREAM.MSG.GET.{stream}"), &body);
                last = answer["message"]["seq"].as_u64().expect("a sequence");
                all.insert(format!("{owner}/message {last}"), answer["message"].take());
            }
        }
    }
    all
}

#[track_caller]
pub(super) fn assert_same(found: &Picture, expected: &Picture) {
    let added = found.keys().filter(|name| !expected.contains_key(*name));
    let differences: Vec<String> = (expected.keys().chain(added))
        .map(|name| (name, [found, expected].map(|it| it.get(name))))
        .filter(|(_, [found, expected])| found != expected)
        .map(|(name, both)| (name, both.map(|it| json!(it).to_string())))
        .map(|(name, [found, expected])| format!("{name} is {found:.200}, not {expected:.200}"))
        .collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
