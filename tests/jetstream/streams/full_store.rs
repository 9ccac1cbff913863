//! A full server or account takes a message that displaces as much as it adds.

use super::{COMMIT, PATIENCE, assert_rejected, assert_stored, count, store_with};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};

on_both_servers!(a_full_server_takes_messages_that_displace_others);

const LARGE: &[u8] = &[b'x'; 100_000];
const LIMITS: &str = "max_file_store: 1MB, max_memory_store: 1MB";

/// Fills a store of 1 MiB through a stream, and goes on publishing.
fn displace_in_every_way(client: &mut ApiClient) {
    // nats-server may find the files of a deleted stream again under the same name.
    let mut names = (0..).map(|number| format!("S{number}"));
    for storage in ["file", "memory"] {
        for (fields, headers, left) in [
            (r#""max_bytes":1048576"#, &[][..], 10),
            (r#""max_msgs":10"#, &[], 10),
            (r#""max_msgs_per_subject":10"#, &[], 10),
            (r#""max_msgs_per_subject":10,"discard":"new""#, &[], 10),
            (r#""allow_rollup_hdrs":true"#, &["Nats-Rollup: sub"], 1),
            (r#""allow_rollup_hdrs":true"#, &["Nats-Rollup: all"], 1),
        ] {
            let name = &names.next().expect("numbers do not end");
            client.add_stream(name, &format!(r#""storage":"{storage}",{fields}"#));
            for number in 1..=15 {
                let headers = if number > 10 { headers } else { &[] };
                let ack = store_with(client, name, headers, LARGE);
                assert_eq!(ack["seq"], number, "{storage} {fields}: {ack}");
            }
            assert_eq!(client.state(name)["messages"], left, "{storage} {fields}");
            client.must(&format!("STREAM.DELETE.{name}"), "");
        }
    }
}

fn a_full_server_takes_messages_that_displace_others(launch: Launch) {
    let server = StoringServer::start_with(launch, LIMITS);
    displace_in_every_way(&mut server.client());
}

/// nats-server refuses these for good.
#[test]
fn a_full_account_takes_messages_that_displace_others() {
    let account = "accounts { A { jetstream { max_file: 1MB, max_mem: 1MB }, \
                   users: [{user: a, password: p}] } }";
    let server = StoringServer::start(Launch::trunkline(2).config_line(account));
    let mut client = server.client_of("a");
    displace_in_every_way(&mut client);
    client.add_stream("S", r#""max_msgs":10"#);
    for _ in 0..10 {
        assert_stored(&client.store("S", LARGE));
    }
    assert_rejected(&client.store("S", &[b'x'; 150_000]), 10002);
}

/// A server with ten large messages on `s.0` to `s.9`, and no room for another one.
fn full_server(fields: &str) -> (StoringServer, ApiClient) {
    let server = StoringServer::start_with(Launch::trunkline(1), LIMITS);
    let mut client = server.client();
    client.add_stream("S", &format!(r#""subjects":["s.*"],{fields}"#));
    for key in 0..10 {
        assert_stored(&client.store(&format!("s.{key}"), LARGE));
    }
    assert_rejected(&client.store("s.new", LARGE), 10023);
    (server, client)
}

#[test]
fn a_message_that_displaces_too_little_is_rejected() {
    let (_server, mut client) = full_server(r#""max_msgs_per_subject":1,"max_msgs":11"#);
    // The oldest message is also the one of its subject, and counts once.
    assert_stored(&client.store("s.small", b""));
    assert_rejected(&client.store("s.0", &[b'x'; 150_000]), 10023);
    assert_stored(&client.store("s.0", &[b'x'; 140_000]));
    assert!(client.state("S")["bytes"].as_u64() <= Some(1 << 20));
}

#[test]
fn batches_overwrite_keys_of_a_full_server() {
    let (_server, mut client) =
        full_server(r#""max_msgs_per_subject":1,"allow_atomic":true,"allow_batched":true"#);
    let [first, second] = [1, 2].map(|number| format!("Nats-Batch-Sequence: {number}"));
    let id = "Nats-Batch-Id: b";
    assert!(store_with(&mut client, "s.1", &[id, &first], LARGE).is_null());
    assert_stored(&store_with(
        &mut client,
        "s.2",
        &[id, &second, COMMIT],
        LARGE,
    ));
    // Each of these two would fit alone.
    let medium = &LARGE[..30_000];
    assert!(store_with(&mut client, "s.a", &[id, &first], medium).is_null());
    assert_rejected(
        &store_with(&mut client, "s.b", &[id, &second, COMMIT], medium),
        10023,
    );
    client.listen("fast.>");
    client.send("s.3", "fast.b.10.fail.1.2.$FI", &[], LARGE);
    assert_stored(&client.next().json());
}

#[test]
fn a_single_schedule_makes_space_for_its_message() {
    let (_server, mut client) = full_server(r#""allow_msg_schedules":true"#);
    let schedule = [
        "Nats-Schedule: @at 2020-01-01T00:00:00Z",
        "Nats-Schedule-Target: s.due",
    ];
    assert_stored(&store_with(&mut client, "s.0", &schedule, LARGE));
    assert!(wait_until(PATIENCE, || count(&mut client, "S", "s.due") == 1));
}
