//! Messages between devices and NATS clients.

use super::device::{Device, Hello, QOS_1, QOS_2, RETAIN};
use super::{BOTH, OURS, config, plain, server};
use crate::links::nodes::each;
use std::collections::BTreeSet;

#[test]
fn topics_and_subjects_map_both_ways() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let mut client = node.subscriber(&[]);
        let mut device = Hello::clean("d").at(&node);
        for (topic, subject) in [
            ("a/b", "a.b"),
            ("/a", "/.a"),
            ("a/", "a./"),
            ("a//b", "a./.b"),
            ("a.b/c", "a//b.c"),
            ("/", "/./"),
            ("größe/1", "größe.1"),
        ] {
            client.listen(subject);
            client.raw.sync().unwrap();
            device.publish(0, topic, "up");
            let message = client.next();
            assert_eq!(message.subject, subject);
            assert_eq!(message.body, b"NATS/1.0\r\nNmqtt-Pub:0\r\n\r\nup");
            device = device.subscribed(topic, 0);
            node.client().raw.publish_and_sync(subject, b"down");
            let message = device.take();
            assert_eq!([&message.topic, &message.payload], [topic, "down"]);
            assert_eq!(client.next().body, b"down");
        }
    });
}

#[test]
fn topics_that_nats_server_rejects_arrive_unchanged() {
    let node = plain(OURS[1]);
    let mut subscriber = Hello::persistent("s").at(&node).subscribed("#", 1);
    let mut publisher = Hello::clean("p").at(&node);
    for topic in ["living room/lamp 1", "a/*/>", "/_/ /.", "$share"] {
        for flags in [0, QOS_1] {
            publisher.publish(flags, topic, "x");
            assert!(topic.starts_with('$') || subscriber.take().topic == topic);
        }
    }
}

#[test]
fn wildcards_match_as_the_standard_says() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let mut publisher = Hello::clean("p").at(&node);
        for (filter, wanted) in [
            ("a/#", &["a", "a/b", "a/b/c"][..]),
            ("+/b", &["a/b", "/b"]),
            ("$x/+", &["$x/b"]),
            ("+/+/#", &["a/b", "a/b/c", "/b"]),
        ] {
            let mut subscriber = Hello::clean("")
                .at(&node)
                .subscribed(filter, 0)
                .subscribed("last", 0);
            for topic in ["a", "a/b", "a/b/c", "/b", "$x/b", "last"] {
                publisher.publish(0, topic, "");
            }
            assert_eq!(subscriber.until_last(), wanted, "{filter}");
        }
    });
}

#[test]
fn a_message_has_the_lower_qos_of_publisher_and_subscription() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        for hello in [Hello::clean, Hello::persistent] {
            let mut publisher = hello("p").at(&node);
            for granted in 0..3 {
                let mut subscriber = hello(&format!("s{granted}"))
                    .at(&node)
                    .subscribed("a", granted);
                for sent in 0..3 {
                    publisher.publish(sent << 1, "a", &sent.to_string());
                    let message = subscriber.take();
                    assert_eq!(
                        (message.flags >> 1, message.payload),
                        (sent.min(granted), sent.to_string())
                    );
                }
                subscriber.leave();
            }
            publisher.leave();
        }
    });
}

#[test]
fn a_new_subscription_gets_the_last_retained_message_of_each_topic() {
    each(&BOTH, |brand| {
        let mut node = plain(brand);
        let mut publisher = Hello::clean("p").at(&node);
        for (topic, payload) in [
            ("r/a", "old"),
            ("r/a", "new"),
            ("r/b", "deleted"),
            ("r/b", ""),
            ("other", "x"),
        ] {
            publisher.publish(QOS_1 | RETAIN, topic, payload);
        }
        if node.is_trunkline() {
            node.kill();
            node.run_again();
        }
        let mut subscriber = Hello::clean("s").at(&node).subscribed("r/#", 1);
        let message = subscriber.take();
        assert_eq!(
            (message.flags, &*message.topic, &*message.payload),
            (QOS_1 | RETAIN, "r/a", "new")
        );
        Hello::clean("q").at(&node).publish(RETAIN, "r/c", "live");
        let message = subscriber.take();
        assert_eq!((message.flags, &*message.topic), (0, "r/c"));
    });
}

#[test]
fn expensive_many_retained_messages_come_whole_through_a_small_window() {
    let node = server(OURS[1], "max_ack_pending: 3", "");
    let mut publisher = Hello::clean("p").at(&node);
    let payload = "x".repeat(4000);
    (0..2000).for_each(|number| {
        publisher.publish(
            RETAIN | [0, QOS_1][number % 2],
            &format!("r/{number}"),
            &payload,
        )
    });
    for hello in [Hello::clean, Hello::persistent] {
        let mut subscriber = hello("s").at(&node).subscribed("r/+", 1);
        let topics: BTreeSet<_> = (0..2000).map(|_| subscriber.take().topic).collect();
        assert_eq!(topics.len(), 2000);
        subscriber.ping();
    }
}

