//! A hundred thousand subscriptions of one connection work. `UNSUB` and a disconnect end them and
//! free their memory: repeated rounds need no more memory than one.

use crate::support::actors::{Bystanders, TEST_TIMEOUT, is_served, join, write_publish};
use crate::support::{Launch, RawClient, wait_until};

const SUBSCRIPTIONS: usize = 100_000;
/// Rounds until every shard has allocated its memory: the connection is on another shard each time.
const WARM: u32 = 2;
/// How much as many rounds again may add: a fraction of what leaks would cost.
const GROWTH_MAX_KIB: u64 = 32 << 10;

on_1_2_and_4_shards!(expensive_memory_is_freed);

fn expensive_memory_is_freed(shards: u32) {
    let server = Launch::trunkline(shards)
        .start()
        .expect("the server starts");
    let bystanders = Bystanders::start(server.address());
    let mut publisher = join(server.address());
    let mut client = join(server.address());
    let mut warm_kib = 0;
    for round in 0..2 * WARM * shards {
        subscribe_all(&mut client);
        for index in [0, 1, SUBSCRIPTIONS / 2, SUBSCRIPTIONS - 1] {
            let mut publish = Vec::new();
            write_publish(&mut publish, &format!("many.{index}.x"), b"hi");
            publisher.send(&publish).expect("the server reads");
            let message = client.message().expect("every subscription works");
            assert_eq!(message.sid, index.to_string());
        }
        // In every other round, the disconnect ends them.
        if round % 2 == 0 {
            unsubscribe_all(&mut client);
        } else {
            client = join(server.address());
        }
        let mut asker = server.join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
        asker.patience(TEST_TIMEOUT);
        crate::support::actors::subscribe(&mut asker, "inbox 1");
        let gone = || {
            asker
                .send(b"PUB many.77.x inbox 0\r\n\r\nPING\r\n")
                .expect("the server reads");
            let line = asker.line().expect("an answer arrives");
            if line.starts_with(b"HMSG") {
                while asker.line().expect("the status ends, then PONG") != b"PONG\r\n" {}
                return true;
            }
            false
        };
        assert!(
            wait_until(TEST_TIMEOUT, gone),
            "nobody is interested any more"
        );
        if round + 1 == WARM * shards {
            warm_kib = server.resident_kib();
        }
    }
    let grown_kib = server.resident_kib().saturating_sub(warm_kib);
    println!("{warm_kib} KiB at half time, {grown_kib} KiB more at the end");
    assert!(grown_kib < GROWTH_MAX_KIB, "memory grew by {grown_kib} KiB");
    bystanders.finish();
}

fn subscribe_all(client: &mut RawClient) {
    let mut bytes = Vec::new();
    for index in 0..SUBSCRIPTIONS {
        // One in ten is a pattern.
        let last = if index % 10 == 0 { "*" } else { "x" };
        bytes.extend_from_slice(format!("SUB many.{index}.{last} {index}\r\n").as_bytes());
    }
    client.send(&bytes).expect("the server reads");
    is_served(client).expect("the server answers");
}

fn unsubscribe_all(client: &mut RawClient) {
    let mut bytes = Vec::new();
    for index in 0..SUBSCRIPTIONS {
        bytes.extend_from_slice(format!("UNSUB {index}\r\n").as_bytes());
    }
    client.send(&bytes).expect("the server reads");
    is_served(client).expect("all are gone");
}
