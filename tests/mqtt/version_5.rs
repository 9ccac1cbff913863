//! What only version 5 has.

use super::device::{DUP, Hello, PUBACK, QOS_1, RETAIN, contains, property, seconds, string};
use super::{OURS, plain};
use crate::links::nodes::each;
use crate::support::cluster::{eventually, require};
use std::time::Duration;

const MESSAGE_EXPIRY: u8 = 0x02;
const CONTENT_TYPE: u8 = 0x03;
const RESPONSE_TOPIC: u8 = 0x08;
const CORRELATION: u8 = 0x09;
const SESSION_EXPIRY: u8 = 0x11;
const WILL_DELAY: u8 = 0x18;

fn clean(id: &str) -> Hello {
    Hello::clean(id).v5(&[])
}

fn persistent(id: &str) -> Hello {
    Hello::persistent(id).v5(&[])
}

fn user(name: &str, value: &str) -> Vec<u8> {
    [property(0x26, name), string(value)].concat()
}

#[test]
fn properties_arrive_unchanged_live_queued_and_retained() {
    each(&OURS, |brand| {
        let node = plain(brand);
        let properties = [
            user("b", "1"),
            property(CONTENT_TYPE, "text/x"),
            user("a b", "\r\n"),
            user("b", "2"),
            property(RESPONSE_TOPIC, "my answers"),
            property(CORRELATION, [0, 255]),
            user("Nmqtt-Pub", "0"),
        ]
        .concat();
        let mut live = clean("live").at(&node).subscribed("a", 1);
        persistent("away").at(&node).subscribed("a", 1).leave();
        let mut client = node.subscriber(&["a"]);
        clean("p")
            .at(&node)
            .publish_with(QOS_1 | RETAIN, "a", &properties, "x");
        let mut late = clean("late").at(&node).subscribed("a", 1);
        for message in [
            live.take(),
            persistent("away").at(&node).take(),
            late.take(),
        ] {
            assert_eq!(
                (message.flags & QOS_1, message.properties),
                (QOS_1, properties.clone())
            );
        }
        let headers = client.next().headers();
        assert!(
            headers.contains("\r\nb: 1\r\nNmqtt-Content-Type: text/x\r\nb: 2\r\n"),
            "{headers}"
        );
    });
}

#[test]
fn requests_and_responses_cross_between_the_protocols() {
    let node = plain(OURS[1]);
    let mut service = node.subscriber(&["time"]);
    let mut device = clean("d")
        .at(&node)
        .subscribed("answers/d", 0)
        .subscribed("ask", 0);
    let correlation = property(CORRELATION, [1, 0, 2]);
    device.publish_with(
        0,
        "time",
        &[property(RESPONSE_TOPIC, "answers/d"), correlation.clone()].concat(),
        "?",
    );
    let request = service.next();
    service.send(&request.reply, "", &["Zone: UTC"], b"noon");
    let response = device.take();
    assert_eq!([response.topic, response.payload], ["answers/d", "noon"]);
    assert!(
        contains(&response.properties, &correlation)
            && contains(&response.properties, &user("Zone", "UTC"))
    );

    service.send("ask", "time", &[], b"?");
    assert_eq!(device.take().properties, property(RESPONSE_TOPIC, "time"));
}

#[test]
fn options_and_identifiers_of_subscriptions_hold() {
    let node = plain(OURS[1]);
    for hello in [clean("c"), persistent("p")] {
        let mut other = clean("other").at(&node);
        other.publish(QOS_1 | RETAIN, "as/published", "old");
        let mut device = hello.at(&node);
        // No local; then retain as published, and no retained messages.
        device.subscribe_with("own", 1 | 0x04, &[]);
        device.subscribe_with("as/published", 1 | 0x08 | 0x20, &[0x0b, 42]);
        device.publish(QOS_1, "own", "mine");
        other.publish(QOS_1, "own", "theirs");
        other.publish(QOS_1 | RETAIN, "as/published", "new");
        assert_eq!(device.take().payload, "theirs");
        let message = device.take();
        assert_eq!(
            (message.flags, message.properties, &*message.payload),
            (QOS_1 | RETAIN, vec![0x0b, 42], "new")
        );
    }
}

#[test]
fn a_repeated_message_keeps_its_retain_flag_when_the_subscription_changes() {
    const NO_RETAINED: u8 = 0x20;
    const AS_PUBLISHED: u8 = 8;
    let mut node = plain(OURS[0]);
    let mut device = persistent("s").at(&node);
    let mut publisher = clean("p").at(&node);
    for (topic, before) in [("plain", 0), ("flagged", AS_PUBLISHED)] {
        device.subscribe_with(topic, 1 | before, &[]);
        publisher.publish(QOS_1 | RETAIN, topic, "x");
        assert_eq!(device.peek().flags, QOS_1 | u8::from(before != 0));
        device.subscribe_with(topic, 1 | NO_RETAINED | (before ^ AS_PUBLISHED), &[]);
    }
    node.kill();
    node.run_again();
    let mut device = persistent("s").at(&node);
    let flags = [device.take().flags, device.take().flags];
    assert_eq!(flags, [QOS_1 | DUP, QOS_1 | DUP | RETAIN]);
}

