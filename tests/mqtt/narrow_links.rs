//! Devices on servers whose links are slow, or down for a while.

use super::device::{Device, Hello, QOS_1, RETAIN};
use super::servers::join;
use super::{OURS, config};
use crate::links::nodes::{Brand, Node, Port, dialling, settle_all};
use crate::support::cluster::{eventually, require};
use crate::support::narrow_link::NarrowLink;
use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

/// Three servers whose routes all pass the links. The session store has one replica, so it stays in
/// place.
fn cluster(brand: Brand) -> ([Node; 3], [NarrowLink; 3]) {
    let mut nodes = ["a", "b", "c"].map(|name| Node::plan(brand, name));
    let links = (nodes.each_ref()).map(|node| NarrowLink::to(node.address(Port::Route)));
    for (node, own) in nodes.iter_mut().zip(&links) {
        let others = links.iter().filter(|link| link.address != own.address);
        let routes = Vec::from_iter(others.map(|link| format!("nats://{}", link.address)));
        let advertised = own.address;
        let block = format!(
            "cluster {{ name: c, @route, advertise: \"{advertised}\", routes: {routes:?} }}"
        );
        node.run(&config("stream_replicas: 1", &block));
    }
    settle_all(&nodes.each_ref());
    let mut client = nodes[0].client();
    eventually("all servers have joined JetStream", || {
        client.try_request("$JS.API.INFO", Duration::from_secs(1))?;
        let answer = client.api("STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#);
        require(answer.get("error").is_none(), answer.to_string())
    });
    (nodes, links)
}

/// A hub, and a leaf node without JetStream that reaches it over the link.
fn hub_and_leaf(inside: &str) -> (Node, Node, NarrowLink) {
    hub_and_leaf_of(OURS[0], inside)
}

/// The same with a leaf node of this brand.
pub(super) fn hub_and_leaf_of(brand: Brand, inside: &str) -> (Node, Node, NarrowLink) {
    let config = config("", "").replace("@store", "@store, domain: hub");
    // The leaf node must not learn of a way around the link.
    let config = config + "leafnodes { @leaf, no_advertise: true }";
    let hub = Node::start(OURS[0], "hub", &config);
    let link = NarrowLink::to(hub.address(Port::Leaf));
    let remote = dialling(&format!("nats://{}", link.address), "compression: off");
    let config = format!("mqtt {{ @mqtt, js_domain: hub\n{inside} }}\n{remote}");
    let leaf = Node::start(brand, "leaf", &config);
    settle_all(&[&hub, &leaf]);
    (hub, leaf, link)
}

/// Publishes as soon as `SUBACK` has come.
pub(super) fn check_suback_holds(mut subscriber: Device, publisher: &mut Device) {
    for number in 0..10 {
        let topic = format!("t/{number}");
        subscriber = subscriber.subscribed(&topic, 1);
        publisher.publish(QOS_1, &topic, "x");
        let message = subscriber.take_within(Duration::from_secs(10));
        assert_eq!(message.map(|it| it.topic), Some(topic));
    }
}

/// A device on the server of the session store, and one on another server.
fn near_and_far(nodes: &[Node; 3]) -> [Device; 2] {
    let _first = join(&Hello::clean(""), &nodes[0]);
    let info = nodes[0].client().api("STREAM.INFO.$MQTT_keeper", "");
    let is_leader = |node: &Node| info["cluster"]["leader"] == *node.name;
    // nats-server has no such stream.
    let near = nodes.iter().position(is_leader).unwrap_or(0);
    [near, (near + 1) % 3].map(|place| join(&Hello::clean(""), &nodes[place]))
}

fn check_slow_routes(brand: Brand) {
    let (nodes, links) = cluster(brand);
    // The subscriber is where the session store is, so its `SUBACK` crosses no route.
    let [subscriber, mut publisher] = near_and_far(&nodes);
    for link in &links {
        link.set_delay(Duration::from_millis(10));
    }
    check_suback_holds(subscriber, &mut publisher);
}

#[test]
fn a_clean_session_gets_what_is_published_after_suback_in_a_cluster() {
    check_slow_routes(OURS[0]);
}

#[test]
fn a_clean_session_gets_what_is_published_after_suback_in_a_cluster_of_nats_servers() {
    check_slow_routes(Brand::NatsServer);
}

#[test]
fn a_clean_session_gets_what_a_leaf_node_publishes_after_suback() {
    let (hub, leaf, link) = hub_and_leaf("js_api_timeout: 60s");
    link.set_delay(Duration::from_millis(10));
    let subscriber = join(&Hello::clean("s"), &hub);
    check_suback_holds(subscriber, &mut join(&Hello::clean("p"), &leaf));
}

#[test]
fn a_clean_session_misses_nothing_while_its_routes_are_down() {
    let (nodes, links) = cluster(OURS[0]);
    let [mut publisher, subscriber] = near_and_far(&nodes);
    let mut subscriber = subscriber.subscribed("t", 1);
    publisher.publish(QOS_1, "t", "first");
    assert_eq!(subscriber.take().payload, "first");
    links.iter().for_each(NarrowLink::cut);
    let mut missing = BTreeSet::from_iter((0..20).map(|number| number.to_string()));
    for payload in &missing {
        publisher.publish(QOS_1, "t", payload);
    }
    sleep(Duration::from_millis(500));
    links.iter().for_each(NarrowLink::heal);
    while !missing.is_empty() {
        let message = subscriber.take_within(Duration::from_secs(20));
        missing.remove(&message.expect("an acknowledged message").payload);
    }
}

#[test]
fn a_device_with_retained_messages_of_qos_0_stays_while_the_hub_is_away() {
    const COUNT: usize = 1100;
    let (hub, leaf, link) = hub_and_leaf("js_api_timeout: 2s");
    let mut watcher = join(&Hello::clean("w"), &leaf).subscribed("state", 0);
    let mut device = join(&Hello::clean("d"), &leaf);
    link.cut();
    leaf.await_log("connection closed");
    for pause in [1100, 2500] {
        (0..COUNT).for_each(|number| device.publish(RETAIN, "state", &number.to_string()));
        (0..COUNT).for_each(|_| drop(watcher.take()));
        sleep(Duration::from_millis(pause));
        device.unsubscribe("none");
    }
    link.heal();
    eventually("the last one is retained", || {
        let mut late = Hello::clean("").at(&hub).subscribed("state", 0);
        let payload = late
            .take_within(Duration::from_millis(100))
            .map(|it| it.payload);
        require(
            payload == Some((COUNT - 1).to_string()),
            format!("{payload:?}"),
        )
    });
    device.ping();
}

#[test]
fn a_message_that_takes_longer_than_js_api_timeout_is_acknowledged() {
    let (hub, leaf, link) = hub_and_leaf("js_api_timeout: 2s");
    let mut publisher = join(&Hello::clean("p"), &leaf);
    link.set_bytes_per_second(Some(200_000));
    let payload = "x".repeat(700_000);
    publisher.publish(QOS_1 | RETAIN, "large", &payload);
    let mut late = Hello::clean("s").at(&hub).subscribed("large", 1);
    assert!(late.take().payload == payload);
}

#[test]
fn large_retained_messages_of_a_leaf_node_reach_the_sessions_of_its_hub() {
    let with_domain = |name: &str| {
        config("", "max_payload: 64KB\n").replace("@store", &format!("@store, domain: {name}"))
    };
    let hub = Node::hub(OURS[0], &with_domain("hub"));
    let remote = dialling(&hub.url(Port::Leaf, ""), "");
    let leaf = Node::start(OURS[0], "leaf", &(with_domain("leaf") + &remote));
    let mut session = Hello::persistent("s").at(&hub).subscribed("t/+", 1);
    let mut publisher = Hello::clean("p").at(&leaf);
    settle_all(&[&hub, &leaf]);
    // The copy of the first one has no room for further headers.
    let all = [
        (RETAIN, "r/full", 65_460),
        (QOS_1 | RETAIN, "t/half", 50_000),
    ];
    for (flags, topic, bytes) in all {
        publisher.publish(flags, topic, &"x".repeat(bytes));
    }
    let message = session.take_within(Duration::from_secs(10));
    assert_eq!(message.map(|it| it.payload.len()), Some(50_000));
    for (_, topic, bytes) in all {
        let mut late = Hello::clean("").at(&hub).subscribed(topic, 0);
        assert_eq!(late.take().payload.len(), bytes);
    }
}
