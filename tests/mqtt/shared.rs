//! A shared subscription is its name and its filter, and one of its members gets each message.

use super::device::{Device, Hello, QOS_1};
use super::{OURS, plain, server};
use crate::links::nodes::{Node, until_last};
use std::time::Duration;

pub(super) const COUNT: usize = 40;

pub(super) fn member(hello: &Hello, node: &Node, filter: &str, qos: u8) -> Device {
    let mut device = hello.at(node).subscribed(filter, qos);
    // The answer comes behind what the server has asked for on its own.
    device.unsubscribe("$share/none/none");
    device
}

/// The payloads that have come to the members, once there are `count`, and no more follow.
pub(super) fn payloads(members: &mut [Device], count: usize) -> Vec<Vec<usize>> {
    let mut all = vec![Vec::new(); members.len()];
    for _ in 0..300 {
        let is_complete = all.iter().map(Vec::len).sum::<usize>() >= count;
        for (device, own) in members.iter_mut().zip(&mut all) {
            while let Some(message) = device.take_within(Duration::from_millis(50)) {
                own.push(message.payload.parse().expect("a number"));
            }
        }
        if is_complete {
            break;
        }
    }
    all
}

pub(super) fn publish(node: &Node, flags: u8, topic: &str) {
    let mut publisher = Hello::clean("publisher").at(node);
    (0..COUNT).for_each(|number| publisher.publish(flags, topic, &number.to_string()));
    publisher.ping();
}

#[track_caller]
pub(super) fn assert_each_once(all: &[Vec<usize>]) {
    let mut numbers = all.concat();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..COUNT), "{all:?}");
}

#[test]
fn one_name_with_several_filters_is_several_subscriptions() {
    let node = plain(OURS[1]);
    let filters = ["a/b", "a/+", "a/+", "a/#", "a/b/#"];
    let join = |filter| member(&Hello::clean(""), &node, &format!("$share/g/{filter}"), 0);
    let mut members = filters.map(join);
    publish(&node, 0, "a/b");
    let all = payloads(&mut members, 4 * COUNT);
    for subscription in [0..1, 1..3, 3..4, 4..5] {
        assert_each_once(&all[subscription]);
    }
}

#[test]
fn permissions_know_a_shared_subscription_by_its_name() {
    let users = r#"authorization { users: [{ user: u, password: p, permissions: {
        subscribe: { allow: ["a.* g", "last"], deny: ["a.secret g"] } } }] }"#;
    let node = server(OURS[0], "", users);
    let mut device = Hello::clean("d").login("u", "p").at(&node);
    assert_eq!(device.subscribe_with("$share/h/a/+", 0, &[]), 0x80);
    device = device.subscribed("$share/g/a/+", 0).subscribed("last", 0);
    for topic in ["a/secret", "a/open", "last"] {
        device.publish(0, topic, "");
    }
    assert_eq!(device.until_last(), ["a/open"]);
}

#[test]
fn clean_and_persistent_members_get_each_message_once() {
    let node = plain(OURS[1]);
    let clean = Hello::clean("c");
    let persistent = Hello::persistent("p");
    for (topic, hellos) in [
        ("a", [(&clean, 1), (&persistent, 1)]),
        ("b", [(&persistent, 1), (&clean, 1)]),
        ("c", [(&clean, 0), (&persistent, 1)]),
    ] {
        let filter = format!("$share/g/{topic}");
        let mut members = hellos.map(|(hello, qos)| member(hello, &node, &filter, qos));
        members
            .iter_mut()
            .for_each(|it| it.unsubscribe("$share/none/none"));
        publish(&node, QOS_1, topic);
        let all = payloads(&mut members, COUNT);
        assert_each_once(&all);
        assert!(all.iter().all(|own| !own.is_empty()), "{all:?}");
        members.into_iter().for_each(Device::leave);
    }
}

#[test]
fn a_clean_member_serves_while_the_persistent_one_is_away() {
    let node = plain(OURS[1]);
    let hello = Hello::persistent("p");
    member(&hello, &node, "$share/g/a", 1).leave();
    let mut members = vec![member(&Hello::clean("c"), &node, "$share/g/a", 1)];
    publish(&node, QOS_1, "a");
    assert_each_once(&payloads(&mut members, COUNT));
    assert!(payloads(&mut [hello.at(&node)], 0)[0].is_empty());
}

#[test]
fn clean_members_share_messages_of_qos_1_with_nats_clients() {
    let node = plain(OURS[1]);
    let mut client = node.subscriber(&["work q", "last"]);
    let device = member(&Hello::clean("d"), &node, "$share/q/work", 1);
    let mut device = device.subscribed("last", 0);
    publish(&node, QOS_1, "work");
    Hello::clean("p").at(&node).publish(0, "last", "");
    assert_eq!(
        device.until_last().len() + until_last(&mut client).len(),
        COUNT
    );
}
