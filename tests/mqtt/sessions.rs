//! Sessions, takeovers, wills, and what survives a crash.

use super::device::{
    self, DISCONNECT, DUP, Hello, PUBACK, PUBCOMP, PUBREC, PUBREL, QOS_1, QOS_2, RETAIN,
};
use super::{BOTH, OURS, config, messages_in, plain, server, streams_of};
use crate::links::nodes::{Node, each};
use crate::support::cluster::{eventually, require};

fn await_stored(node: &Node, count: u64) {
    eventually("the stream has so many messages", || {
        let found = messages_in(node);
        require(found == count, found)
    });
}

#[test]
fn a_persistent_session_keeps_subscriptions_and_messages_until_a_clean_start() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let hello = Hello::persistent("s");
        let mut publisher = Hello::clean("p").at(&node);
        let mut device = hello.at(&node).subscribed("a", 1).subscribed("b", 1);
        assert!(!device.has_session);
        device.unsubscribe("b");
        device.leave();
        for (flags, topic, payload) in [
            (QOS_1, "a", "1"),
            (0, "a", "lost"),
            (QOS_1, "b", "unwanted"),
            (QOS_2, "a", "2"),
        ] {
            publisher.publish(flags, topic, payload);
        }
        let mut device = hello.at(&node);
        assert!(device.has_session);
        let mut payloads = [device.take().payload, device.take().payload];
        // nats-server may give the first one to the connection that has just left, and repeat it.
        if !OURS.contains(&brand) {
            payloads.sort();
        }
        assert_eq!(payloads, ["1", "2"]);
        device.leave();
        Hello::clean("s").at(&node).leave();
        assert!(!hello.at(&node).has_session);
    });
}

#[test]
fn unacknowledged_messages_come_again_in_order_after_a_crash() {
    each(&OURS, |brand| {
        let mut node = plain(brand);
        let hello = Hello::persistent("s");
        let mut device = hello.at(&node).subscribed("a", 1);
        let mut publisher = Hello::clean("p").at(&node);
        ["1", "2", "3"]
            .iter()
            .for_each(|payload| publisher.publish(QOS_1, "a", payload));
        let sent = [device.peek(), device.peek(), device.peek()];
        device.send(PUBACK, &sent[1].id.to_be_bytes());
        device.unsubscribe("none");
        node.kill();
        node.run_again();
        let mut device = hello.at(&node);
        for first in [&sent[0], &sent[2]] {
            let again = device.take();
            assert_eq!(
                (again.flags, again.id, &again.payload),
                (QOS_1 | DUP, first.id, &first.payload)
            );
        }
        await_stored(&node, 0);
    });
}

#[test]
fn qos_2_arrives_once_with_a_crash_after_each_step() {
    let mut node = plain(OURS[1]);
    let [from, to] = ["p", "s"].map(Hello::persistent);
    to.at(&node).subscribed("a", 2).leave();
    let crash = |node: &mut Node| {
        node.kill();
        node.run_again();
    };
    for flags in [QOS_2, QOS_2 | DUP] {
        let mut publisher = from.at(&node);
        publisher.offer(flags, 7, "a", &[], "first");
        publisher.expect(PUBREC);
        crash(&mut node);
    }
    let mut publisher = from.at(&node);
    publisher.send(PUBREL, &[0, 7]);
    publisher.expect(PUBCOMP);
    crash(&mut node);
    let mut subscriber = to.at(&node);
    let message = subscriber.peek();
    assert_eq!(message.payload, "first");
    subscriber.send(PUBREC, &message.id.to_be_bytes());
    subscriber.expect(PUBREL);
    crash(&mut node);
    let mut subscriber = to.at(&node);
    assert_eq!(subscriber.expect(PUBREL), message.id.to_be_bytes());
    subscriber.send(PUBCOMP, &message.id.to_be_bytes());
    from.at(&node).offer(QOS_2, 7, "a", &[], "second");
    assert_eq!(subscriber.take().payload, "second");
}

#[test]
fn an_unacknowledged_message_comes_again_after_ack_wait() {
    each(&BOTH, |brand| {
        let node = server(brand, "ack_wait: 200ms", "");
        let mut device = Hello::persistent("s").at(&node).subscribed("a", 1);
        Hello::clean("p").at(&node).publish(QOS_1, "a", "x");
        let first = device.peek();
        let again = device.peek();
        assert_eq!((again.id, again.flags), (first.id, QOS_1 | DUP));
    });
}

#[test]
fn a_takeover_closes_the_old_connection_and_keeps_the_session() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let mut old = Hello::persistent("s").at(&node).subscribed("a", 1);
        let mut new = Hello::persistent("s").at(&node);
        assert_eq!((old.await_end(), new.has_session), (None, true));
        Hello::clean("p").at(&node).publish(QOS_1, "a", "x");
        assert_eq!(new.take().payload, "x");
    });
}