#[test]
fn no_more_messages_are_in_flight_than_the_receive_maximum() {
    let node = plain(OURS[1]);
    for hello in [Hello::clean("c"), Hello::persistent("p")] {
        let mut device = hello.v5(&[0x21, 0, 2]).at(&node).subscribed("a", 1);
        let mut publisher = clean("").at(&node);
        ["1", "2", "3"]
            .iter()
            .for_each(|payload| publisher.publish(QOS_1, "a", payload));
        let first = device.peek();
        let _ = device.peek();
        device.unsubscribe("none");
        device.send(PUBACK, &first.id.to_be_bytes());
        assert_eq!(device.peek().payload, "3");
    }
}

#[test]
fn an_alias_stands_for_its_topic() {
    let node = plain(OURS[0]);
    let mut device = clean("d").at(&node).subscribed("a/+", 0);
    for (topic, wanted) in [("a/1", "a/1"), ("", "a/1"), ("a/2", "a/2"), ("", "a/2")] {
        device.publish_with(0, topic, &[0x23, 0, 5], "");
        let message = device.take();
        assert_eq!((&*message.topic, message.properties.len()), (wanted, 0));
    }
}

#[test]
fn sessions_and_messages_expire_also_over_a_restart() {
    let mut node = plain(OURS[0]);
    let brief = Hello::persistent("brief").v5(&seconds(SESSION_EXPIRY, 1));
    brief.at(&node).subscribed("other", 1).leave();
    persistent("s").at(&node).subscribed("#", 1).leave();
    let mut publisher = clean("p").at(&node);
    publisher.publish_with(QOS_1 | RETAIN, "soon", &seconds(MESSAGE_EXPIRY, 1), "x");
    publisher.publish_with(QOS_1, "later", &seconds(MESSAGE_EXPIRY, 1000), "x");
    node.kill();
    std::thread::sleep(Duration::from_millis(2100));
    node.run_again();
    let mut device = persistent("s").at(&node);
    let message = device.take();
    let left = u32::from_be_bytes(message.properties[1..].try_into().unwrap());
    assert!(
        message.topic == "later" && (800..=998).contains(&left),
        "{message:?}"
    );
    device = device.subscribed("soon", 1);
    clean("p").at(&node).publish(QOS_1, "last", "");
    assert!(device.until_last().is_empty());
    eventually("the session ends", || {
        let device = brief.at(&node);
        let has_session = device.has_session;
        device.leave();
        std::thread::sleep(Duration::from_millis(if has_session { 1100 } else { 0 }));
        require(!has_session, "it is there")
    });
}

#[test]
fn a_delayed_will_is_dropped_if_the_device_comes_back() {
    let node = plain(OURS[1]);
    let mut watcher = clean("w").at(&node).subscribed("wills/+", 1);
    let mut old = persistent("back")
        .will("wills/back", &seconds(WILL_DELAY, 3600))
        .at(&node);
    // Its session ends with this connection, and so would the delay.
    let back = Hello::persistent("back")
        .v5(&seconds(SESSION_EXPIRY, 0))
        .at(&node);
    assert_eq!(old.await_end(), Some(0x8e));
    back.leave();
    drop(
        persistent("gone")
            .will("wills/gone", &seconds(WILL_DELAY, 1))
            .at(&node),
    );
    assert_eq!(watcher.take().topic, "wills/gone");
}

#[test]
fn a_shared_subscription_passes_on_what_a_member_leaves_behind() {
    let node = plain(OURS[1]);
    let mut first = persistent("first").at(&node).subscribed("$share/g/work", 1);
    clean("p").at(&node).publish(QOS_1, "work", "job");
    assert_eq!(first.peek().payload, "job");
    let mut second = persistent("second")
        .at(&node)
        .subscribed("$share/g/work", 1);
    first.leave();
    clean("first").at(&node).leave();
    assert_eq!(second.take().payload, "job");
}

#[test]
fn a_stopping_server_says_why() {
    let node = plain(OURS[0]);
    let mut device = clean("d").at(&node);
    node.server().signal("TERM").unwrap();
    assert_eq!(device.await_end(), Some(0x8b));
}

#[test]
fn a_device_answers_through_a_service_import() {
    let accounts = "accounts {
        A { jetstream: enabled, users: [{ user: a, password: p }], exports: [{ service: time }] }
        B { jetstream: enabled, users: [{ user: b, password: p }],
            imports: [{ service: { account: A, subject: time } }] }
    }";
    let node = super::server(OURS[0], "", accounts);
    let mut service = clean("s").login("a", "p").at(&node).subscribed("time", 0);
    let mut asker = clean("d").login("b", "p").at(&node).subscribed("answer", 0);
    asker.publish_with(0, "time", &property(RESPONSE_TOPIC, "answer"), "?");
    let request = service.take().properties;
    assert_eq!(request[0], RESPONSE_TOPIC);
    service.publish(0, str::from_utf8(&request[3..]).expect("a topic"), "noon");
    assert_eq!(asker.take().payload, "noon");
}

#[test]
fn a_resumed_session_gets_the_rest_of_its_retained_messages() {
    const RECEIVE_MAXIMUM: u8 = 0x21;
    let node = plain(OURS[1]);
    let mut publisher = clean("p").at(&node);
    let topics = Vec::from_iter((0..10).map(|number| format!("r/{number}")));
    (topics.iter()).for_each(|topic| publisher.publish(QOS_1 | RETAIN, topic, "x"));
    let hello = Hello::persistent("d").v5(&[RECEIVE_MAXIMUM, 0, 2]);
    hello.at(&node).subscribed("r/#", 1).peek();
    let mut device = hello.at(&node);
    assert_eq!(
        Vec::from_iter(topics.iter().map(|_| device.take().topic)),
        topics
    );
}
