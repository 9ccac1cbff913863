//! MQTT clients that leave each kind of unfinished work, and come back for it.

use super::device::{DUPLICATE, Device, PUBACK, PUBCOMP, PUBREC, PUBREL, QOS_1, QOS_2, RETAIN};
use crate::support::cluster::eventually;
use std::net::SocketAddr;

/// The first identifier that either server gives in a session.
const FIRST_ID: u16 = 1;
const HELD_ID: u16 = 7;

pub(super) fn connect(address: SocketAddr, id: &str) -> Device {
    eventually("a client connects", || Device::try_connect(address, id))
}

pub(super) fn subscriber(address: SocketAddr, id: &str, filters: &[(&str, u8)]) -> Device {
    let mut device = connect(address, id);
    for (filter, qos) in filters {
        device.subscribe(filter, *qos);
    }
    device
}

pub(super) fn fill(address: SocketAddr) {
    let mut sender = connect(address, "sender");
    sender.publish("keep/a.b", "dotted", RETAIN);
    for (topic, payload) in [("one", "old"), ("one", "new"), ("gone", "x"), ("gone", "")] {
        sender.publish(&format!("keep/{topic}"), payload, RETAIN | QOS_1);
    }
    subscriber(address, "away", &[("a/#", 1), ("b", 2), ("c", 0)]).leave();

    let mut busy = subscriber(address, "busy", &[("a/+", 1)]);
    for number in 1..=3 {
        sender.publish(&format!("a/{number}"), "early", QOS_1);
        let (_, id) = busy.message();
        if number == 2 {
            busy.say(PUBACK, id);
        }
    }
    busy.leave();
    subscriber(address, "late", &[("a/+", 2)]).leave();

    let mut receiver = subscriber(address, "receiver", &[("r", 2)]);
    sender.publish("r", "received", QOS_2);
    assert_eq!(receiver.message(), ("r received 2".to_owned(), FIRST_ID));
    receiver.say(PUBREC, FIRST_ID);
    receiver.hear(PUBREL, FIRST_ID);
    receiver.leave();

    sender.publish("a", "above", QOS_1);
    sender.publish("a/4", "later", QOS_2);
    sender.publish("b", "released", QOS_2);
    sender.offer("b", "held", QOS_2, HELD_ID);
    sender.leave();
}

pub(super) fn assert_retained(address: SocketAddr) {
    let mut reader = subscriber(address, "", &[("keep/#", 1)]);
    let mut found = [(); 2].map(|()| reader.message().0);
    found.sort();
    assert_eq!(
        found,
        ["keep/a.b dotted 0 retained", "keep/one new 1 retained"]
    );
    connect(address, "").publish("keep/end", "end", QOS_1);
    assert_eq!(reader.message().0, "keep/end end 1");
}

/// Each client of [`fill`] gets what it lacks, and nothing else. nats-server keeps no order.
pub(super) fn assert_sessions(address: SocketAddr, is_trunkline: bool) {
    let resume = |id| {
        let device = connect(address, id);
        assert!(device.has_session, "{id}");
        device
    };
    let mut sender = resume("sender");
    if is_trunkline {
        sender.offer("b", "held", QOS_2 | DUPLICATE, HELD_ID);
    }
    sender.say(PUBREL, HELD_ID);
    sender.hear(PUBCOMP, HELD_ID);

    let mut receiver = resume("receiver");
    receiver.hear(PUBREL, FIRST_ID);
    receiver.say(PUBCOMP, FIRST_ID);

    let of_away = "a/1 early 1, a/2 early 1, a/3 early 1, a above 1, a/4 later 1, b released 2, \
                   b held 2";
    let mut devices = [
        ("away", of_away),
        ("busy", "a/1 early 1, a/3 early 1, a/4 later 1"),
        ("late", "a/4 later 2"),
    ]
    .map(|(id, expected)| {
        let (mut device, mut expected) = (resume(id), expected.split(", ").collect::<Vec<_>>());
        let mut found: Vec<String> = expected.iter().map(|_| device.message().0).collect();
        if !is_trunkline {
            found.sort();
            expected.sort_unstable();
        }
        assert_eq!(found, expected, "{id}");
        device
    });
    sender.publish("a/end", "end", QOS_1);
    for device in &mut devices {
        assert_eq!(device.message().0, "a/end end 1");
    }
    sender.publish("c", "live", QOS_1);
    assert_eq!(devices[0].message().0, "c live 0");
    sender.publish("r", "end", QOS_1);
    assert_eq!(receiver.message().0, "r end 1");
}
