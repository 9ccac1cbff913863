//! What a persistent session is owed stays, when it subscribes again and when the server restarts.

use super::device::{DUP, Device, Hello, PUBACK, QOS_1, RETAIN};
use super::{OURS, plain, server};
use crate::links::nodes::Node;
use std::collections::BTreeSet;

/// Subscribes again with QoS 0 while one message is in flight and four are queued.
fn lower_qos(node: &Node, hello: &Hello, filter: &str) -> Device {
    let mut device = hello.at(node).subscribed(filter, 1);
    let mut publisher = Hello::clean("p").at(node);
    (0..5).for_each(|number| publisher.publish(QOS_1, "a", &number.to_string()));
    assert_eq!(device.peek().payload, "0");
    device.subscribed(filter, 0)
}

#[test]
fn subscribing_again_with_qos_0_keeps_the_queue() {
    for (filter, restarts) in [("a", false), ("a", true), ("$share/g/a", true)] {
        let mut node = server(OURS[0], "max_ack_pending: 1", "");
        let hello = Hello::persistent("s");
        lower_qos(&node, &hello, filter).leave();
        // The publisher's session is behind the farewell.
        let mut publisher = Hello::persistent("p").at(&node);
        publisher.publish(QOS_1, "a", "for the connected only");
        if restarts {
            node.kill();
            node.run_again();
        }
        let mut device = hello.at(&node);
        let payloads = [(); 5].map(|()| device.take().payload);
        assert_eq!(payloads, ["0", "1", "2", "3", "4"], "{filter}");
        Hello::clean("p").at(&node).publish(QOS_1, "a", "new");
        let new = device.take();
        assert_eq!((new.flags, &*new.payload), (0, "new"));
    }
}

fn check_retained_over_a_restart(count: u16) {
    const TAKEN: usize = 100;
    let mut node = plain(OURS[0]);
    let mut publisher = Hello::clean("p").at(&node);
    for first in (1..=count).step_by(1000) {
        let ids = first..=count.min(first + 999);
        ids.clone()
            .for_each(|id| publisher.offer(QOS_1 | RETAIN, id, &format!("r/{id}"), &[], "x"));
        ids.for_each(|_| drop(publisher.expect(PUBACK)));
    }
    let hello = Hello::persistent("d");
    let mut device = hello.at(&node).subscribed("r/#", 1);
    let mut topics = BTreeSet::from_iter((0..TAKEN).map(|_| device.take().topic));
    node.kill();
    node.run_again();
    let mut device = hello.at(&node);
    while topics.len() < count.into() {
        let message = device.take();
        assert_ne!(message.flags & RETAIN, 0);
        let is_repeat = message.flags & DUP != 0;
        assert!(topics.insert(message.topic) || is_repeat);
    }
    device = device.subscribed("last", 0);
    Hello::clean("p").at(&node).publish(0, "last", "");
    assert!(device.until_last().is_empty());
}

#[test]
fn a_session_gets_the_rest_of_its_retained_messages_after_a_restart() {
    check_retained_over_a_restart(3000);
}

#[test]
fn the_rest_comes_also_of_more_subjects_than_one_search_finds() {
    check_retained_over_a_restart(9000);
}
