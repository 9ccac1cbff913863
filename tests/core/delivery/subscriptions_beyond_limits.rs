//! A subscription is refused with a clear error if it would make every message to a subject
//! expensive: by the number of queue groups, or by overlapping wildcards. The connection stays, and
//! everything else works.

use crate::support::actors::{TEST_TIMEOUT, is_served, join, write_publish};
use crate::support::{Launch, wait_until};

/// From `base::limits`.
const QUEUE_GROUPS_MAX: usize = 16_384;

on_1_2_and_4_shards!(
    one_queue_group_too_many_is_refused,
    wildcards_that_overlap_too_much_are_refused,
);

fn one_queue_group_too_many_is_refused(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut client = join(server.address());
    let mut bytes = Vec::new();
    for number in 0..QUEUE_GROUPS_MAX {
        bytes.extend_from_slice(format!("SUB hot q{number} {number}\r\n").as_bytes());
    }
    client.send(&bytes).expect("the server reads");
    is_served(&mut client).expect("the server answers");
    // The limit counts all shards together, once they have announced their subscriptions.
    let mut other = join(server.address());
    other
        .send(b"SUB hot extra 1\r\n")
        .expect("the server reads");
    other.expect_line("-ERR 'maximum queue groups exceeded'");
    other
        .send(b"SUB hot q5 2\r\nSUB hot 3\r\nSUB cold extra 4\r\n")
        .expect("the server reads");
    is_served(&mut other).expect("what is not meant is taken");
    let mut publish = Vec::new();
    write_publish(&mut publish, "cold", b"hi");
    other.send(&publish).expect("the server reads");
    assert_eq!(other.message().expect("it works").sid, "4");
    // An `UNSUB` makes room.
    client.send(b"UNSUB 0\r\n").expect("the server reads");
    is_served(&mut client).expect("it has gone");
    other
        .send(b"SUB hot extra 5\r\n")
        .expect("the server reads");
    is_served(&mut other).expect("there is room");
    drop(client);
    let is_empty = || {
        other
            .send(b"SUB hot new 6\r\nUNSUB 6\r\n")
            .expect("the server reads");
        is_served(&mut other).is_ok()
    };
    assert!(wait_until(TEST_TIMEOUT, is_empty), "the groups have gone");
}

fn wildcards_that_overlap_too_much_are_refused(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let mut client = join(server.address());
    let mut bytes = Vec::new();
    let depth = 14;
    for number in 0..1u32 << depth {
        let tokens = (0..depth).map(|at| if number >> at & 1 == 0 { "a" } else { "*" });
        let pattern = tokens.collect::<Vec<_>>().join(".");
        bytes.extend_from_slice(format!("SUB {pattern}.x.> {number}\r\n").as_bytes());
    }
    bytes.extend_from_slice(b"PING\r\n");
    client.send(&bytes).expect("the server reads");
    let mut rejected = 0;
    loop {
        match client.line().expect("an answer arrives") {
            line if line == b"PONG\r\n" => break,
            line => assert_eq!(line, b"-ERR 'maximum overlapping wildcards exceeded'\r\n"),
        }
        rejected += 1;
    }
    assert!((1..1 << depth).contains(&rejected), "{rejected}");
    // The first pattern was accepted, and so are patterns that do not overlap.
    client
        .send(b"SUB b.*.> last\r\n")
        .expect("the server reads");
    is_served(&mut client).expect("the server answers");
    let mut publish = Vec::new();
    write_publish(&mut publish, "b.c.d", b"hi");
    client.send(&publish).expect("the server reads");
    assert_eq!(client.message().expect("it works").sid, "last");
}
