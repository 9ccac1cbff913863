//! Wills that fire while the store has no room.

use super::OURS;
use super::device::{self, Hello, QOS_1, RETAIN};
use crate::links::nodes::Node;
use std::io::{Read, Write};

#[test]
fn a_retained_will_replaces_its_message_in_a_full_store() {
    let config = "jetstream { @store, max_file_store: 100KB }\nmqtt { @mqtt }";
    let node = Node::start(OURS[0], "one", config);
    let mut hello = Hello::clean("d").will("state", &[]).bytes();
    // This flag of `CONNECT` retains the will.
    hello[9] |= 0x20;
    let mut socket = device::dial(&node).stream().try_clone().expect("a socket");
    socket.write_all(&hello).expect("the server reads");
    socket.read_exact(&mut [0; 4]).expect("it is let in");
    Hello::clean("p")
        .at(&node)
        .publish(QOS_1 | RETAIN, "state", "online");
    let mut watcher = Hello::clean("w").at(&node).subscribed("state", 0);
    assert_eq!(watcher.take().payload, "online");
    let (mut client, mut count) = (node.client(), 0);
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
    drop(socket);
    assert_eq!(watcher.take().payload, "gone");
    let mut later = Hello::clean("l").at(&node).subscribed("state", 0);
    assert_eq!(later.take().payload, "gone");
}
