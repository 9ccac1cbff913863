//! A bad packet ends its own connection, with a reason, and no other.

use super::device::{Hello, PUBREC, QOS_2, counted, dial, packet, string};
use super::{OURS, plain, server};

#[test]
fn each_bad_packet_gets_its_reason_code() {
    let node = server(OURS[1], "", "max_payload: 100KB");
    let mut bystander = Hello::clean("b").at(&node).subscribed("#", 0);
    let publish = |topic: &[u8], properties: &[u8]| {
        packet(0x30, &[string(topic), counted(properties)].concat())
    };
    let subscribe = |filters: &[u8]| packet(0x82, &[&[0, 1, 0], filters].concat());
    for (bytes, code) in [
        (vec![0x30, 0xff, 0xff, 0xff, 0xff, 0x01], 0x81),
        (vec![0x30, 0xff, 0xff, 0xff, 0x7f], 0x95),
        (packet(0x36, b"\0\x01a\0\x01\0"), 0x81),
        (packet(0x32, b"\0\x01a\0\0\0"), 0x82),
        (packet(0x30, b"\0\x09a"), 0x81),
        (publish(b"a\0b", &[]), 0x81),
        (publish(b"\xed\xa0\x80", &[]), 0x81),
        (publish(b"a/+", &[]), 0x90),
        (publish(&[b'/'; 65_535], &[]), 0x90),
        (publish(b"a", &[0x23, 0, 33]), 0x94),
        (publish(b"", &[0x23, 0, 1]), 0x82),
        (publish(b"a", &[0x01, 0, 0x01, 0]), 0x82),
        (publish(b"a", &[0x7f]), 0x81),
        (subscribe(&[]), 0x82),
        (subscribe(&b"\0\x01a\0".repeat(10_000)), 0x97),
        (packet(0xc0, &[0]), 0x81),
        (Hello::clean("again").v5(&[]).bytes(), 0x82),
    ] {
        let mut device = Hello::clean("d").v5(&[]).at(&node);
        device.raw.send(&bytes).unwrap();
        assert_eq!(
            device.await_end(),
            Some(code),
            "{:?}",
            &bytes[..bytes.len().min(16)]
        );
        bystander.ping();
    }
    node.await_log("mid:");
}

#[test]
fn a_bad_filter_fails_alone() {
    let node = plain(OURS[0]);
    let mut old = Hello::clean("old").at(&node);
    let mut new = Hello::clean("new").v5(&[]).at(&node);
    for filter in [
        "a/#/b",
        "a#",
        "+a",
        "$share/g",
        "$share//a",
        &"+/".repeat(200),
    ] {
        assert_eq!(
            [
                old.subscribe_with(filter, 0, &[]),
                new.subscribe_with(filter, 0, &[])
            ],
            [0x80, 0x8f],
            "{filter}"
        );
    }
}

#[test]
fn what_is_no_connect_is_closed_with_a_line_in_the_log() {
    let node = plain(OURS[0]);
    let mut old = Hello::clean("d").bytes();
    old[8] = 3;
    assert_eq!(Hello::persistent("").try_at(&node).err(), Some(2));
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"CONNECT {}\r\n",
        b"\xc0\0",
        &old,
    ] {
        let mut raw = dial(&node);
        raw.send(bytes).unwrap();
        assert!(std::iter::from_fn(|| raw.exactly(1).ok()).count() <= 4 && raw.has_ended());
    }
    node.await_log("clean session flag");
}

#[test]
fn unreleased_messages_of_qos_2_have_a_limit() {
    let node = plain(OURS[0]);
    let mut device = Hello::clean("d").v5(&[]).at(&node);
    (1..=1024).for_each(|id| device.offer(QOS_2, id, "a", &[], ""));
    (1..=1024_u16).for_each(|id| assert_eq!(device.expect(PUBREC)[..2], id.to_be_bytes()));
    device.offer(QOS_2, 1025, "a", &[], "");
    assert_eq!(device.await_end(), Some(0x93));
}

#[test]
fn a_device_that_never_acknowledges_is_a_slow_consumer() {
    let node = server(
        OURS[0],
        "max_ack_pending: 1",
        "max_pending: 1MB, max_payload: 100KB",
    );
    let mut device = Hello::clean("d").at(&node).subscribed("a", 1);
    let mut publisher = Hello::clean("p").at(&node);
    (0..40).for_each(|_| publisher.publish(super::device::QOS_1, "a", &"x".repeat(50_000)));
    device.peek();
    device.await_end();
    node.await_log("slow consumer");
}
