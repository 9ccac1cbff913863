//! A damaged record of a configuration or of a consumer is never taken for an absent or an older
//! one, and costs no message.

use super::tools::{PATIENCE, await_health, health, segments, sequence_in, store_check};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, http, wait_until};
use std::fs;
use std::time::Duration;

const CONSUMER_OFFLINE: u64 = 10195;
const EXPLICIT: &str = r#""ack_policy":"explicit""#;

/// Changes the first segment of the stream `S`.
fn change(server: &StoringServer, change: impl FnOnce(&mut [u8])) {
    let file = &segments(server.store(), "S")[0];
    let mut bytes = fs::read(file).expect("a segment");
    change(&mut bytes);
    fs::write(file, bytes).expect("a segment");
}

/// The offset and the length of each record of this kind and name.
fn records(bytes: &[u8], kind: u8, name: &str) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    let mut at = 64;
    while let Some(length) = bytes[at..].first_chunk().map(|le| u32::from_le_bytes(*le))
        && length > 0
    {
        let own = &bytes[at + 32..][..usize::from(bytes[at + 10])];
        if bytes[at + 8] == kind && own == name.as_bytes() {
            found.push((at, length as usize));
        }
        at += length as usize;
    }
    found
}

/// Flips one bit at `offset` of the last whole value of a state.
fn flip_value(server: &StoringServer, name: &str, offset: usize) {
    change(server, |bytes| {
        let (at, _) = records(bytes, 3, name).pop().expect("a value");
        bytes[at + offset] ^= 1;
    });
}

fn publish(client: &mut ApiClient, subject: &str, count: usize) {
    for _ in 0..count {
        assert!(client.store(subject, b"message")["error"].is_null());
    }
}

