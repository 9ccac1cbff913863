//! Atomic and fast batches: their limits, their gaps, and their way through an import.

use super::{COMMIT, assert_rejected, assert_stored, batched, last};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, http};
use serde_json::{Value, json};

on_both_servers!(
    the_configured_limits_of_batches_hold,
    an_advisory_tells_why_a_batch_is_given_up,
    fast_batches_work_through_an_import,
    a_ping_opens_no_fast_batch,
    a_backward_gap_is_reported,
    a_fast_batch_of_one_duplicate_names_the_first_message,
    the_required_level_of_a_batch_is_not_stored,
);

const BOTH: &str = r#""allow_atomic":true,"allow_batched":true,"allow_direct":true"#;

/// A client that hears the answers to fast batches, and a stream `S` for batches.
fn start(launch: Launch, lines: &str) -> (StoringServer, ApiClient) {
    let server = StoringServer::start_with(launch, lines);
    let mut client = server.client();
    client.add_stream("S", BOTH);
    client.listen("fast.>");
    (server, client)
}

/// Sends a message of a fast batch to `S`. `tag` is `<batch>.<flow>.<gaps>.<number>.<operation>`.
fn fast(client: &mut ApiClient, tag: &str, headers: &[&str]) {
    client.send("S", &format!("fast.{tag}.$FI"), headers, b"x");
}

fn answer(client: &mut ApiClient) -> Value {
    client.next().json()
}

fn the_configured_limits_of_batches_hold(launch: Launch) {
    let limits = "limits { batch { max_msgs: 2, max_inflight_per_stream: 2, \
                  max_inflight_total: 3, timeout: \"1m\" } }";
    let (server, mut client) = start(launch, limits);
    client.add_stream("T", BOTH);
    for id in ["a", "b"] {
        assert!(batched(&mut client, "S", id, 1, &[]).is_null());
        fast(&mut client, &format!("{id}.10.ok.1.0"), &[]);
        assert_eq!(answer(&mut client)["type"], "ack");
    }
    // Beside another batch, the second one hears of its first message.
    assert_eq!(answer(&mut client)["seq"], 1);
    assert_rejected(&batched(&mut client, "S", "c", 1, &[]), 10210);
    fast(&mut client, "c.10.ok.1.0", &[]);
    assert_rejected(&answer(&mut client), 10211);
    assert!(batched(&mut client, "T", "c", 1, &[]).is_null());
    assert_rejected(&batched(&mut client, "T", "d", 1, &[]), 10210);
    assert!(batched(&mut client, "S", "a", 2, &[]).is_null());
    assert_rejected(&batched(&mut client, "S", "a", 3, &[COMMIT]), 10199);
    // That batch has ended, so another stream may have one more.
    assert_stored(&batched(&mut client, "T", "d", 1, &[COMMIT]));
    let page = http::get(server.server().monitor(), "/jsz")
        .expect("a page")
        .json();
    assert_eq!(page["limits"]["max_batch_size"], 2);
    assert_eq!(page["limits"]["max_batch_timeout"], 60_000_000_000_u64);
}

fn an_advisory_tells_why_a_batch_is_given_up(launch: Launch) {
    let (_server, mut client) = start(launch, r#"limits { batch { max_msgs: 1, timeout: "2s" } }"#);
    client.listen("$JS.EVENT.ADVISORY.STREAM.BATCH_ABANDONED.S");
    let [first, second, third] = [1, 2, 3].map(|number| format!("Nats-Batch-Sequence: {number}"));
    for (reason, messages) in [
        ("large", vec![vec![&*first], vec![&*second]]),
        ("incomplete", vec![vec![&*first], vec![&*third]]),
        (
            "unsupported",
            vec![vec![&*first, "Nats-Required-Api-Level: 999"]],
        ),
        ("timeout", vec![vec![&*first]]),
    ] {
        let id = format!("Nats-Batch-Id: {reason}");
        for headers in messages {
            client.send("S", "", &[&[&*id], &headers[..]].concat(), b"");
        }
        let advisory = answer(&mut client);
        assert_eq!(
            advisory["type"],
            "io.nats.jetstream.advisory.v1.stream_batch_abandoned"
        );
        assert_eq!(advisory["stream"], "S");
        assert_eq!(
            (&advisory["batch"], &advisory["reason"]),
            (&reason.into(), &reason.into())
        );
    }
    assert_rejected(
        &batched(&mut client, "S", "timeout", 2, &["Nats-Batch-Commit: eob"]),
        10176,
    );
}

fn fast_batches_work_through_an_import(launch: Launch) {
    let accounts = "accounts {
        A { jetstream: enabled, users: [{user: a, password: p}]
            exports: [{service: S, response_type: stream}] }
        B { users: [{user: b, password: p}], imports: [{service: {account: A, subject: S}}] } }";
    let server = StoringServer::start(launch.config_line(accounts));
    let mut owner = server.client_of("a");
    owner.add_stream("S", BOTH);
    let mut client = server.client_of("b");
    client.listen("fast.>");
    for tag in ["b.2.ok.1.0", "b.2.ok.2.1", "b.2.ok.3.2"] {
        fast(&mut client, tag, &[]);
    }
    assert_eq!(
        answer(&mut client),
        json!({"type": "ack", "seq": 0, "msgs": 2})
    );
    assert_eq!(
        answer(&mut client),
        json!({"type": "ack", "seq": 2, "msgs": 2})
    );
    assert_eq!(
        answer(&mut client),
        json!({"stream": "S", "seq": 3, "batch": "b", "count": 3})
    );
    assert!(
        !last(&mut owner, "S", "S")
            .headers()
            .contains("Nats-Request-Info")
    );
}

