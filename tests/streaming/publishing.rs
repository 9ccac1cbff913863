//! Channels, and what a publish stores in them.

use super::rejected;
use crate::support::Launch;
use crate::support::streaming::*;
use std::time::{SystemTime, UNIX_EPOCH};

on_both_streaming_servers!(
    a_delivery_has_what_was_published,
    acks_reach_the_subject_that_libraries_choose,
    each_channel_counts_from_1,
    channels_are_no_core_subjects,
    publishes_in_flight_keep_their_order,
    a_repeated_guid_is_stored_again,
    the_connection_id_names_the_publisher,
    invalid_publishes_are_refused,
    names_that_differ_in_case_are_refused,
    channels_may_have_odd_names,
);

const INVALID: &str = "stan: invalid publish request";

fn now_ns() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(now.expect("after 1970").as_nanos()).expect("before 2262")
}

fn a_delivery_has_what_was_published(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let subscription = client.subscribe(all_of("orders.eu"));
    let all_bytes: Vec<u8> = (0..=255).collect();
    let like_headers = b"NATS/1.0\r\nNats-Rollup: all\r\n\r\n".to_vec();
    let cases = [
        (all_bytes, "answer.here"),
        (Vec::new(), ""),
        (like_headers, ""),
        (vec![b'x'; 1_000_000], ""),
    ];
    for (sequence, (data, reply)) in (1..).zip(cases) {
        let mut message = client.message("orders.eu", &data);
        message.reply = reply.to_owned();
        assert_eq!(client.publish_on("orders.eu", &message), Ok(()));
        let delivery = client.next(&subscription);
        assert!((delivery.timestamp - now_ns()).abs() < 60_000_000_000);
        let expected = Delivery {
            sequence,
            channel: "orders.eu".into(),
            reply: reply.into(),
            data,
            timestamp: delivery.timestamp,
            is_redelivered: false,
            redelivery_count: 0,
        };
        assert!(delivery == expected, "message {sequence}");
    }
}

fn acks_reach_the_subject_that_libraries_choose(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.raw.subscribe("_STAN.acks.mine");
    let message = client.message("a", "");
    let subjects = "_STAN.pub.test-cluster.a _STAN.acks.mine";
    client.raw.publish(subjects, &message.encode_to_vec());
    let ack = client.answer::<PublishAck>("_STAN.acks.mine");
    assert_eq!(
        ack.map(|it| (it.guid, it.error)),
        Ok((message.guid, String::new()))
    );
}

fn each_channel_counts_from_1(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let channels = ["a", "a.b", "a.b.c", "b"];
    for round in ["first", "second"] {
        for channel in channels {
            client.publish(channel, format!("{round} of {channel}"));
        }
    }
    for channel in channels {
        let subscription = client.subscribe(all_of(channel));
        for (sequence, round) in [(1, "first"), (2, "second")] {
            let delivery = client.next(&subscription);
            assert_eq!(delivery.sequence, sequence);
            assert_eq!(delivery.data, format!("{round} of {channel}").as_bytes());
        }
    }
}

fn channels_are_no_core_subjects(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut core = server.server().join(r#"{"verbose":false}"#);
    core.subscribe("a");
    let mut client = server.client("me");
    client.publish("a", "stored");
    core.publish("a", b"core");
    assert_eq!(core.message().expect("a message").body, b"core");
    client.publish("a", "stored too");
    let subscription = client.subscribe(all_of("a"));
    assert_eq!(client.next(&subscription).data, b"stored");
    assert_eq!(client.next(&subscription).data, b"stored too");
}

/// The first ones arrive while the channel is being created.
fn publishes_in_flight_keep_their_order(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let mut sent = Vec::new();
    for number in 1..=2000 {
        let message = client.message("a", number.to_string());
        let reply = client.begin("_STAN.pub.test-cluster.a", &message.encode_to_vec());
        sent.push((reply, message.guid));
    }
    for (reply, guid) in sent {
        let error = String::new();
        assert_eq!(client.answer(&reply), Ok(PublishAck { guid, error }));
    }
    let subscription = client.subscribe(all_of("a"));
    for number in 1..=2000 {
        let delivery = client.next(&subscription);
        assert_eq!(delivery.sequence, number);
        assert_eq!(delivery.data, number.to_string().as_bytes());
        client.ack(&subscription, number);
    }
}

fn a_repeated_guid_is_stored_again(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let message = client.message("a", "same");
    assert_eq!(client.publish_on("a", &message), Ok(()));
    assert_eq!(client.publish_on("a", &message), Ok(()));
    let subscription = client.subscribe(all_of("a"));
    assert_eq!(client.take(&subscription, 2), [1, 2]);
}

fn the_connection_id_names_the_publisher(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let mut message = client.message("a", "");
    message.client_id = "other".into();
    assert_eq!(client.publish_on("a", &message), Ok(()));
    message.connection_id.clear();
    assert_eq!(client.publish_on("a", &message), rejected(INVALID));
    message.client_id = "me".into();
    assert_eq!(client.publish_on("a", &message), Ok(()));
    message.connection_id = b"other".to_vec();
    assert_eq!(client.publish_on("a", &message), rejected(INVALID));
}

fn invalid_publishes_are_refused(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let mut message = client.message("a", "");
    message.guid.clear();
    assert_eq!(client.publish_on("a", &message), rejected(INVALID));
    for channel in ["a*", "a.*", "a.>", "a>b", "a/b"] {
        let outcome = client.try_publish(channel, "");
        assert_eq!(outcome, rejected(INVALID), "{channel}");
    }
    for channel in ["", ".", ".a", "a.", "a..b"] {
        let message = client.message(channel, "");
        let outcome = client.publish_on("a", &message);
        assert_eq!(outcome, rejected(INVALID), "{channel:?}");
    }
    client.publish("a", "first");
    let subscription = client.subscribe(all_of("a"));
    assert_eq!(client.next(&subscription).data, b"first");
}

fn names_that_differ_in_case_are_refused(launch: Launch) {
    let mut server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("A", "");
    let rejection = rejected(
        r#"rejecting channel "a" because channel "A" alreay exists (different cases not allowed)"#,
    );
    assert_eq!(client.try_publish("a", ""), rejection);
    assert_eq!(client.try_subscribe(all_of("a")).map(drop), rejection);
    server.restart("INT");
    assert_eq!(server.client("next").try_publish("a", ""), rejection);
}

fn channels_may_have_odd_names(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let long = ["x".repeat(240) + "1", "x".repeat(240) + "2"];
    let odd = ["a.b", "a~b", "a%7Eb", "gr\u{fc}n", "a\\b", "$a", "a:b", "_"];
    for channel in odd.into_iter().chain(long.iter().map(String::as_str)) {
        client.publish(channel, channel);
        let subscription = client.subscribe(named(channel, channel, ""));
        let delivery = client.next(&subscription);
        assert_eq!((delivery.sequence, &*delivery.channel), (1, channel));
        assert_eq!(delivery.data, channel.as_bytes());
    }
}
