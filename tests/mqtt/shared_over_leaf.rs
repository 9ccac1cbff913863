//! Shared subscriptions with members on a hub and on a leaf node that has its own JetStream.

use super::device::{Device, Hello, QOS_1};
use super::servers::join;
use super::shared::{COUNT, assert_each_once, member, payloads, publish};
use super::{OURS, config};
use crate::links::nodes::{Node, Port, dialling, settle_all};
use crate::support::narrow_link::NarrowLink;
use std::thread::sleep;
use std::time::Duration;
use trunkline::mqtt::records::{Content, Offer, Part, PeerMessage, to_bytes};

const FILTER: &str = "$share/g/t";

pub(super) fn with_domain(name: &str, max_payload: &str) -> String {
    config("", &format!("max_payload: {max_payload}\n"))
        .replace("@store", &format!("@store, domain: {name}"))
}

fn hub_and_leaf() -> [Node; 2] {
    let hub = Node::hub(OURS[0], &with_domain("hub", "64KB"));
    let url = hub.url(Port::Leaf, "");
    with_leaf(hub, &url)
}

fn with_leaf(hub: Node, url: &str) -> [Node; 2] {
    let config = with_domain("leaf", "64KB") + &dialling(url, "");
    let leaf = Node::start(OURS[0], "leaf", &config);
    // The first device starts the session store of its server.
    for node in [&hub, &leaf] {
        Hello::clean("").at(node).leave();
    }
    settle_all(&[&hub, &leaf]);
    [hub, leaf]
}

/// Returns when each session store has heard what the other one has said, and the answer to that.
fn settle_session_stores(nodes: &[Node; 2]) {
    let hello = Hello::persistent("witness");
    let mut witnesses = (nodes.each_ref()).map(|node| hello.at(node).subscribed("settled", 1));
    for side in [0, 1, 0, 1] {
        Hello::clean("")
            .at(&nodes[side])
            .publish(QOS_1, "settled", "");
        for witness in &mut witnesses {
            assert_eq!(witness.take().topic, "settled");
        }
    }
    for mut witness in witnesses {
        witness.unsubscribe("settled");
    }
}

#[test]
fn one_member_on_either_side_gets_each_message() {
    let nodes = hub_and_leaf();
    let clean = Hello::clean("c");
    let persistent = Hello::persistent("p");
    for (topic, hellos) in [
        ("a", [&persistent, &persistent]),
        ("b", [&clean, &clean]),
        ("c", [&persistent, &clean]),
    ] {
        let filter = format!("$share/g/{topic}");
        let mut members = [0, 1].map(|side| member(hellos[side], &nodes[side], &filter, 1));
        settle_session_stores(&nodes);
        for node in &nodes {
            publish(node, QOS_1, topic);
            settle_session_stores(&nodes);
            assert_each_once(&payloads(&mut members, COUNT));
        }
        members.into_iter().for_each(Device::leave);
    }
}

#[test]
fn a_member_that_was_away_gets_nothing_that_the_other_side_has_handled() {
    let mut nodes = hub_and_leaf();
    let hello = Hello::persistent("m");
    // Its queue keeps the messages in the log of the hub, beyond the restart.
    let bystander = Hello::persistent("bystander");
    bystander.at(&nodes[0]).subscribed("t", 1).leave();
    member(&hello, &nodes[0], FILTER, 1).leave();
    let mut members = [member(&hello, &nodes[1], FILTER, 1)];
    for node in &nodes {
        publish(node, QOS_1, "t");
        assert_each_once(&payloads(&mut members, COUNT));
        settle_session_stores(&nodes);
    }
    nodes[0].kill();
    nodes[0].run_again();
    let mut back = join(&hello, &nodes[0]);
    Hello::clean("").at(&nodes[0]).publish(QOS_1, "t", "new");
    assert_eq!(back.take().payload, "new");
}

#[test]
fn the_member_that_comes_back_first_gets_what_has_waited_on_the_other_side() {
    let nodes = hub_and_leaf();
    let hello = Hello::persistent("m");
    for node in &nodes {
        member(&hello, node, FILTER, 1).leave();
    }
    // With what the session stores add, it is longer than a message of the link.
    let large = "x".repeat(65_536 - 120);
    Hello::clean("").at(&nodes[0]).publish(QOS_1, "t", &large);
    publish(&nodes[0], QOS_1, "t");
    let mut first = hello.at(&nodes[1]);
    assert!(first.take().payload == large);
    assert_each_once(&payloads(&mut [first], COUNT));
    settle_session_stores(&nodes);
    let mut second = hello.at(&nodes[0]);
    Hello::clean("").at(&nodes[0]).publish(QOS_1, "t", "new");
    assert_eq!(second.take().payload, "new");
}

