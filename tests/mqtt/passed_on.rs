//! The headers of a device's message give no power to a NATS client that passes them on, and those
//! that the server adds take no message beyond a limit.

use super::device::{Hello, QOS_1, QOS_2, RETAIN, property};
use super::{OURS, plain, server};
use crate::links::nodes::{Brand, Node};
use crate::support::Message;

const RESPONSE_TOPIC: u8 = 0x08;
const FULL_STREAM: &str = r#""subjects":["full"],"max_msgs":1,"discard":"new""#;

/// The header lines of a device's message, as a NATS client gets them.
fn headers_of_device(node: &Node, flags: u8) -> Vec<String> {
    let mut service = node.subscriber(&["in"]);
    let mut device = Hello::persistent("device").at(node);
    device.publish(flags, "in", "x");
    let headers = service.next().headers();
    let lines = headers.lines().filter_map(|line| line.split_once(':'));
    lines
        .map(|(name, value)| format!("{name}: {value}"))
        .collect()
}

fn pass_on(node: &Node, subject: &str, headers: &[String]) -> Message {
    let headers = Vec::from_iter(headers.iter().map(String::as_str));
    node.client().request(subject, &headers, b"x")
}

fn check_streams_answer_for_themselves(brand: Brand) {
    let node = plain(brand);
    let mut client = node.client();
    client.add_stream("OPEN", r#""subjects":["open"]"#);
    client.add_stream("FULL", FULL_STREAM);
    client.store("full", b"x");
    let of_devices = [QOS_1, QOS_2, RETAIN].map(|flags| headers_of_device(&node, flags));
    let of_nats_server = vec!["Nmqtt-Pub: 1".to_owned()];
    for headers in of_devices.iter().chain([&of_nats_server]) {
        assert_eq!(pass_on(&node, "open", headers).json()["stream"], "OPEN");
        let rejection = pass_on(&node, "full", headers).json();
        assert_eq!(rejection["error"]["err_code"], 10077, "{rejection}");
        assert_eq!(pass_on(&node, "missing", headers).status(), Some(503));
    }
}

#[test]
fn streams_answer_for_themselves() {
    check_streams_answer_for_themselves(OURS[1]);
}

#[test]
fn streams_answer_for_themselves_on_nats_server() {
    check_streams_answer_for_themselves(Brand::NatsServer);
}

#[test]
fn such_a_message_reaches_a_persistent_session_once_and_is_not_retained() {
    let node = plain(OURS[1]);
    let headers = headers_of_device(&node, QOS_1 | RETAIN);
    let headers = Vec::from_iter(headers.iter().map(String::as_str));
    let mut device = Hello::persistent("s").at(&node).subscribed("+", 1);
    assert_eq!(device.take().topic, "in");
    let mut client = node.client();
    for subject in ["out", "in"] {
        client.send(subject, "", &headers, b"");
    }
    client.send("last", "", &["Nmqtt-Pub: 1"], b"");
    assert_eq!(device.until_last(), ["out", "in"]);
    client.send("other", "", &headers, b"x");
    assert_eq!(device.take().topic, "other");
    let mut late = Hello::clean("late").at(&node).subscribed("+", 0);
    client.send("last", "", &[], b"");
    assert_eq!(late.until_last(), ["in"]);
}

#[test]
fn a_consumer_delivers_the_message_of_a_device_to_a_persistent_session() {
    let node = plain(OURS[0]);
    let mut client = node.client();
    client.add_stream("S", r#""subjects":["in"]"#);
    Hello::clean("p").at(&node).publish(QOS_1, "in", "x");
    let mut device = Hello::persistent("s").at(&node).subscribed("out", 1);
    client.add_consumer("S", "c", r#""deliver_subject":"out""#);
    assert_eq!(device.take().payload, "x");
}

#[test]
fn the_mark_of_the_session_store_takes_no_message_beyond_max_payload() {
    let node = server(OURS[0], "", "max_payload: 1000");
    let _device = Hello::persistent("s").at(&node).subscribed("a", 1);
    let answer = node.client().request("a", &["Nmqtt-Pub: 1"], &[b'x'; 970]);
    assert_eq!(answer.json()["error"]["err_code"], 10054);
}

#[test]
fn a_request_of_qos_2_from_a_persistent_session_has_its_reply_subject() {
    let node = plain(OURS[1]);
    let mut service = node.subscriber(&["time"]);
    let hello = Hello::persistent("d").v5(&[]);
    let mut device = hello.at(&node).subscribed("answer", 0);
    let response_topic = property(RESPONSE_TOPIC, "answer");
    for properties in [vec![], property(0x09, "correlation")] {
        let properties = [&response_topic[..], &properties].concat();
        device.publish_with(QOS_2, "time", &properties, "?");
        let request = service.next();
        assert_ne!(request.reply, "");
        service.send(&request.reply, "", &[], b"noon");
        assert_eq!(device.take().payload, "noon");
    }
}
