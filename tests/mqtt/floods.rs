//! Much of what is allowed, all at once: the other devices are served, and nothing is lost.

use super::device::*;
use super::{OURS, plain};
use crate::links::nodes::Node;
use std::collections::BTreeSet;

#[track_caller]
fn assert_serves(node: &Node) {
    let mut device = Hello::persistent("bystander").at(node).subscribed("own", 1);
    Hello::clean("publisher").at(node).publish(QOS_1, "own", "");
    assert_eq!(device.take().topic, "own");
}

#[test]
fn acknowledgements_of_nothing_take_no_message_away() {
    let node = plain(OURS[1]);
    let mut victim = Hello::persistent("victim").at(&node).subscribed("a", 1);
    Hello::clean("p").at(&node).publish(QOS_1, "a", "kept");
    victim.peek();
    for hello in [Hello::clean("storm"), Hello::persistent("storm")] {
        let mut device = hello.at(&node);
        for kind in [PUBACK, PUBCOMP, PUBREL] {
            let all = (1..=20_000_u16).flat_map(|id| packet(kind, &id.to_be_bytes()));
            device.raw.send(&all.collect::<Vec<_>>()).unwrap();
        }
        (1..=20_000_u16).for_each(|id| assert_eq!(device.expect(PUBCOMP), id.to_be_bytes()));
    }
    assert_eq!(Hello::persistent("victim").at(&node).take().payload, "kept");
}

#[test]
fn megabytes_of_properties_end_their_own_connection() {
    let node = plain(OURS[1]);
    let mut device = Hello::clean("d").v5(&[]).at(&node);
    let properties = counted(&b"\x26\0\x01a\0\x01b".repeat(600_000));
    // The server may close the connection before it has read all.
    drop((device.raw).send(&packet(0x30, &[string("a"), properties].concat())));
    assert!(matches!(device.await_end(), None | Some(0x95)));
    assert_serves(&node);
}

#[test]
fn two_devices_that_fight_for_an_id_leave_its_session_whole() {
    let node = plain(OURS[1]);
    let hello = Hello::persistent("same");
    hello.at(&node).subscribed("a", 1).leave();
    Hello::clean("p").at(&node).publish(QOS_1, "a", "kept");
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| (0..100).for_each(|_| drop(hello.say(dial(&node)).read())));
        }
    });
    let mut last = hello.at(&node);
    assert!(last.has_session);
    assert_eq!(last.take().payload, "kept");
}

#[test]
fn each_will_of_a_crowd_arrives() {
    let node = plain(OURS[1]);
    let mut watcher = Hello::persistent("watcher").at(&node).subscribed("w/#", 1);
    let topics: BTreeSet<_> = (0..400).map(|number| format!("w/{number}")).collect();
    let join = |topic: &String| Hello::clean(&topic[2..]).will(topic, &[]).at(&node);
    drop(topics.iter().map(join).collect::<Vec<_>>());
    let seen: BTreeSet<_> = topics.iter().map(|_| watcher.take().topic).collect();
    assert_eq!(seen, topics);
}

#[test]
fn devices_that_ask_for_all_retained_messages_and_read_none_hold_up_no_other() {
    let node = plain(OURS[1]);
    let mut publisher = Hello::clean("p").at(&node);
    let payload = "x".repeat(1000);
    for id in 1..=5000 {
        publisher.offer(QOS_1 | RETAIN, id, &format!("r/{id}"), &[], &payload);
    }
    (1..=5000_u16).for_each(|id| assert_eq!(publisher.expect(PUBACK), id.to_be_bytes()));
    let join = |number: u32| Hello::clean(&number.to_string()).at(&node);
    let _idle: Vec<_> = (0..20).map(|it| join(it).subscribed("r/#", 0)).collect();
    assert_eq!(join(20).subscribed("r/5", 0).take().topic, "r/5");
    assert_serves(&node);
}

#[test]
fn the_only_member_of_a_large_group_that_is_online_gets_all() {
    let node = plain(OURS[1]);
    let join = |id: u32| (Hello::persistent(&id.to_string()).at(&node)).subscribed("$share/g/a", 1);
    (1..300).for_each(|id| join(id).leave());
    let mut online = join(0);
    let mut publisher = Hello::clean("p").at(&node);
    for payload in (0..50).map(|number| number.to_string()) {
        publisher.publish(QOS_1, "a", &payload);
        assert_eq!(online.take().payload, payload);
    }
}

#[test]
fn a_subscription_gets_the_retained_messages_that_another_shard_is_publishing() {
    const TOPICS: u16 = 100;
    let node = plain(OURS[1]);
    let mut devices = ["a", "b"].map(|id| Hello::clean(id).at(&node));
    for round in 0..40 {
        // Either of them may be on the shard of the session store.
        devices.reverse();
        let [publisher, subscriber] = &mut devices;
        for id in 1..=TOPICS {
            publisher.offer(QOS_1 | RETAIN, id, &format!("{round}/{id}"), &[], "on");
        }
        subscriber.subscribe_with(&format!("{round}/+"), 0, &[]);
        (1..=TOPICS).for_each(|id| assert_eq!(publisher.expect(PUBACK), id.to_be_bytes()));
        let end = format!("{round}/end");
        publisher.publish(QOS_1, &end, "");
        let topics = std::iter::repeat_with(|| subscriber.take().topic);
        let topics: BTreeSet<_> = topics.take_while(|it| *it != end).collect();
        assert_eq!(topics.len(), usize::from(TOPICS), "round {round}");
    }
}
