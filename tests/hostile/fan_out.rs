//! A receive buffer full of tiny messages for 10,000 subscriptions each. Before anything is sent, a
//! gigabyte could wait, although no client exceeds its limit. And large messages for many clients,
//! which take long to send.

use crate::stage::{Attack, Shard, Target, lines};
use crate::support::RawClient;

const CLIENTS: usize = 20;
const SUBSCRIPTIONS: usize = 10_000;

#[test]
fn fan_out_on_the_same_shard() {
    run(
        "tiny messages to 10,000 subscriptions of the same shard",
        Shard::Attacked,
    );
}

#[test]
fn fan_out_over_a_lane() {
    run(
        "tiny messages to 10,000 subscriptions of another shard",
        Shard::Other,
    );
}

fn run(name: &'static str, shard: Shard) {
    let subscriptions = lines(SUBSCRIPTIONS / CLIENTS, |number| format!("SUB w {number}"));
    let messages = b"PUB w 0\r\n\r\n".repeat(6000);
    // `max_pending` for each client, and the same again for buffers and data in transit.
    let waiting_mib = 4 * CLIENTS as u64;
    let attack = Attack::named(name)
        .config("max_pending: 4MB")
        .may_grow_by_mib(2 * waiting_mib);
    attack.run(|target| {
        let listener = |_| listener(target, shard, &subscriptions);
        let listeners: Vec<RawClient> = (0..CLIENTS).map(listener).collect();
        target.while_listening(&listeners, || target.flood(target.join(), &messages));
    });
}

#[test]
fn large_messages_on_the_same_shard() {
    run_large(
        "messages of 1 MB to 200 clients of the same shard",
        Shard::Attacked,
    );
}

#[test]
fn large_messages_over_a_lane() {
    run_large(
        "messages of 1 MB to 200 clients of another shard",
        Shard::Other,
    );
}

/// The outboxes share a message, but the kernel copies it for each of them.
fn run_large(name: &'static str, shard: Shard) {
    let message = format!("PUB w 1000000\r\n{}\r\n", "x".repeat(1_000_000));
    Attack::named(name).run(|target| {
        let listener = |_| listener(target, shard, b"SUB w 1\r\n");
        let listeners: Vec<RawClient> = (0..200).map(listener).collect();
        target.while_listening(&listeners, || {
            target.flood(target.join(), message.as_bytes());
        });
    });
}

fn listener(target: &Target<'_>, shard: Shard, subscriptions: &[u8]) -> RawClient {
    let mut client = target.join_on(shard, "");
    client.send(subscriptions).expect("the server reads");
    target.settle(&mut client).expect("the server answers");
    client
}
