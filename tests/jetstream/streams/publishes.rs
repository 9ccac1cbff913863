//! Single publishes: which mistake a client hears of, and what is published again.

use super::{assert_rejected, assert_stored, store_with};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

on_both_servers!(
    a_second_republish_adds_its_headers,
    the_size_of_a_message_is_checked_before_its_headers,
);

fn a_second_republish_adds_its_headers(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("A", r#""republish":{"src":"A","dest":"B"}"#);
    client.add_stream(
        "B",
        r#""republish":{"src":"B","dest":"C","headers_only":true}"#,
    );
    client.listen("C");
    assert_stored(&store_with(&mut client, "A", &["Own: 1"], b"hello"));
    let headers = client.next().headers();
    let without_times = headers
        .lines()
        .filter(|line| !line.starts_with("Nats-Time-Stamp: "));
    let passed = |name| {
        format!("Nats-Stream: {name}|Nats-Subject: {name}|Nats-Sequence: 1|Nats-Last-Sequence: 0")
    };
    assert_eq!(
        without_times.collect::<Vec<_>>().join("|"),
        format!(
            "NATS/1.0|Own: 1|{}|{}|Nats-Msg-Size: 5|",
            passed("A"),
            passed("B")
        )
    );
}

fn the_size_of_a_message_is_checked_before_its_headers(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""max_msg_size":100"#);
    assert_stored(&store_with(&mut client, "S", &["Nats-Msg-Id: 1"], b""));
    for header in [
        "Nats-Msg-Id: 1",
        "Nats-Expected-Stream: T",
        "Nats-Rollup: sub",
    ] {
        assert_rejected(
            &store_with(&mut client, "S", &[header], &[b'x'; 150]),
            10054,
        );
    }
}

#[test]
fn the_last_sequence_of_a_pattern_is_found_among_many_subjects() {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"],"storage":"memory""#);
    let long = "x".repeat(1000);
    for number in 0..10_000 {
        client.send(&format!("s.{long}{number}"), "", &[], b"");
    }
    let expected = [
        "Nats-Expected-Last-Subject-Sequence: 10000",
        "Nats-Expected-Last-Subject-Sequence-Subject: s.*",
    ];
    assert_stored(&store_with(&mut client, "s.a", &expected, b""));
    assert_rejected(&store_with(&mut client, "s.a", &expected, b""), 10071);
}