fn update(client: &mut ApiClient, fields: &str) {
    let config = format!(r#"{{"name":"S","subjects":["s.*"],{fields}}}"#);
    client.must("STREAM.UPDATE.S", &config);
}

fn is_unhealthy(server: &StoringServer, because: &str) {
    let health = health(server.server());
    let error = health["error"].as_str().unwrap_or_default();
    assert!(error.contains(because), "{health}");
}

/// A stopped server whose stream has had this limit until an update, and has 20 messages.
fn with_lifted(limit: &str) -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", &format!(r#""subjects":["s.*"],{limit}"#));
    update(&mut client, r#""description":"without limits""#);
    publish(&mut client, "s.a", 20);
    server.stop("INT");
    server
}

#[test]
fn a_limit_that_a_damaged_update_has_lifted_removes_nothing() {
    // In the length, the kind, the name and the content.
    for (limit, offset) in [
        (r#""max_msgs":3"#, 0),
        (r#""max_msgs_per_subject":3"#, 8),
        (r#""max_age":100000000"#, 32),
        (r#""retention":"interest""#, 50),
    ] {
        let mut server = with_lifted(limit);
        flip_value(&server, ".", offset);
        let (code, report) = store_check(server.store());
        assert!(
            code == Some(1) && report.contains("its configuration"),
            "{report}"
        );
        std::thread::sleep(Duration::from_millis(100));
        for messages in [21, 22] {
            server.start_again();
            let mut client = server.client();
            publish(&mut client, "s.a", 1);
            assert_eq!(client.state("S")["messages"], messages, "{limit}");
            is_unhealthy(&server, "update the stream");
            server.stop("KILL");
        }
        server.start_again();
        update(&mut server.client(), r#""max_msgs":10"#);
        for _ in 0..2 {
            assert_eq!(server.client().state("S")["messages"], 10);
            await_health(server.server());
            server.restart("KILL");
        }
    }
}

#[test]
fn a_doubt_outlasts_the_damaged_file() {
    let mut server = with_lifted(r#""max_msgs":3"#);
    let first = segments(server.store(), "S").remove(0);
    change(&server, |bytes| {
        let (at, length) = records(bytes, 3, ".")[1];
        bytes[at..at + length].fill(0);
    });
    server.start_again();
    let mut client = server.client();
    client.must("STREAM.PURGE.S", "");
    let is_gone = crate::support::wait_until(PATIENCE, || {
        publish(&mut client, "s.a", 1);
        client.must("STREAM.PURGE.S", "");
        !first.exists()
    });
    assert!(is_gone);
    for _ in 0..2 {
        server.restart("INT");
    }
    let mut client = server.client();
    publish(&mut client, "s.a", 5);
    assert_eq!(client.state("S")["messages"], 5);
    is_unhealthy(&server, "update the stream");
}

#[test]
fn a_damaged_message_leaves_limits_and_health_as_they_are() {
    for offset in [0, 8, 20, 40] {
        let mut server = with_lifted(r#""max_msgs":3"#);
        change(&server, |bytes| {
            let (at, _) = records(bytes, 1, "s.a")[5];
            bytes[at + offset] ^= 2;
        });
        server.start_again();
        assert_eq!(server.client().state("S")["messages"], 19);
        await_health(server.server());
    }
}

#[test]
fn a_damaged_consumer_is_offline_and_its_messages_are_kept() {
    for (state, is_updated, is_deleted) in [
        ("c.", false, true),
        ("c.", true, false),
        ("c", false, false),
    ] {
        let mut server = StoringServer::start(Launch::trunkline(1));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s.*"],"retention":"interest""#);
        client.add_consumer(
            "S",
            "other",
            &format!(r#"{EXPLICIT},"filter_subject":"s.a""#),
        );
        client.add_consumer("S", "c", EXPLICIT);
        if is_updated {
            client.add_consumer("S", "c", &format!(r#"{EXPLICIT},"max_deliver":9"#));
        }
        publish(&mut client, "s.a", 3);
        server.stop("INT");
        flip_value(&server, state, 34);
        server.start_again();
        let mut client = server.client();
        for message in client.fetch("S", "other", 3, PATIENCE) {
            client.ack(&message, "+ACK");
        }
        publish(&mut client, "s.b", 2);
        for _ in 0..2 {
            let mut client = server.client();
            assert_eq!(client.state("S")["messages"], 5);
            let info = client.api("CONSUMER.INFO.S.c", "");
            assert_eq!(info["error"]["err_code"], CONSUMER_OFFLINE, "{info}");
            is_unhealthy(&server, r#"consumer "c""#);
            assert!(server.server().logs_within(r#"Consumer "c""#, PATIENCE));
            server.restart("INT");
        }
        let mut client = server.client();
        if is_deleted {
            client.must("CONSUMER.DELETE.S.c", "")
        } else {
            client.add_consumer("S", "c", EXPLICIT)
        };
        for _ in 0..2 {
            await_health(server.server());
            let left = if is_deleted { 0 } else { 5 };
            assert_eq!(server.client().state("S")["messages"], left);
            server.restart("KILL");
        }
    }
}

#[test]
fn a_consumer_skips_no_message_whose_delivery_was_in_a_gap() {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"],"retention":"workqueue""#);
    client.add_consumer("S", "c", EXPLICIT);
    publish(&mut client, "s.a", 10);
    assert_eq!(client.fetch("S", "c", 5, PATIENCE).len(), 5);
    server.restart("INT");
    let mut client = server.client();
    let sixth = client.fetch("S", "c", 1, PATIENCE).remove(0);
    client.ack(&sixth, "+ACK");
    server.stop("INT");
    change(&server, |bytes| {
        let (at, length) = records(bytes, 4, "c")[0];
        bytes[at..at + length].fill(0);
    });
    server.start_again();
    assert!(server.server().logs_within(r#"Consumer "c""#, PATIENCE));
    let messages = server.client().fetch("S", "c", 9, PATIENCE);
    let sequences: Vec<u64> = messages.iter().map(|one| sequence_in(&one.reply)).collect();
    assert_eq!(sequences, [1, 2, 3, 4, 5, 7, 8, 9, 10]);
}

/// A stopped server whose stream had three messages, and in which the bits `mask` are flipped in
/// the record that removes the second.
fn with_damaged_removal(mask: u8) -> StoringServer {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"]"#);
    publish(&mut client, "s.a", 3);
    client.must("STREAM.MSG.DELETE.S", r#"{"seq":2,"no_erase":true}"#);
    server.stop("INT");

    change(&server, |bytes| {
        let (at, _) = records(bytes, 2, "").pop().expect("a removal");
        bytes[at + 32] ^= mask;
    });
    server
}

#[test]
fn a_flipped_bit_in_a_removal_brings_no_message_back() {
    let mut server = with_damaged_removal(1);
    server.start_again();
    let mut client = server.client();
    let answer = client.api("STREAM.MSG.GET.S", r#"{"seq":2}"#);
    assert_eq!(answer["error"]["err_code"], 10037, "{answer}");
    assert_eq!(client.state("S")["messages"], 2);
}

#[test]
fn a_destroyed_removal_is_reported() {
    const TEXT: &str = "removed messages may have come back";
    let mut server = with_damaged_removal(0x0f);
    let (code, report) = store_check(server.store());
    assert!(code == Some(1) && report.contains(TEXT), "{report}");

    server.start_again();
    assert_eq!(server.client().state("S")["messages"], 3);
    assert!(server.server().logs_within(TEXT, PATIENCE));
    assert!(wait_until(PATIENCE, || {
        let metrics = http::get(server.server().monitor(), "/metrics");
        metrics.is_ok_and(|page| page.text().contains(r#"kind="damaged_files""#))
    }));
}
