//! A message whose expiry has passed is not sent, and takes no room.

use super::device::{Hello, PUBACK, QOS_1, RETAIN, seconds};
use super::{OURS, config, messages_in, plain};
use crate::links::nodes::Node;
use crate::support::cluster::{eventually, require};
use crate::support::http::get;
use std::thread::sleep;
use std::time::Duration;

const MESSAGE_EXPIRY: u8 = 0x02;
const RECEIVE_MAXIMUM: u8 = 0x21;
const QUOTA_EXCEEDED: u8 = 0x97;

fn await_messages(node: &Node, wanted: u64) {
    eventually("the expired messages are removed", || {
        let found = messages_in(node);
        require(found == wanted, found)
    });
}

#[test]
fn a_store_that_is_full_of_expired_messages_has_space_again() {
    let config = config("", "").replace("@store", "@store, max_file_store: 4MB");
    let node = Node::start(OURS[0], "one", &config);
    Hello::persistent("away")
        .at(&node)
        .subscribed("q/+", 1)
        .leave();
    let mut publisher = Hello::clean("p").v5(&[]).at(&node);
    let payload = "x".repeat(500_000);
    publisher.publish(QOS_1 | RETAIN, "stays", "x");
    for (flags, level) in [(QOS_1 | RETAIN, "r"), (QOS_1, "q")] {
        let expiry = seconds(MESSAGE_EXPIRY, 2);
        for number in 0..9 {
            let topic = format!("{level}/{number}");
            let code = publisher.publish_with(flags, &topic, &expiry, &payload);
            assert!(code == 0 || code == QUOTA_EXCEEDED && number > 0);
        }
        await_messages(&node, 1);
    }
    publisher.publish(QOS_1 | RETAIN, "new", &payload);
}

#[test]
fn messages_from_before_a_restart_expire_too() {
    let mut node = plain(OURS[0]);
    Hello::persistent("away")
        .at(&node)
        .subscribed("+", 1)
        .leave();
    let mut publisher = Hello::clean("p").v5(&[]).at(&node);
    for (topic, expiry) in [("soon", 2), ("later", 1000)] {
        publisher.publish_with(QOS_1 | RETAIN, topic, &seconds(MESSAGE_EXPIRY, expiry), "x");
    }
    node.kill();
    node.run_again();
    await_messages(&node, 2);
    assert_eq!(Hello::persistent("away").at(&node).take().topic, "later");
}

#[test]
fn a_message_expires_behind_the_receive_maximum() {
    let node = plain(OURS[1]);
    let mut publisher = Hello::clean("p").v5(&[]).at(&node);
    let hello = Hello::clean("c").v5(&[RECEIVE_MAXIMUM, 0, 1]);
    let mut device = hello.at(&node).subscribed("a", 1);
    publisher.publish(QOS_1, "a", "first");
    let first = device.peek();
    publisher.publish_with(QOS_1 | RETAIN, "r", &seconds(MESSAGE_EXPIRY, 2), "retained");
    device = device.subscribed("r", 1);
    publisher.publish_with(QOS_1, "a", &seconds(MESSAGE_EXPIRY, 1), "soon");
    publisher.publish_with(QOS_1, "a", &seconds(MESSAGE_EXPIRY, 1000), "later");
    sleep(Duration::from_millis(2200));
    device.send(PUBACK, &first.id.to_be_bytes());
    let next = device.take();
    let left = u32::from_be_bytes(next.properties[1..].try_into().expect("the expiry"));
    assert!(
        next.payload == "later" && (900..=998).contains(&left),
        "{next:?}"
    );
    let metrics = get(node.server().monitor(), "/metrics").expect("the server replies");
    assert!(
        metrics
            .text()
            .contains("\"mqtt_message_expired\",expected=\"true\"} 2\n")
    );
    // The session store's window is free again.
    publisher.publish(QOS_1 | RETAIN, "s", "new");
    assert_eq!(device.subscribed("s", 1).take().payload, "new");
}