#[test]
fn retained_queued_and_repeated_messages_fit_into_a_small_max_pending() {
    const COUNT: usize = 200;
    let mut node = plain(OURS[0]);
    let [away, busy] = ["away", "busy"].map(Hello::persistent);
    away.at(&node).subscribed("1/+", 1).leave();
    let mut device = busy.at(&node).subscribed("1/+", 1);
    let mut publisher = Hello::clean("p").at(&node);
    let payload = "x".repeat(8000);
    for number in 0..COUNT {
        publisher.publish(RETAIN, &format!("0/{number}"), &payload);
        publisher.publish(RETAIN | QOS_1, &format!("1/{number}"), &payload);
        device.peek();
    }
    node.kill();
    let stores = std::env::var("MQTT_SESSION_STORES").map_or(1, |it| it.parse().expect("a number"));
    let limits = format!("max_payload: 16KB, max_pending: {}KB", 16 + 48 * stores);
    node.run(&config("", &limits));
    let take_all = |mut device: Device| {
        let topics: BTreeSet<_> = (0..COUNT).map(|_| device.take().topic).collect();
        assert_eq!(topics.len(), COUNT);
        device.ping();
    };
    for filter in ["0/+", "1/+"] {
        take_all(Hello::clean("new").at(&node).subscribed(filter, 1));
    }
    take_all(away.at(&node));
    take_all(busy.at(&node));
}

#[test]
fn a_nats_client_reaches_a_device_that_is_away() {
    each(&OURS, |brand| {
        let node = plain(brand);
        let hello = Hello::persistent("valve");
        hello.at(&node).subscribed("commands/+", 1).leave();
        let mut client = node.client();
        client.raw.publish("commands.lost", b"");
        let ack = client
            .request("commands.valve", &["Nmqtt-Pub: 1"], b"open")
            .json();
        assert_eq!(
            (ack["stream"].as_str(), ack.get("error")),
            (Some("$MQTT_keeper"), None)
        );
        client.request("state", &["Nmqtt-Retain: 1"], b"shut");
        let mut device = hello.at(&node);
        let message = device.take();
        assert_eq!((message.flags, &*message.payload), (QOS_1, "open"));
        assert_eq!(device.subscribed("state", 0).take().payload, "shut");
    });
}

#[test]
fn streams_and_mappings_take_the_messages_of_devices() {
    each(&BOTH, |brand| {
        let node = server(brand, "", "mappings { \"old.*\": \"new.{{wildcard(1)}}\" }");
        let mut client = node.subscriber(&["copy.>"]);
        client.add_stream(
            "S",
            r#""subjects":["new.>"],"republish":{"src":"new.>","dest":"copy.>"}"#,
        );
        let mut subscriber = Hello::persistent("s").at(&node).subscribed("new/+", 1);
        let mut copies = Hello::persistent("c")
            .at(&node)
            .subscribed("copy/+", u8::from(node.is_trunkline()));
        let mut publisher = Hello::persistent("p").at(&node);
        for flags in [0, QOS_1, QOS_2] {
            publisher.publish(flags, "old/a", "x");
            assert_eq!(subscriber.take().topic, "new/a");
            assert_eq!(client.next().subject, "copy.a");
            assert_eq!(copies.take().topic, "copy/a");
        }
        assert_eq!(client.state("S")["messages"], 3);
    });
}

#[test]
fn a_shared_subscription_is_a_queue_group() {
    let node = plain(OURS[1]);
    let mut client = node.subscriber(&["work q", "last"]);
    let mut device = Hello::clean("d")
        .at(&node)
        .subscribed("$share/q/work", 0)
        .subscribed("last", 0);
    let mut publisher = Hello::clean("p").at(&node);
    (0..200).for_each(|_| publisher.publish(0, "work", ""));
    publisher.publish(0, "last", "");
    let shares = [
        device.until_last().len(),
        crate::links::nodes::until_last(&mut client).len(),
    ];
    assert!(
        shares[0] + shares[1] == 200 && !shares.contains(&0),
        "{shares:?}"
    );
}

#[test]
fn a_birth_of_sparkplug_is_retained_as_a_certificate() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        Hello::clean("n")
            .at(&node)
            .publish(QOS_1, "spBv1.0/g/NBIRTH/n", "born");
        let message = Hello::clean("s")
            .at(&node)
            .subscribed("$sparkplug/certificates/#", 0)
            .take();
        assert_eq!(
            [message.topic, message.payload],
            ["$sparkplug/certificates/spBv1.0/g/NBIRTH/n", "born"]
        );
    });
}

#[test]
fn a_tab_is_rejected_in_filters_and_topics() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let mut device = Hello::clean("d").at(&node);
        assert_eq!(device.subscribe_with("a\tb", 0, b""), 0x80);
        device.publish(0, "a\tb", "x");
        assert_eq!(device.await_end(), None);
    });
}

#[test]
fn a_live_certificate_of_sparkplug_has_the_retain_flag() {
    each(&BOTH, |brand| {
        let node = plain(brand);
        let mut host = Hello::clean("h")
            .at(&node)
            .subscribed("$sparkplug/certificates/#", 0);
        let mut device = Hello::clean("d").at(&node);
        device.publish(0, "spBv1.0/group/NBIRTH/edge", "x");
        assert_eq!(host.take().flags & RETAIN, RETAIN);
    });
}
