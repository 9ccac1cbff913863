//! Wills that fire while the store has no room.

use super::OURS;
use super::device::{self, Hello, QOS_1, RETAIN, string};
use crate::links::nodes::Node;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The flag of `CONNECT` that retains the will.
pub(super) const WILL_RETAIN: u8 = 0x20;

fn small_server() -> Node {
    let config = "jetstream { @store, max_file_store: 100KB }\nmqtt { @mqtt }";
    Node::start(OURS[0], "one", config)
}

/// Connects a device whose will has QoS 1. `flags` are further ones of `CONNECT`.
pub(super) fn with_will(node: &Node, topic: &str, payload: &str, flags: u8) -> TcpStream {
    let hello = Hello {
        will: Some([string(topic), string(payload)].concat()),
        ..Hello::clean(&topic.replace('/', "-"))
    };
    let mut hello = hello.bytes();
    let name = hello.windows(4).position(|it| it == b"MQTT");
    hello[name.expect("the name of the protocol") + 5] |= flags;
    let mut socket = device::dial(node).stream().try_clone().expect("a socket");
    socket.write_all(&hello).expect("the server reads");
    socket.read_exact(&mut [0; 4]).expect("it is let in");
    socket
}

fn fill_store(node: &Node) {
    let mut client = node.client();
    let mut count = 0;
    for bytes in [10_000, 500, 1] {
        let headers = ["Nmqtt-Pub: 1", "Nmqtt-Retain: 1"];
        loop {
            count += 1;
            let answer = client.request(&format!("{count}"), &headers, &vec![b'x'; bytes]);
            if answer.json()["error"]["err_code"] == 10023 {
                break;
            }
            assert!(count < 1000, "the store becomes full");
        }
    }
}

#[test]
fn a_retained_will_replaces_its_message_in_a_full_store() {
    let node = small_server();
    let socket = with_will(&node, "state", "gone", WILL_RETAIN);
    Hello::clean("p")
        .at(&node)
        .publish(QOS_1 | RETAIN, "state", "online");
    let mut watcher = Hello::clean("w").at(&node).subscribed("state", 0);
    assert_eq!(watcher.take().payload, "online");
    fill_store(&node);
    drop(socket);
    assert_eq!(watcher.take().payload, "gone");
    let mut later = Hello::clean("l").at(&node).subscribed("state", 0);
    assert_eq!(later.take().payload, "gone");
}

#[test]
fn a_rejected_will_reaches_a_connected_persistent_session() {
    let node = small_server();
    let will = "x".repeat(1000);
    let socket = with_will(&node, "state", &will, 0);
    let mut watcher = Hello::persistent("w").at(&node).subscribed("state", 1);
    fill_store(&node);
    drop(socket);
    assert_eq!(watcher.take().payload, will);
}

#[test]
fn wills_take_a_full_store_only_so_far_beyond_its_limit() {
    let node = small_server();
    let will = "x".repeat(3900);
    let mut watcher = Hello::clean("w").at(&node).subscribed("state/#", 0);
    let mut publisher = Hello::clean("p").at(&node);
    let mut sockets = Vec::new();
    for number in 0..80 {
        let topic = format!("state/{number}");
        sockets.push(with_will(&node, &topic, &will, WILL_RETAIN));
        publisher.publish(QOS_1 | RETAIN, &topic, "online");
        assert_eq!(watcher.take().payload, "online");
    }
    fill_store(&node);
    for socket in sockets {
        drop(socket);
        assert_eq!(watcher.take().payload, will);
    }
    let mut later = Hello::clean("l").at(&node).subscribed("state/#", 0);
    let mut retained = vec![later.take()];
    let wait = Duration::from_millis(500);
    retained.extend(std::iter::from_fn(|| later.take_within(wait)));
    assert!(retained.iter().all(|message| message.payload == will));
    assert!(
        retained.len() * will.len() <= 256 << 10,
        "{}",
        retained.len()
    );
}