#[test]
fn a_will_is_published_unless_the_device_says_goodbye() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let mut watcher = Hello::clean("w").at(&node).subscribed("wills/+", 1);
        let with_will = |id: &str| Hello::clean(id).will(&format!("wills/{id}"), &[]);
        with_will("polite").at(&node).leave();
        drop(with_will("cut").at(&node));
        assert_eq!(watcher.take().topic, "wills/cut");
        let mut silent = Hello {
            keep_alive: 1,
            ..with_will("silent")
        }
        .at(&node);
        assert_eq!(silent.await_end(), None);
        assert_eq!(watcher.take().topic, "wills/silent");
    });
}

#[test]
fn a_goodbye_cancels_the_will_also_if_the_device_connects_again_at_once() {
    let node = plain(OURS[1]);
    let mut watcher = Hello::clean("w").at(&node).subscribed("+", 1);
    for hello in [Hello::clean, Hello::persistent] {
        let hello = hello("s").will("will", &[]);
        let mut old = hello.at(&node);
        for _ in 0..300 {
            let socket = device::dial(&node);
            old.send(DISCONNECT, &[]);
            old = hello.say(socket).admitted().expect("it is let in");
        }
        old.leave();
    }
    let hello = Hello::clean("t").will("last", &[]);
    let _both = [hello.at(&node), hello.at(&node)];
    assert_eq!(watcher.until_last(), [""; 0]);
}

#[test]
fn a_full_queue_loses_its_oldest_messages_and_says_so() {
    let node = server(OURS[0], "max_session_bytes: 10KB", "");
    let hello = Hello::persistent("s");
    hello.at(&node).subscribed("#", 1).leave();
    let mut publisher = Hello::clean("p").at(&node);
    (0..50).for_each(|number| publisher.publish(QOS_1, &number.to_string(), &"x".repeat(1000)));
    publisher.publish(QOS_1, "last", "");
    let topics = hello.at(&node).until_last();
    assert!(
        (5..=10).contains(&topics.len()) && topics[topics.len() - 1] == "49",
        "{topics:?}"
    );
    node.await_log("max_session_bytes");
}

#[test]
fn a_full_account_acknowledges_nothing_that_it_has_not_stored() {
    let account = "accounts { A { jetstream { max_file: 100KB }, users: [{ user: a, password: p }] } }, no_auth_user: a";
    let node = server(OURS[0], "", account);
    let hello = Hello::persistent("s");
    hello.at(&node).subscribed("+", 1).leave();
    let mut publisher = Hello::clean("p").v5(&[]).at(&node);
    let payload = "x".repeat(10_000);
    let codes: Vec<_> = (0..15)
        .map(|_| publisher.publish_with(QOS_1, "a", &[], &payload))
        .collect();
    let stored = codes.iter().take_while(|code| **code == 0).count();
    assert!(
        (5..=10).contains(&stored) && codes[stored..].iter().all(|code| *code == 0x97),
        "{codes:?}"
    );
    let mut old = Hello::clean("old").at(&node);
    old.offer(QOS_1, 1, "a", &[], &payload);
    assert_eq!(old.await_end(), None);
    let mut device = hello.at(&node);
    (0..stored).for_each(|_| assert_eq!(device.take().payload, payload));
    await_stored(&node, 0);
    eventually("there is room again", || {
        require(
            publisher.publish_with(QOS_1, "last", &[], &payload) == 0,
            "full",
        )
    });
    assert!(device.until_last().is_empty());
}

#[test]
fn devices_go_on_when_the_stream_is_purged_or_deleted() {
    let node = plain(OURS[1]);
    let hello = Hello::persistent("s");
    hello.at(&node).subscribed("+", 1).leave();
    Hello::clean("p")
        .at(&node)
        .publish(QOS_1 | RETAIN, "purged", "x");
    for stream in streams_of(&node) {
        node.client().must(&format!("STREAM.PURGE.{stream}"), "");
    }
    Hello::clean("p").at(&node).publish(QOS_1, "last", "x");
    let mut device = hello.at(&node);
    assert!(device.has_session && device.until_last().is_empty());
    let mut of_5 = Hello::persistent("5").v5(&[]).at(&node);
    node.client().must("STREAM.DELETE.$MQTT_keeper", "");
    // It must learn that its subscriptions are gone.
    assert_eq!([device.await_end(), of_5.await_end()], [None, Some(0x89)]);
    assert!(!hello.at(&node).has_session);
    node.await_log("has lost this session");
    assert!(!node.log().contains("same client ID"), "{}", node.log());
}

#[test]
fn an_account_without_jetstream_gets_an_error() {
    let account = "accounts { A { users: [{ user: a, password: p }] } }, no_auth_user: a";
    let node = server(OURS[0], "", account);
    assert_eq!(Hello::clean("d").try_at(&node).err(), Some(3));
    node.await_log("JetStream is not enabled for the account");
}

#[test]
fn a_reload_keeps_devices_and_changes_their_options() {
    let mut node = plain(OURS[1]);
    let mut device = Hello::persistent("s").at(&node).subscribed("a", 2);
    node.reload(&config("downgrade_qos2_subscribe: true", ""));
    Hello::clean("p").at(&node).publish(QOS_2, "a", "x");
    assert_eq!(device.take().flags, QOS_2);
    assert_eq!(device.subscribe_with("b", 2, &[]), 1);
}