fn a_ping_opens_no_fast_batch(launch: Launch) {
    let (_server, mut client) = start(launch, "");
    for tag in ["b.10.ok.1.4", "b.10.ok.2.1"] {
        fast(&mut client, tag, &[]);
        assert_rejected(&answer(&mut client), 10208);
    }
}

fn a_backward_gap_is_reported(launch: Launch) {
    let (_server, mut client) = start(launch, "");
    for (gaps, stored) in [("ok", 3), ("fail", 6)] {
        for place in ["1.0", "2.1", "3.1", "2.1"] {
            fast(&mut client, &format!("b.10.{gaps}.{place}"), &[]);
        }
        assert_eq!(answer(&mut client)["type"], "ack");
        assert_eq!(
            answer(&mut client),
            json!({"type": "gap", "last_seq": 4, "seq": 2})
        );
        let end = json!({"stream": "S", "seq": stored, "batch": "b", "count": 3});
        assert_eq!(answer(&mut client), end);
    }
}

fn a_fast_batch_of_one_duplicate_names_the_first_message(launch: Launch) {
    let (_server, mut client) = start(launch, "");
    fast(&mut client, "a.10.fail.1.2", &["Nats-Msg-Id: 1"]);
    assert_stored(&answer(&mut client));
    fast(&mut client, "b.10.fail.1.2", &["Nats-Msg-Id: 1"]);
    let duplicate = json!({"stream": "S", "seq": 1, "duplicate": true, "batch": "b", "count": 1});
    assert_eq!(answer(&mut client), duplicate);
}

fn the_required_level_of_a_batch_is_not_stored(launch: Launch) {
    let (_server, mut client) = start(launch, "");
    let level = "Nats-Required-Api-Level: 1";
    assert_stored(&batched(&mut client, "S", "a", 1, &[level, COMMIT]));
    assert!(!last(&mut client, "S", "S").headers().contains(level));
    fast(&mut client, "b.10.fail.1.2", &[level, "Own: 1"]);
    assert_stored(&answer(&mut client));
    let headers = last(&mut client, "S", "S").headers();
    assert!(
        !headers.contains(level) && headers.contains("Own: 1"),
        "{headers}"
    );
}

on_both_servers!(
    a_schedule_replaces_no_message_of_its_batch,
    a_batch_cancels_its_own_schedule_over_a_plain_message,
);

fn a_batch_cancels_its_own_schedule_over_a_plain_message(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let fields = r#""subjects":["s.*"],"allow_atomic":true,"allow_msg_schedules":true"#;
    client.add_stream("S", fields);
    client.request("s.a", &[], b"plain");

    let schedule = [
        "Nats-Batch-Id: b",
        "Nats-Batch-Sequence: 1",
        "Nats-Schedule: @at 2200-01-01T00:00:00Z",
        "Nats-Schedule-Target: s.b",
    ];
    client.request("s.a", &schedule, b"later");
    let cancellation = [
        "Nats-Batch-Id: b",
        "Nats-Batch-Sequence: 2",
        "Nats-Batch-Commit: 1",
        "Nats-Schedule-Next: purge",
        "Nats-Scheduler: s.a",
    ];
    let answer = client.request("s.c", &cancellation, b"now").json();
    assert_eq!(answer["seq"], 3, "{answer}");
    assert_eq!(client.state("S")["messages"], 1);
}

fn a_schedule_replaces_no_message_of_its_batch(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let fields = r#""subjects":["s.*"],"allow_atomic":true,"allow_msg_schedules":true"#;
    client.add_stream("S", fields);
    let first = ["Nats-Batch-Id: b", "Nats-Batch-Sequence: 1"];
    client.request("s.a", &first, b"plain");
    let last = [
        "Nats-Batch-Id: b",
        "Nats-Batch-Sequence: 2",
        "Nats-Batch-Commit: 1",
        "Nats-Schedule: @at 2200-01-01T00:00:00Z",
        "Nats-Schedule-Target: s.b",
    ];
    let answer = client.request("s.a", &last, b"later").json();
    assert_eq!(answer["error"]["err_code"], 10111, "{answer}");
    assert_eq!(client.state("S")["messages"], 0);
}
