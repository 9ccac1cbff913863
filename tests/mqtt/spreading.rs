//! An account with several session stores, and the way there from fewer.

use super::device::{DUP, Device, Hello, PUBACK, PUBCOMP, PUBREC, PUBREL, QOS_1, QOS_2, RETAIN};
use super::servers::join;
use super::{OURS, config, messages_in, streams_of};
use crate::links::nodes::{Node, Port, cluster, dialling, each, settle_all};
use crate::links::peers;
use crate::support::cluster::{eventually, require};
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

const RECEIVE_MAXIMUM: u8 = 0x21;
/// Each of four stores has some of these topics.
const TOPICS: usize = 16;

fn with_stores(count: u8, outside: &str) -> String {
    config(&format!("session_stores: {count}"), outside)
}

fn topics() -> impl Iterator<Item = String> {
    (0..TOPICS).map(|number| format!("t/{number}"))
}

/// Publishes and retains the payload on each topic.
fn publish_round(node: &Node, payload: &str) {
    let mut publisher = join(&Hello::clean("rounds"), node);
    topics().for_each(|topic| publisher.publish(QOS_1 | RETAIN, &topic, payload));
    publisher.leave();
}

/// Each topic brings these payloads, in this order.
#[track_caller]
fn assert_rounds(device: &mut Device, payloads: &[&str]) {
    let mut found = BTreeMap::<String, Vec<String>>::new();
    for message in (0..TOPICS * payloads.len()).map(|_| device.take()) {
        found
            .entry(message.topic)
            .or_default()
            .push(message.payload);
    }
    assert!(found.values().all(|own| own == payloads), "{found:?}");
    // Each store has the acknowledgements when it answers.
    device.unsubscribe("$share/none/none");
}

#[track_caller]
fn assert_retained(node: &Node, payload: &str) {
    let mut device = join(&Hello::clean(""), node).subscribed("t/+", 0);
    assert_rounds(&mut device, &[payload]);
}