#[test]
fn the_other_side_gets_what_the_last_member_of_a_side_has_not_acknowledged() {
    let nodes = hub_and_leaf();
    // A clean member has a queue because a persistent one has.
    let other = member(&Hello::persistent("m"), &nodes[1], FILTER, 1);
    let mut dying = member(&Hello::clean("m"), &nodes[0], FILTER, 1);
    settle_session_stores(&nodes);
    // It keeps that queue when it subscribes again.
    dying = dying.subscribed(FILTER, 1);
    settle_session_stores(&nodes);
    publish(&nodes[0], QOS_1, "t");
    (0..COUNT).for_each(|_| drop(dying.peek()));
    drop(dying);
    assert_each_once(&payloads(&mut [other], COUNT));
}

#[test]
fn a_queue_moves_to_a_side_with_a_smaller_max_payload() {
    let hub = Node::hub(OURS[0], &with_domain("hub", "1MB"));
    let url = hub.url(Port::Leaf, "");
    let nodes = with_leaf(hub, &url);
    let hello = Hello::persistent("m");
    for node in &nodes {
        member(&hello, node, FILTER, 1).leave();
    }
    let all = [200_000, 40_000, 40_001, 40_002].map(|bytes| "x".repeat(bytes));
    let mut publisher = Hello::clean("p").at(&nodes[0]);
    for payload in &all {
        publisher.publish(QOS_1, "t", payload);
    }
    let mut back = hello.at(&nodes[1]);
    for payload in &all {
        assert_eq!(back.take().payload.len(), payload.len());
    }
}

#[test]
fn an_offer_whose_receipt_is_late_is_stored_once() {
    // The leaf node must not learn of a way around the link.
    let config = with_domain("hub", "64KB") + "leafnodes { @leaf, no_advertise: true }";
    let hub = Node::start(OURS[0], "hub", &config);
    let link = NarrowLink::to(hub.address(Port::Leaf));
    let nodes = with_leaf(hub, &format!("nats://{}", link.address));
    let hello = Hello::persistent("m");
    member(&hello, &nodes[0], FILTER, 1).leave();
    let mut first = member(&hello, &nodes[1], FILTER, 1);
    // From now on the hub knows who takes its messages.
    Hello::clean("").at(&nodes[0]).publish(QOS_1, "t", "first");
    assert_eq!(first.take().payload, "first");
    settle_session_stores(&nodes);
    link.hold();
    publish(&nodes[0], QOS_1, "t");
    // The leaf node tells of its queue. The hub hears that after its wait, and before the receipt.
    first.leave();
    let back = hello.at(&nodes[1]);
    sleep(Duration::from_millis(5500));
    link.set_delay(Duration::from_millis(100));
    link.release();
    assert_each_once(&payloads(&mut [back], COUNT));
}

#[test]
fn a_stream_cannot_act_for_a_session_store() {
    let nodes = hub_and_leaf();
    let mut device = member(&Hello::persistent("m"), &nodes[1], FILTER, 1);
    settle_session_stores(&nodes);
    let messages = to_bytes(&Content {
        subject: b"t",
        headers: b"NATS/1.0\r\nNmqtt-Pub:1\r\n\r\n",
        payload: b"forged",
    });
    let offer = Offer {
        id: b"\0g t",
        number: 1,
        is_abandoned: false,
        messages: &messages,
    };
    let word = to_bytes(&PeerMessage::Offer { offer });
    let part = to_bytes(&Part {
        from: 7,
        offset: 0,
        is_last: true,
        bytes: &word,
    });
    let mut client = nodes[0].client();
    let republish = r#""republish":{"src":"in","dest":"$MQTT.TL.peers"}"#;
    client.add_stream("S", &format!(r#""subjects":["in"],{republish}"#));
    assert_eq!(client.store("in", &part)["seq"], 1);
    client.add_consumer("S", "C", r#""deliver_subject":"$MQTT.TL.peers""#);
    settle_session_stores(&nodes);
    assert_eq!(client.consumer("S", "C")["delivered"]["consumer_seq"], 0);
    Hello::clean("").at(&nodes[0]).publish(QOS_1, "t", "real");
    assert_eq!(device.take().payload, "real");
}
