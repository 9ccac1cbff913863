//! Backups of a consumer with deferred messages. `migration/key_order.rs` converts the same one.

use super::super::{LONG, SHORT};
use super::{Deliveries, create, expect, expect_numbers, publish, sequence_of};
use crate::jetstream::copies::backups::{back_up, restore};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use serde_json::json;
use std::collections::BTreeSet;

/// Makes a consumer that has finished 1 and 4, has 2 and 6 in flight, and defers 3, 5 and 7.
/// Returns the deliveries in flight.
pub(crate) fn leave_gaps(client: &mut ApiClient) -> Deliveries {
    create(client, json!({}), json!({}));
    publish(client, "a.x a.x a.y b.x a.x b.x b.y");
    let first = expect(client, &[1, 4]);
    first.values().for_each(|it| client.ack(it, "+ACK"));
    let in_flight = expect(client, &[2, 6]);
    expect_numbers(client, [3, 3, 2], [1, 6]);
    in_flight
}

/// nats-server has taken over the consumer of [`leave_gaps`]. It may deliver 4 again.
pub(crate) fn assert_nothing_is_skipped(client: &mut ApiClient, in_flight: &Deliveries) {
    let mut seen = BTreeSet::new();
    let unfinished = BTreeSet::from([2, 3, 5, 6, 7]);
    wait_until(LONG, || {
        // Their ack wait is long.
        for message in in_flight.values() {
            client.send(&message.reply, "", &[], b"-NAK");
        }
        seen.extend(client.fetch("S", "C", 10, SHORT).iter().map(sequence_of));
        seen.is_superset(&unfinished)
    });
    seen.remove(&4);
    assert_eq!(seen, unfinished);
}

/// A backup of [`leave_gaps`], restored on this server.
fn restored_on(launch: Launch) -> (StoringServer, Deliveries) {
    let origin = StoringServer::start(Launch::trunkline(2));
    let mut client = origin.client();
    let in_flight = leave_gaps(&mut client);
    let (request, archive) = back_up(&mut client, "S");
    let server = StoringServer::start(launch);
    let answer = restore(&mut server.client(), &request, &archive);
    assert!(answer["error"].is_null(), "{answer}");
    (server, in_flight)
}

#[test]
fn a_restored_consumer_is_exact() {
    let (mut server, in_flight) = restored_on(Launch::trunkline(2));
    let mut client = server.client();
    expect(&mut client, &[]);
    expect_numbers(&mut client, [3, 3, 2], [1, 6]);
    server.restart("KILL");
    let mut client = server.client();
    in_flight.values().for_each(|it| client.ack(it, "+ACK"));
    let next = expect(&mut client, &[3, 7]);
    client.ack(&next[&3], "+ACK");
    expect(&mut client, &[5]);
}

#[test]
fn a_restore_on_the_other_brand_skips_nothing() {
    let (server, in_flight) = restored_on(Launch::nats_server().expect("nats-server is installed"));
    assert_nothing_is_skipped(&mut server.client(), &in_flight);
}
