//! New settings count for messages that are retained already, and for devices that are connected.

use super::device::{Hello, QOS_1, QOS_2, RETAIN};
use super::{OURS, config, server};
use std::time::Duration;

#[test]
fn a_retained_message_needs_the_permission_of_its_publisher() {
    let users = |more: &str| {
        format!("authorization {{ timeout: 60, users: [{{ user: b, password: p }}, {more}] }}")
    };
    let mut node = server(OURS[1], "", &users("{ user: a, password: p }"));
    let mut publisher = Hello::clean("p").login("a", "p").at(&node);
    for topic in ["one", "two"] {
        publisher.publish(RETAIN | QOS_1, topic, topic);
    }
    for (user, count) in [
        ("{ user: a, password: p, permissions { publish: two } }", 1),
        ("", 0),
    ] {
        node.reload(&config("", &users(user)));
        let mut device = Hello::clean("s")
            .login("b", "p")
            .at(&node)
            .subscribed("#", 0);
        device.publish(0, "last", "last");
        assert_eq!(device.until_last().len(), count);
    }
}

#[test]
fn no_retained_message_is_sent_with_a_qos_that_is_rejected() {
    let mut node = server(OURS[1], "", "");
    Hello::clean("p")
        .at(&node)
        .publish(RETAIN | QOS_2, "t", "x");
    node.kill();
    node.run(&config("reject_qos2_publish: true", ""));
    for (qos, count) in [(2, 0), (1, 1)] {
        let mut device = Hello::clean("s").at(&node).subscribed("#", qos);
        Hello::clean("p").at(&node).publish(0, "last", "last");
        assert_eq!(device.until_last().len(), count);
    }
}

#[test]
fn connected_devices_get_a_new_max_ack_pending() {
    let mut node = server(OURS[1], "max_ack_pending: 1, ack_wait: 1h", "");
    let hellos = [Hello::clean("c"), Hello::persistent("s")];
    let mut devices = hellos.map(|it| it.at(&node).subscribed("t", 1));
    let mut publisher = Hello::clean("p").at(&node);
    for payload in ["1", "2"] {
        publisher.publish(QOS_1, "t", payload);
    }
    for device in &mut devices {
        assert_eq!(device.peek().payload, "1");
        assert!(device.take_within(Duration::from_millis(200)).is_none());
    }
    node.reload(&config("max_ack_pending: 2, ack_wait: 1h", ""));
    for device in &mut devices {
        assert_eq!(device.peek().payload, "2");
    }
}
