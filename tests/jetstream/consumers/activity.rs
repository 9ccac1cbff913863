//! The `inactive_threshold` of a consumer counts from the end of its last use.
//!
//! A busy machine can only make a deletion seem later. So these tests wait for the deletion, and
//! check that it was not early.

use super::{EXPLICIT, expect_soon, fetch_one, fill};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use std::thread;
use std::time::{Duration, Instant};

const THRESHOLD: Duration = Duration::from_secs(2);

fn begin() -> (StoringServer, ApiClient) {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"],"storage":"memory""#);
    let nanos = THRESHOLD.as_nanos();
    let fields = format!(r#"{EXPLICIT},"ack_wait":500000000,"inactive_threshold":{nanos}"#);
    client.add_consumer("S", "C", &fields);
    (server, client)
}

#[track_caller]
fn expect_deletion_not_before(client: &mut ApiClient, end_of_use: Instant) {
    expect_soon(client, "CONSUMER.INFO.S.C", "/error/err_code", 10014);
    let idle = end_of_use.elapsed();
    assert!(idle >= THRESHOLD, "deleted after {idle:?}");
}

#[test]
fn a_pull_is_a_use_until_it_expires() {
    let (_server, mut client) = begin();
    let end = Instant::now() + THRESHOLD;
    assert!(client.fetch("S", "C", 1, THRESHOLD).is_empty());
    expect_deletion_not_before(&mut client, end);
}

#[test]
fn a_pull_is_a_use_until_its_client_leaves() {
    let (server, mut client) = begin();
    let mut leaving = server.client();
    leaving.pull("S", "C", "1");
    thread::sleep(THRESHOLD);
    let end = Instant::now();
    drop(leaving);
    expect_deletion_not_before(&mut client, end);
}

#[test]
fn a_message_is_a_use_until_its_delay_ends() {
    let (_server, mut client) = begin();
    fill(&mut client, "s", 1);
    let message = fetch_one(&mut client);
    let end = Instant::now() + Duration::from_secs(3);
    client.ack(&message, "-NAK 3s");
    expect_deletion_not_before(&mut client, end);
}

#[test]
fn a_message_is_a_use_until_it_is_removed() {
    let (_server, mut client) = begin();
    fill(&mut client, "s", 1);
    let message = fetch_one(&mut client);
    client.ack(&message, "-NAK 1h");
    thread::sleep(THRESHOLD);
    let end = Instant::now();
    client.must("STREAM.PURGE.S", "");
    expect_deletion_not_before(&mut client, end);
}

#[test]
fn a_new_threshold_counts_from_the_update() {
    let (_server, mut client) = begin();
    client.add_consumer("S", "C", EXPLICIT);
    thread::sleep(THRESHOLD);
    let end = Instant::now();
    let fields = format!(
        r#"{EXPLICIT},"inactive_threshold":{}"#,
        THRESHOLD.as_nanos()
    );
    client.add_consumer("S", "C", &fields);
    expect_deletion_not_before(&mut client, end);
}
