//! Devices in clusters and on leaf nodes.

use super::device::{Device, Hello, QOS_1, QOS_2, RETAIN};
use super::{OURS, config};
use crate::links::nodes::{Brand, Node, Port, cluster, dialling, each, settle_all, until_last};
use crate::support::cluster::eventually;
use std::time::Duration;

/// The cluster may have no leader yet.
pub(super) fn join(hello: &Hello, node: &Node) -> Device {
    eventually("the device is let in", || {
        hello.try_at(node).map_err(|code| code.to_string())
    })
}

/// A session of `a` is found, taken over and served at `b`.
fn check_roaming(a: &Node, b: &Node) {
    let hello = Hello::persistent(&format!("from {}", a.name));
    let topic = format!("{}/x", a.name);
    let mut old = join(&hello, a).subscribed(&topic, 2);
    let mut publisher = join(&Hello::persistent("publisher"), b);
    publisher.publish(QOS_2 | RETAIN, &topic, "1");
    assert_eq!(old.peek().payload, "1");
    let mut new = hello.at(b);
    assert_eq!((old.await_end(), new.has_session), (None, true));
    assert_eq!(new.take().payload, "1");
    assert_eq!(
        Hello::clean("").at(a).subscribed(&topic, 0).take().payload,
        "1"
    );
    Hello::clean("").at(a).publish(QOS_1, &topic, "2");
    assert_eq!(new.take().payload, "2");
    new.unsubscribe("none");
}

#[test]
fn sessions_survive_the_loss_of_their_leader() {
    let mut nodes = ["a", "b", "c"].map(|name| Node::plan(OURS[1], name));
    let config = config("", &cluster("c", &nodes));
    nodes.iter_mut().for_each(|node| node.run(&config));
    settle_all(&nodes.each_ref());
    check_roaming(&nodes[0], &nodes[1]);
    let info = nodes[0].client().must("STREAM.INFO.$MQTT_keeper", "");
    assert_eq!(info["config"]["num_replicas"], 3);
    let leader = nodes
        .iter()
        .position(|node| info["cluster"]["leader"] == *node.name)
        .unwrap();
    nodes.swap(0, leader);
    let away = Hello::persistent("away");
    away.at(&nodes[0]).subscribed("t", 1).leave();
    let mut staying = Hello::persistent("staying")
        .at(&nodes[1])
        .subscribed("t", 1);
    Hello::clean("")
        .at(&nodes[0])
        .publish(QOS_1 | RETAIN, "t", "before");
    assert_eq!(staying.take().payload, "before");
    staying.unsubscribe("none");
    nodes[0].kill();
    let mut back = join(&away, &nodes[2]);
    assert_eq!((back.has_session, &*back.take().payload), (true, "before"));
    back.unsubscribe("none");
    assert_eq!(
        join(&Hello::clean(""), &nodes[2])
            .subscribed("t", 0)
            .take()
            .payload,
        "before"
    );
    Hello::clean("").at(&nodes[2]).publish(QOS_1, "t", "after");
    assert_eq!([back.take().payload, staying.take().payload], ["after"; 2]);
}

#[test]
fn a_takeover_publishes_the_will_of_a_device_whose_server_hangs() {
    let mut nodes = ["a", "b", "c"].map(|name| Node::plan(OURS[0], name));
    let config = config("", &cluster("c", &nodes));
    nodes.iter_mut().for_each(|node| node.run(&config));
    settle_all(&nodes.each_ref());
    join(&Hello::persistent("w"), &nodes[0])
        .subscribed("will", 1)
        .leave();
    let info = nodes[0].client().must("STREAM.INFO.$MQTT_keeper", "");
    nodes.sort_by_key(|node| info["cluster"]["leader"] != *node.name);
    let _old = join(&Hello::persistent("s").will("will", &[]), &nodes[1]);
    nodes[1].server().signal("STOP").expect("it runs");
    assert!(join(&Hello::persistent("s"), &nodes[0]).has_session);
    assert_eq!(
        join(&Hello::persistent("w"), &nodes[0]).take().topic,
        "will"
    );
    nodes[1].kill();
}

