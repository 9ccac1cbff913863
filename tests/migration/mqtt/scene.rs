//! MQTT clients that leave each kind of unfinished work, and come back for it.

use crate::mqtt::device::{
    CONNACK, DUP, Device, Hello, PUBACK, PUBCOMP, PUBREC, PUBREL, Published, QOS_1, QOS_2, RETAIN,
};
use crate::support::RawClient;
use crate::support::cluster::eventually;
use std::net::SocketAddr;

/// The first identifier that either server gives in a session.
const FIRST_ID: u16 = 1;
const HELD_ID: u16 = 7;

/// Without an id, the session is clean. It tries again while the server has no sessions to give.
pub(super) fn connect(address: SocketAddr, id: &str) -> Device {
    let hello = Hello {
        resumes: !id.is_empty(),
        ..Hello::clean(id)
    };
    eventually("a client connects", || {
        let socket = RawClient::connect(address).map_err(|error| error.to_string())?;
        let mut device = hello.say(socket);
        match device.read() {
            Ok((CONNACK, body)) if body[1] == 0 => device.has_session = body[0] == 1,
            other => return Err(format!("{other:?}")),
        }
        Ok(device)
    })
}

/// A message as `TOPIC PAYLOAD QOS`, perhaps with ` retained`.
pub(super) fn describe(message: &Published) -> String {
    let topic = &message.topic;
    let payload = &message.payload;
    let flags = message.flags;
    let retained = if flags & RETAIN != 0 { " retained" } else { "" };
    format!("{topic} {payload} {}{retained}", flags >> 1 & 3)
}

pub(super) fn subscriber(address: SocketAddr, id: &str, filters: &[(&str, u8)]) -> Device {
    let mut device = connect(address, id);
    for (filter, qos) in filters {
        device = device.subscribed(filter, *qos);
    }
    device
}

pub(super) fn fill(address: SocketAddr) {
    let mut sender = connect(address, "sender");
    sender.publish(RETAIN, "keep/a.b", "dotted");
    for (topic, payload) in [("one", "old"), ("one", "new"), ("gone", "x"), ("gone", "")] {
        sender.publish(RETAIN | QOS_1, &format!("keep/{topic}"), payload);
    }
    subscriber(address, "away", &[("a/#", 1), ("b", 2), ("c", 0)]).leave();

    let mut busy = subscriber(address, "busy", &[("a/+", 1)]);
    for number in 1..=3 {
        sender.publish(QOS_1, &format!("a/{number}"), "early");
        let id = busy.peek().id;
        if number == 2 {
            busy.send(PUBACK, &id.to_be_bytes());
        }
    }
    busy.leave();
    subscriber(address, "late", &[("a/+", 2)]).leave();

    let mut receiver = subscriber(address, "receiver", &[("r", 2)]);
    sender.publish(QOS_2, "r", "received");
    let message = receiver.peek();
    assert_eq!(
        (&*describe(&message), message.id),
        ("r received 2", FIRST_ID)
    );
    receiver.send(PUBREC, &FIRST_ID.to_be_bytes());
    assert_eq!(receiver.expect(PUBREL), FIRST_ID.to_be_bytes());
    receiver.leave();

    sender.publish(QOS_1, "a", "above");
    sender.publish(QOS_2, "a/4", "later");
    sender.publish(QOS_2, "b", "released");
    sender.offer(QOS_2, HELD_ID, "b", &[], "held");
    assert_eq!(sender.expect(PUBREC), HELD_ID.to_be_bytes());
    sender.leave();
}

/// nats-server reads its retained messages in the background when its first client connects, and
/// a subscription misses those that it has not read yet.
pub(super) fn await_retained(address: SocketAddr) {
    eventually("the retained messages are read", || {
        let mut reader = subscriber(address, "", &[("keep/#", 0)]);
        reader.publish(0, "keep/end", "end");
        let topics = std::iter::repeat_with(|| reader.peek().topic);
        let found: Vec<String> = topics.take_while(|it| it != "keep/end").collect();
        match found.len() {
            2 => Ok(()),
            _ => Err(format!("{found:?}")),
        }
    });
}

pub(super) fn assert_retained(address: SocketAddr) {
    let mut reader = subscriber(address, "", &[("keep/#", 1)]);
    let mut found = [(); 2].map(|()| describe(&reader.peek()));
    found.sort();
    assert_eq!(
        found,
        ["keep/a.b dotted 0 retained", "keep/one new 1 retained"]
    );
    connect(address, "").publish(QOS_1, "keep/end", "end");
    assert_eq!(describe(&reader.peek()), "keep/end end 1");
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
        sender.offer(QOS_2 | DUP, HELD_ID, "b", &[], "held");
        assert_eq!(sender.expect(PUBREC), HELD_ID.to_be_bytes());
    }
    sender.send(PUBREL, &HELD_ID.to_be_bytes());
    assert_eq!(sender.expect(PUBCOMP), HELD_ID.to_be_bytes());

    let mut receiver = resume("receiver");
    assert_eq!(receiver.expect(PUBREL), FIRST_ID.to_be_bytes());
    receiver.send(PUBCOMP, &FIRST_ID.to_be_bytes());

    let of_away = "a/1 early 1, a/2 early 1, a/3 early 1, a above 1, a/4 later 1, b released 2, \
                   b held 2";
    let mut devices = [
        ("away", of_away),
        ("busy", "a/1 early 1, a/3 early 1, a/4 later 1"),
        ("late", "a/4 later 2"),
    ]
    .map(|(id, expected)| {
        let mut device = resume(id);
        let mut expected = expected.split(", ").collect::<Vec<_>>();
        let mut found: Vec<String> = expected.iter().map(|_| describe(&device.peek())).collect();
        if !is_trunkline {
            found.sort();
            expected.sort_unstable();
        }
        assert_eq!(found, expected, "{id}");
        device
    });
    sender.publish(QOS_1, "a/end", "end");
    for device in &mut devices {
        assert_eq!(describe(&device.peek()), "a/end end 1");
    }
    sender.publish(QOS_1, "c", "live");
    assert_eq!(describe(&devices[0].peek()), "c live 0");
    sender.publish(QOS_1, "r", "end");
    assert_eq!(describe(&receiver.peek()), "r end 1");
}
