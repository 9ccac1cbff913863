//! What a consumer remembers over a restart.

use super::{EXPLICIT, LONG, SHORT, expect_messages, expect_soon, fetch_one, fill, payloads};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;
use std::thread;
use std::time::Duration;

on_both_servers!(
    the_delay_of_a_nak_outlasts_a_restart,
    a_pause_may_last_until_the_year_10000
);

fn the_delay_of_a_nak_outlasts_a_restart(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_consumer("S", "C", &format!(r#"{EXPLICIT},"ack_wait":1000000000"#));
    fill(&mut client, "s", 2);
    let messages = client.fetch("S", "C", 2, LONG);
    client.ack(&messages[0], "-NAK 1h");
    if !server.is_trunkline() {
        // nats-server stores the state of a consumer some time after its answer.
        thread::sleep(Duration::from_secs(1));
    }
    server.restart("INT");
    let mut client = server.client();
    let again = fetch_one(&mut client);
    assert_eq!(again.payload(), b"2");
    client.ack(&again, "+ACK");
    assert!(client.fetch("S", "C", 1, SHORT).is_empty());
    assert_eq!(client.consumer("S", "C")["num_ack_pending"], 1);
}

#[test]
fn the_wait_for_an_ack_does_not_start_again() {
    let mut server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_consumer("S", "C", &format!(r#"{EXPLICIT},"ack_wait":3000000000"#));
    fill(&mut client, "s", 1);
    fetch_one(&mut client);
    server.stop("INT");
    thread::sleep(Duration::from_secs(3));
    server.start_again();
    let again = server.client().fetch("S", "C", 1, Duration::from_secs(2));
    assert_eq!(payloads(&again), ["1"]);
}

#[test]
fn an_ack_counts_for_a_delivery_just_before_a_crash() {
    for policy in ["explicit", "all"] {
        let mut server = StoringServer::start(Launch::trunkline(2));
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"],"retention":"interest""#);
        client.add_consumer("S", "C", &format!(r#""ack_policy":"{policy}""#));
        fill(&mut client, "s", 4);
        let messages = client.fetch("S", "C", 3, LONG);
        server.restart("KILL");
        let mut client = server.client();
        for message in messages.iter().rev() {
            client.ack(message, "+ACK");
        }
        expect_messages(&mut client, 1);
        assert_eq!(fetch_one(&mut client).payload(), b"4");
    }
}

/// nats-server may stop before it has stored the reset.
#[test]
fn a_late_ack_does_not_undo_a_reset() {
    let mut server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_consumer("S", "C", EXPLICIT);
    fill(&mut client, "s", 3);
    let messages = client.fetch("S", "C", 3, LONG);
    client.must("CONSUMER.RESET.S.C", "");
    server.restart("INT");
    let mut client = server.client();
    client.send(&messages[2].reply, "", &[], b"+ACK");
    assert_eq!(payloads(&client.fetch("S", "C", 3, LONG)), ["1", "2", "3"]);
}

fn a_pause_may_last_until_the_year_10000(launch: Launch) {
    const END: &str = "9999-12-31T23:59:59Z";
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    client.add_consumer("S", "C", EXPLICIT);
    let paused = client.must(
        "CONSUMER.PAUSE.S.C",
        &format!(r#"{{"pause_until":"{END}"}}"#),
    );
    assert_eq!(paused["paused"], true, "{paused}");
    fill(&mut client, "s", 1);
    server.restart("INT");
    let mut client = server.client();
    expect_soon(&mut client, "CONSUMER.INFO.S.C", "/config/pause_until", END);
    assert!(client.fetch("S", "C", 1, SHORT).is_empty());
}

/// The messages of a deleted consumer go in slices. A crash among them must not leave some behind
/// for ever.
#[test]
fn a_deletion_of_a_consumer_is_whole_or_absent_after_a_crash() {
    const MESSAGES: u64 = 30_000;
    let mut server = StoringServer::start(Launch::trunkline(1));
    for millis in [5, 30, 120] {
        let mut client = server.client();
        client.add_stream("S", r#""subjects":["s"],"retention":"interest""#);
        client.add_consumer("S", "C", EXPLICIT);
        let before = client.state("S")["messages"].as_u64().expect("a number");
        for _ in before..MESSAGES {
            client.send("s", "", &[], b"job");
        }
        expect_messages(&mut client, MESSAGES);
        client.send("$JS.API.CONSUMER.DELETE.S.C", "", &[], b"");
        thread::sleep(Duration::from_millis(millis));
        server.restart("KILL");
        let mut client = server.client();
        let is_there = client.api("CONSUMER.INFO.S.C", "")["error"].is_null();
        expect_messages(&mut client, if is_there { MESSAGES } else { 0 });
    }
}
