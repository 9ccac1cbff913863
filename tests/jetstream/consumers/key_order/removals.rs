//! Messages that leave the stream while they are deferred or in flight.

use super::super::{LONG, expect_messages, expect_soon, fetch_one};
use super::{INFO, expect, expect_numbers, publish, sequence_of, start};
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// How the message with the subject `s.a.doomed` is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Removal {
    Deletion,
    Purge,
    Expiry,
    Replacement,
}

impl Removal {
    fn start(consumer: Value) -> (StoringServer, ApiClient) {
        let stream = json!({"max_msgs_per_subject": 1, "allow_msg_ttl": true});
        start(stream, consumer)
    }

    fn publish(self, client: &mut ApiClient) {
        let headers: &[&str] = match self {
            Removal::Expiry => &["Nats-TTL: 3s"],
            _ => &[],
        };
        let ack = client.request("s.a.doomed", headers, b"").json();
        assert!(ack["error"].is_null(), "{ack}");
    }

    /// Removes it from a stream with four messages. Returns how many new ones that adds.
    fn apply(self, client: &mut ApiClient, sequence: u64) -> u64 {
        match self {
            Removal::Deletion => {
                let body = json!({ "seq": sequence }).to_string();
                client.must("STREAM.MSG.DELETE.S", &body);
            }
            Removal::Purge => drop(client.must("STREAM.PURGE.S", r#"{"filter":"s.a.doomed"}"#)),
            Removal::Expiry => {}
            Removal::Replacement => publish(client, "a.doomed"),
        }
        let added = u64::from(self == Removal::Replacement);
        expect_messages(client, 3 + added);
        added
    }
}

macro_rules! for_each_removal {
    ($($name:ident: $removal:ident, $answer:literal;)+) => {$(
        mod $name {
            use super::Removal;
            #[test]
            fn of_a_deferred_message_is_counted() {
                super::remove_deferred(Removal::$removal);
            }
            #[test]
            fn of_a_message_in_flight_keeps_its_key_until_the_worker_answers() {
                super::remove_in_flight(Removal::$removal, $answer);
            }
        }
    )+};
}

for_each_removal! {
    a_deletion: Deletion, "+TERM";
    a_purge: Purge, "-NAK";
    an_expiry: Expiry, "+ACK";
    a_replacement: Replacement, "+ACK";
}

fn remove_deferred(removal: Removal) {
    let (_server, mut client) = Removal::start(json!({}));
    publish(&mut client, "a.first");
    removal.publish(&mut client);
    publish(&mut client, "a.third b.x");
    let first = expect(&mut client, &[1, 4]);
    let added = removal.apply(&mut client, 2);
    expect(&mut client, &[]);
    expect_numbers(&mut client, [1 + added, 1 + added, 2], [0, 4]);
    first.values().for_each(|it| client.ack(it, "+ACK"));
    expect_numbers(&mut client, [1 + added, 1 + added, 0], [2, 4]);
    let third = expect(&mut client, &[3]);
    client.ack(&third[&3], "+ACK");
    expect(&mut client, &Vec::from_iter(5..5 + added));
}

fn remove_in_flight(removal: Removal, answer: &str) {
    let (_server, mut client) = Removal::start(json!({}));
    client.pull("S", "C", "1");
    removal.publish(&mut client);
    let doomed = client.next();
    publish(&mut client, "a.second a.third b.x");
    expect(&mut client, &[4]);
    let added = removal.apply(&mut client, 1);
    expect(&mut client, &[]);
    expect_soon(&mut client, INFO, "/num_deferred", 2 + added);
    client.ack(&doomed, answer);
    expect(&mut client, &[2]);
    expect_numbers(&mut client, [1 + added, 1 + added, 2], [1, 4]);
}

#[test]
fn a_removed_message_frees_its_key_when_its_ack_wait_ends() {
    const ACK_WAIT: Duration = Duration::from_secs(1);
    let (_server, mut client) = Removal::start(json!({"ack_wait": 1_000_000_000}));
    publish(&mut client, "a.doomed a.second");
    let before_delivery = Instant::now();
    assert_eq!(sequence_of(&fetch_one(&mut client)), 1);
    publish(&mut client, "a.doomed");
    assert_eq!(sequence_of(&fetch_one(&mut client)), 2);
    assert!(before_delivery.elapsed() >= ACK_WAIT);
}

#[test]
fn a_purge_of_everything_leaves_nothing_deferred() {
    let (_server, mut client) = start(json!({}), json!({}));
    publish(&mut client, "a.x a.x b.x b.x a.x");
    let first = expect(&mut client, &[1, 3]);
    client.ack(&first[&3], "+ACK");
    client.must("STREAM.PURGE.S", "");
    let info = client.consumer("S", "C");
    assert_eq!(info["num_pending"], 0, "{info}");
    assert!(info["num_deferred"].is_null(), "{info}");
    publish(&mut client, "a.x b.x");
    expect(&mut client, &[7]);
    client.ack(&first[&1], "+ACK");
    expect(&mut client, &[6]);
    expect_numbers(&mut client, [0, 0, 2], [5, 7]);
}

#[test]
fn a_limit_of_the_stream_takes_the_oldest_deferred_messages() {
    let (_server, mut client) = start(json!({"max_msgs": 4}), json!({}));
    publish(&mut client, "a.x a.x a.x a.x");
    let first = expect(&mut client, &[1]);
    publish(&mut client, "b.x c.x d.x");
    assert_eq!(client.fetch("S", "C", 3, LONG).len(), 3);
    client.ack(&first[&1], "+ACK");
    expect_numbers(&mut client, [1, 1, 3], [3, 7]);
    expect(&mut client, &[4]);
}