#[test]
fn a_leaf_node_without_jetstream_uses_the_sessions_of_its_hub() {
    each(&["", "hub"], |domain| {
        let [own, wanted] = ["domain", "js_domain"].map(|key| {
            if domain.is_empty() {
                String::new()
            } else {
                format!(", {key}: {domain}")
            }
        });
        let shared = if domain.is_empty() {
            "default_js_domain { \"$G\": \"\" }\n"
        } else {
            ""
        };
        let hub = Node::hub(
            OURS[1],
            &config("", shared).replace("@store", &format!("@store{own}")),
        );
        let config = format!(
            "{shared}mqtt {{ @mqtt, js_api_timeout: 60s{wanted} }}\n{}",
            dialling(&hub.url(Port::Leaf, ""), "")
        );
        let leaf = Node::start(OURS[0], "leaf", &config);
        check_roaming(&leaf, &hub);
        check_roaming(&hub, &leaf);
    });
}

#[test]
fn messages_reach_the_sessions_on_both_sides_of_a_leaf_node_once() {
    each(&[OURS[1], Brand::NatsServer], |brand| {
        let with_domain =
            |name: &str| config("", "").replace("@store", &format!("@store, domain: {name}"));
        let hub = Node::hub(brand, &with_domain("hub"));
        let leaf = Node::start(
            OURS[0],
            "leaf",
            &(with_domain("leaf") + &dialling(&hub.url(Port::Leaf, ""), "")),
        );
        let nodes = [&hub, &leaf];
        let [mut here, away] = ["here", "away"].map(|id| {
            nodes.map(|node| {
                Hello::persistent(&format!("{id}-{}", node.name))
                    .at(node)
                    .subscribed("t/+", 1)
            })
        });
        away.into_iter().for_each(Device::leave);
        let mut watcher = hub.subscriber(&["*.msgs.>", "last"]);
        settle_all(&nodes);
        for node in nodes {
            let mut publisher = Hello::clean(&node.name).at(node);
            publisher.publish(RETAIN, &format!("r/{}", node.name), "kept");
            publisher.publish(QOS_1, "t/a", &node.name);
            here.iter_mut()
                .for_each(|device| assert_eq!(device.take().payload, node.name));
        }
        for node in nodes {
            let mut back = Hello::persistent(&format!("away-{}", node.name)).at(node);
            assert_eq!([back.take().payload, back.take().payload], ["hub", "leaf"]);
            for topic in ["r/hub", "r/leaf"] {
                eventually("it is retained", || {
                    let mut device = Hello::clean("").at(node).subscribed(topic, 0);
                    device.raw.patience(Duration::from_millis(500));
                    device.read().map_err(|error| error.to_string())
                });
            }
        }
        hub.client().raw.publish_and_sync("last", b"");
        assert!(!hub.is_trunkline() || until_last(&mut watcher).is_empty());
    });
}

#[test]
fn a_message_from_another_account_reaches_a_persistent_session_that_is_there() {
    let mut nodes = ["a", "b"].map(|name| Node::plan(OURS[0], name));
    let accounts = "accounts {
        A { jetstream: true, users: [{ user: a, password: p }], exports: [{ stream: t }] }
        B { jetstream: true, users: [{ user: b, password: p }], imports: [{ stream: { account: A, subject: t } }] } }";
    let config = config("stream_replicas: 1", &(cluster("c", &nodes) + accounts));
    nodes.iter_mut().for_each(|node| node.run(&config));
    let mut device = join(&Hello::persistent("s").login("b", "p"), &nodes[1]).subscribed("t", 1);
    let mut publisher = join(&Hello::clean("p").login("a", "p"), &nodes[0]);
    device.raw.patience(Duration::from_millis(200));
    eventually("it arrives", || {
        publisher.publish(QOS_1, "t", "x");
        device.read().map_err(|error| error.to_string())
    });
}