/// Waits until the store with this index retains its topics, and an old one has given them up.
fn await_spread(node: &Node, index: u8) {
    let mut client = node.client();
    let stream = format!("$MQTT_keeper_{index}");
    let mut has = |stream: &str, topic: &str| {
        let body = format!(r#"{{"last_by_subj":"$MQTT.rmsgs.{topic}"}}"#);
        client.api(&format!("STREAM.MSG.GET.{stream}"), &body)
    };
    // This topic is in the last of four stores, and in the last of eight.
    let before = if index > 3 {
        "$MQTT_keeper_3"
    } else {
        "$MQTT_keeper"
    };
    eventually("the account is spread", || {
        let old = has(before, "t.1");
        let new = has(&stream, "t.1");
        require(
            old["error"]["err_code"] == 10_037 && new["message"].is_object(),
            format!("{old} {new}"),
        )
    });
}

#[test]
fn each_store_queues_and_retains_its_topics_over_a_crash() {
    let mut node = Node::start(OURS[1], "one", &with_stores(4, ""));
    let hello = Hello::persistent("s");
    hello.at(&node).subscribed("t/+", 1).leave();
    ["1", "2"].iter().for_each(|it| publish_round(&node, it));
    for stream in ["", "_1", "_2", "_3"].map(|end| format!("$MQTT_keeper{end}")) {
        assert_ne!(node.client().state(&stream)["messages"], 0, "{stream}");
    }
    node.kill();
    node.run(&with_stores(2, ""));
    // The agent of this client does not know the stores yet.
    let ack = node.client().request("t.1", &["Nmqtt-Pub: 1"], b"3").json();
    assert_eq!(ack["stream"], "$MQTT_keeper_3");
    node.await_log("keeps its 4 MQTT session stores");
    let mut device = hello.at(&node);
    let taken = (0..=2 * TOPICS).map(|_| device.take());
    let of_one = taken.filter(|it| it.topic == "t/1").map(|it| it.payload);
    assert_eq!(Vec::from_iter(of_one), ["1", "2", "3"]);
    assert_retained(&node, "2");
}

#[test]
fn the_receive_maximum_and_the_order_of_acknowledgements_hold_over_all_stores() {
    let node = Node::start(OURS[1], "one", &with_stores(4, ""));
    let hello = Hello::persistent("s").v5(&[RECEIVE_MAXIMUM, 0, 2]);
    let mut device = hello.at(&node).subscribed("t/+", 1);
    let mut publisher = Hello::clean("p").at(&node);
    (topics().zip(1..)).for_each(|(topic, id)| publisher.offer(QOS_1, id, &topic, &[], "x"));
    for (_, id) in topics().zip(1..) {
        assert_eq!(publisher.expect(PUBACK), [0, id]);
    }
    let mut open = vec![device.peek().id];
    for _ in 1..TOPICS {
        open.push(device.peek().id);
        assert_ne!(open[0], open[1]);
        // No third message comes before this answer.
        device.unsubscribe("none");
        device.send(PUBACK, &open.remove(0).to_be_bytes());
    }
}

#[test]
fn spreading_keeps_sessions_connections_wills_and_the_order_of_each_topic() {
    let mut node = Node::start(OURS[1], "one", &with_stores(1, ""));
    let [away, busy] = ["away", "busy"].map(Hello::persistent);
    away.at(&node).subscribed("t/+", 1).leave();
    let mut unanswering = busy.at(&node).subscribed("t/+", 1);
    let mut staying = Hello::persistent("staying").at(&node).subscribed("t/+", 1);
    let mut watcher = Hello::persistent("watcher").at(&node).subscribed("a", 1);
    let dying = Hello::clean("dying").will("a", &[]).at(&node);
    publish_round(&node, "1");
    (0..TOPICS).for_each(|_| drop(unanswering.peek()));
    unanswering.leave();
    assert_rounds(&mut staying, &["1"]);
    for (count, before, payload) in [(4, "1", "2"), (8, "2", "3")] {
        node.reload(&with_stores(count, ""));
        await_spread(&node, count - 1);
        assert_retained(&node, before);
        publish_round(&node, payload);
        assert_rounds(&mut staying, &[payload]);
    }
    drop(dying);
    assert_eq!(watcher.take().payload, "gone");
    watcher.unsubscribe("a");
    for hello in [away, busy] {
        assert_rounds(&mut hello.at(&node), &["1", "2", "3"]);
    }
    eventually("only the retained messages are left", || {
        let count = messages_in(&node);
        require(count == TOPICS as u64, count)
    });
}

#[test]
fn a_message_of_qos_2_from_before_the_spreading_is_not_taken_twice() {
    let mut node = Node::start(OURS[0], "one", &with_stores(1, ""));
    let [from, to] = ["p", "s"].map(Hello::persistent);
    to.at(&node).subscribed("a", 2).leave();
    publish_round(&node, "x");
    let mut publisher = from.at(&node);
    publisher.offer(QOS_2, 7, "a", &[], "first");
    publisher.expect(PUBREC);
    node.kill();
    node.run(&with_stores(4, ""));
    join(&Hello::clean(""), &node).leave();
    await_spread(&node, 3);
    let mut publisher = from.at(&node);
    for (flags, payload) in [(QOS_2 | DUP, "first"), (QOS_2, "second")] {
        publisher.offer(flags, 7, "a", &[], payload);
        publisher.expect(PUBREC);
        publisher.send(PUBREL, &[0, 7]);
        publisher.expect(PUBCOMP);
    }
    let mut device = to.at(&node);
    assert_eq!(
        [device.take().payload, device.take().payload],
        ["first", "second"]
    );
}

#[test]
fn a_kill_during_the_spreading_loses_nothing() {
    each(&[0, 4, 15], |millis| {
        let mut node = Node::start(OURS[1], "one", &with_stores(1, ""));
        let hello = Hello::persistent("s");
        hello.at(&node).subscribed("t/+", 1).leave();
        publish_round(&node, "1");
        for _ in 0..2 {
            node.kill();
            node.run(&with_stores(4, ""));
            let _waiting = Hello::clean("").say(super::device::dial(&node));
            sleep(Duration::from_millis(millis));
        }
        join(&Hello::clean(""), &node).leave();
        await_spread(&node, 3);
        assert_retained(&node, "1");
        publish_round(&node, "2");
        assert_rounds(&mut hello.at(&node), &["1", "2"]);
    });
}

#[test]
fn a_session_that_one_store_has_lost_is_not_present() {
    let node = Node::start(OURS[0], "one", &with_stores(4, ""));
    let hello = Hello::persistent("s");
    hello.at(&node).subscribed("t/+", 1).leave();
    publish_round(&node, "old");
    node.client().must("STREAM.DELETE.$MQTT_keeper_2", "");
    let device = join(&hello, &node);
    assert!(!device.has_session);
    device.subscribed("a", 1).leave();
    Hello::clean("p").at(&node).publish(QOS_1, "a", "new");
    assert_eq!(hello.at(&node).take().payload, "new");
}

#[test]
fn an_account_without_space_for_more_streams_goes_on_with_one_store() {
    let account = "accounts { A { jetstream { max_streams: 3 }, users: [{ user: a, password: p }] } }, no_auth_user: a";
    let node = Node::start(OURS[0], "one", &with_stores(4, account));
    let mut device = Hello::persistent("s").at(&node).subscribed("t/+", 1);
    node.await_log("cannot be spread over 4 session stores yet: maximum number of streams");
    publish_round(&node, "x");
    assert_rounds(&mut device, &["x"]);
    assert_eq!(streams_of(&node), ["$MQTT_keeper"]);
}

#[test]
fn an_account_with_just_enough_streams_is_spread() {
    let account = "accounts { A { jetstream { max_streams: 4 }, users: [{ user: a, password: p }] } }, no_auth_user: a";
    let node = Node::start(OURS[0], "one", &with_stores(4, account));
    publish_round(&node, "x");
    await_spread(&node, 3);
}

#[test]
fn the_first_device_of_a_hub_waits_for_the_spreading_that_it_causes() {
    let of_hub = with_stores(4, "").replace("@store", "@store, domain: hub");
    let hub = Node::hub(OURS[0], &of_hub);
    let remote = dialling(&hub.url(Port::Leaf, ""), "");
    let of_leaf = format!("mqtt {{ @mqtt, js_domain: hub }}\n{remote}");
    let leaf = Node::start(OURS[0], "leaf", &of_leaf);
    publish_round(&leaf, "x");
    assert_eq!(streams_of(&hub).len(), 1);
    let mut device = Hello::clean("first").at(&hub).subscribed("t/+", 1);
    assert_rounds(&mut device, &["x"]);
    hub.await_log("is being spread over 4 session stores");
    hub.await_log("is now spread over 4 session stores");
}

#[test]
fn a_cluster_is_spread_and_outlasts_the_loss_of_a_server() {
    let mut nodes = ["a", "b", "c"].map(|name| Node::plan(OURS[0], name));
    let block = cluster("c", &nodes);
    (nodes.iter_mut()).for_each(|node| node.run(&with_stores(1, &block)));
    settle_all(&nodes.each_ref());
    let hello = Hello::persistent("s");
    join(&hello, &nodes[0]).subscribed("t/+", 1).leave();
    publish_round(&nodes[1], "1");
    // The other servers learn the number from the first store.
    nodes[0].reload(&with_stores(4, &block));
    await_spread(&nodes[0], 3);
    let info = nodes[0].client().must("STREAM.INFO.$MQTT_keeper_3", "");
    assert_eq!(info["config"]["num_replicas"], 3);
    publish_round(&nodes[2], "2");
    nodes[0].kill();
    assert_retained(&nodes[1], "2");
    assert_rounds(&mut join(&hello, &nodes[2]), &["1", "2"]);
}

#[test]
fn a_leaf_node_uses_all_stores_of_its_hub_unless_it_is_of_an_earlier_release() {
    let of_hub = with_stores(4, "").replace("@store", "@store, domain: hub");
    let hub = Node::hub(OURS[0], &of_hub);
    let hello = Hello::persistent("s");
    hello.at(&hub).subscribed("t/+", 1).leave();
    let remote = dialling(&hub.url(Port::Leaf, ""), "");
    let leaf = Node::start(
        OURS[1],
        "leaf",
        &format!("mqtt {{ @mqtt, js_domain: hub }}\n{remote}"),
    );
    publish_round(&leaf, "x");
    assert_rounds(&mut join(&hello, &leaf), &["x"]);
    let mut old = peers::leaf(&hub, "old", "");
    eventually("the hub says why it opens no channel", || {
        // An earlier release repeats this request for a channel.
        old.tell("LMSG $MQTT.TL.domain.hub 5\r\n\0\x01\0\0\0\r\n");
        require(
            hub.log().contains("cannot use 4 session stores"),
            "no such line",
        )
    });
}

#[test]
fn two_jetstreams_with_different_numbers_of_stores_queue_and_retain_for_each_other() {
    let of = |count, domain: &str| {
        with_stores(count, "").replace("@store", &format!("@store, domain: {domain}"))
    };
    let hub = Node::hub(OURS[0], &of(4, "hub"));
    let leaf = Node::start(
        OURS[0],
        "leaf",
        &(of(3, "leaf") + &dialling(&hub.url(Port::Leaf, ""), "")),
    );
    let hello = Hello::persistent("s");
    let mut devices = [&hub, &leaf].map(|node| hello.at(node).subscribed("t/+", 1));
    settle_all(&[&hub, &leaf]);
    for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
        publish_round(from, &from.name);
        (devices.iter_mut()).for_each(|device| assert_rounds(device, &[&from.name]));
        assert_retained(to, &from.name);
    }
}
