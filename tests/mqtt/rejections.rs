//! What a device is refused, and what it is not, as by nats-server.

use super::device::{CONNACK, Hello, dial, packet, string};
use super::{OURS, plain, server};
use crate::links::nodes::{Brand, Node};
use std::io::ErrorKind;
use std::time::Duration;

/// The bcrypt hash of [`BINARY_PASSWORD`].
const HASH: &str = "$2a$04$abcdefghijklmnopqrstuu/Ilx8CoFgAE.oCO4I7xsD3Y2VTAxoPK";
const BINARY_PASSWORD: &[u8] = b"a\xff\xfe";

/// Returns the code of `CONNACK`.
fn log_in(node: &Node, password: &[u8]) -> u8 {
    let head = [string("MQTT"), vec![4, 0xc2, 0, 0]].concat();
    let body = [head, string("c"), string("u"), string(password)].concat();
    let mut raw = dial(node);
    raw.leave_pings();
    raw.send(&packet(0x10, &body)).expect("the server reads");
    let answer = raw.exactly(4).expect("an answer");
    assert_eq!(answer[0], CONNACK);
    answer[3]
}

fn check_binary_passwords(brand: Brand) {
    assert_eq!(log_in(&plain(brand), BINARY_PASSWORD), 0);
    let users = format!("authorization {{ user: u, password: {HASH:?}, timeout: 20 }}");
    let node = server(brand, "", &users);
    assert_eq!(log_in(&node, b"a\xff\xfd"), 5);
    assert_eq!(log_in(&node, BINARY_PASSWORD), 0);
}

#[test]
fn a_password_need_not_be_text() {
    check_binary_passwords(OURS[0]);
}

#[test]
fn a_password_need_not_be_text_on_nats_server() {
    check_binary_passwords(Brand::NatsServer);
}

fn check_reserved_filters(brand: Brand) {
    let node = plain(brand);
    let mut device = Hello::clean("d").at(&node);
    for filter in ["$MQTT/sub/a", "$MQTT/msgs/#", "$MQTT/#", "$MQTT/+/a"] {
        assert_eq!(device.subscribe_with(filter, 1, &[]), 0x80, "{filter}");
    }
    if node.is_trunkline() {
        assert_eq!(device.subscribe_with("$share/g/$MQTT/#", 0, &[]), 0x80);
    }
    device.subscribed("$MQTTX/a", 0);
}

#[test]
fn filters_under_the_prefix_of_the_server_are_rejected() {
    check_reserved_filters(OURS[0]);
}

#[test]
fn filters_under_the_prefix_of_the_server_are_rejected_on_nats_server() {
    check_reserved_filters(Brand::NatsServer);
}

/// The refusal comes long before `js_api_timeout`, and a reload ends it.
fn check_too_many_replicas(brand: Brand) {
    let mut node = server(brand, "stream_replicas: 3", "");
    let mut device = Hello::clean("d").say(dial(&node));
    device.raw.patience(Duration::from_secs(20));
    match device.read() {
        Ok(answer) => assert_eq!(answer, (CONNACK, vec![0, 3])),
        Err(error) => assert_ne!(error.kind(), ErrorKind::TimedOut),
    }
    node.await_log("replicas > 1 not supported in non-clustered mode");
    node.reload(&super::config("stream_replicas: 1", ""));
    Hello::clean("other").at(&node);
}

#[test]
fn more_replicas_than_servers_are_rejected() {
    check_too_many_replicas(OURS[0]);
}

#[test]
fn more_replicas_than_servers_are_rejected_on_nats_server() {
    check_too_many_replicas(Brand::NatsServer);
}
