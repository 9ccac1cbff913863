//! A snapshot has the state that a stream's messages do not show.

use super::backups::{back_up, back_up_with, noise, restore};
use super::{add, await_count, await_info, data, numbers, start, store, store_numbers};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

const CENTURY_NANOS: u64 = 100 * 366 * 86_400 * 1_000_000_000;

fn publish(client: &mut ApiClient, id: u64) -> Value {
    let header = format!("Nats-Msg-Id: {id}");
    client.request("o.a", &[&header], b"").json()
}

fn restore_whole(client: &mut ApiClient, backup: &(Value, Vec<u8>)) {
    let answer = restore(client, &backup.0, &backup.1);
    assert!(answer["error"].is_null(), "{answer}");
}

/// A stream that keeps one message, and has had the ids 1 to `count`.
fn with_removed_ids(count: u64) -> (StoringServer, ApiClient) {
    let config = json!({"max_msgs": 1, "duplicate_window": CENTURY_NANOS});
    let (server, mut client) = start(Launch::trunkline(2), config);
    for id in 1..count {
        client.send("o.a", "", &[&format!("Nats-Msg-Id: {id}")], b"");
    }
    assert_eq!(publish(&mut client, count)["seq"], count);
    (server, client)
}

#[test]
fn the_ids_of_removed_messages_come_back() {
    let (mut server, mut client) = with_removed_ids(2500);
    let backup = back_up(&mut client, "O");
    client.must("STREAM.DELETE.O", "");
    restore_whole(&mut client, &backup);

    for signal in [None, Some("KILL")] {
        if let Some(signal) = signal {
            server.restart(signal);
        }
        let mut client = server.client();
        for id in [1, 1025, 2499, 2500] {
            let ack = publish(&mut client, id);
            assert!(ack["duplicate"] == true && ack["seq"] == id, "{ack}");
        }
    }
}

#[test]
fn the_ids_of_later_messages_do_not() {
    let (server, mut client) = with_removed_ids(2500);
    let mut other = server.client();
    // The small window stops the backup before its last ids.
    let backup = back_up_with(&mut client, "O", 1024, 1024, || {
        for id in 2501..=2503 {
            publish(&mut other, id);
        }
    });
    client.must("STREAM.DELETE.O", "");
    restore_whole(&mut client, &backup);

    assert_eq!(publish(&mut client, 2499)["duplicate"], true);
    let ack = publish(&mut client, 2502);
    assert!(ack["duplicate"].is_null() && ack["seq"] == 2501, "{ack}");
}

#[test]
fn nats_server_skips_the_ids() {
    let (_server, mut client) = with_removed_ids(2500);
    store(&mut client, "o.a", &[], &noise(1));
    let backup = back_up(&mut client, "O");

    let other = StoringServer::start(Launch::nats_server().expect("nats-server is installed"));
    let mut client = other.client();
    restore_whole(&mut client, &backup);
    assert_eq!(data(&mut client, "O"), [noise(1)]);
}

#[test]
fn a_restored_source_does_not_copy_its_removed_messages_again() {
    let (_server, mut client) = start(Launch::trunkline(2), json!({}));
    store_numbers(&mut client, "o.a", 0..3, 0);
    add(&mut client, "S", json!({"sources": [{"name": "O"}]}));
    await_count(&mut client, "S", 3);
    client.must("STREAM.MSG.DELETE.S", r#"{"seq":3}"#);
    let backup = back_up(&mut client, "S");
    client.must("STREAM.DELETE.S", "");

    store_numbers(&mut client, "o.a", 3..4, 0);
    restore_whole(&mut client, &backup);
    await_info(&mut client, "S", |info| info["sources"][0]["seq"] == 4);
    assert_eq!(data(&mut client, "S"), ["0", "1", "3"]);
}

#[test]
fn a_source_that_is_restored_with_its_origin_repeats_nothing() {
    let (_server, mut client) = start(Launch::trunkline(2), json!({}));
    store_numbers(&mut client, "o.a", 0..3, 0);
    add(&mut client, "S", json!({"sources": [{"name": "O"}]}));
    await_count(&mut client, "S", 3);
    let backups = ["O", "S"].map(|stream| back_up(&mut client, stream));

    let other = StoringServer::start(Launch::trunkline(2));
    let mut client = other.client();
    for backup in &backups {
        restore_whole(&mut client, backup);
    }
    store_numbers(&mut client, "o.a", 3..4, 0);
    await_info(&mut client, "S", |info| info["sources"][0]["seq"] == 4);
    assert_eq!(data(&mut client, "S"), numbers(0..4));
}

/// `snapshot.s2` has the ids of removed messages and an ended schedule.
/// `WRITE_STORE=DIR` writes it, and its description.
#[test]
fn the_sample_snapshot_is_restored() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        return write_sample(&mut client, Path::new(&folder));
    }

    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
    let read = |name| fs::read(folder.join(name)).expect("the sample");
    let description = serde_json::from_slice(&read("snapshot.json")).expect("JSON");
    restore_whole(&mut client, &(description, read("snapshot.s2")));
    assert_eq!(publish(&mut client, 1)["duplicate"], true);

    // By the time that a new schedule has fired twice, the ended one would have fired too.
    let schedule = ["Nats-Schedule: @every 1s", "Nats-Schedule-Target: o.clock"];
    store(&mut client, "o.running", &schedule, "");
    await_info(&mut client, "O", |info| {
        info["state"]["messages"].as_u64() >= Some(4)
    });
    let info = client.must("STREAM.INFO.O", r#"{"subjects_filter":">"}"#);
    assert!(info["state"]["subjects"]["o.silent"].is_null(), "{info}");
}

fn write_sample(client: &mut ApiClient, folder: &Path) {
    let config = json!({
        "subjects": ["o.*"],
        "duplicate_window": CENTURY_NANOS,
        "allow_msg_schedules": true,
    });
    add(client, "O", config);
    publish(client, 1);
    let schedule = ["Nats-Schedule: @every 1s", "Nats-Schedule-Target: o.silent"];
    store(client, "o.ended", &schedule, "");
    store(client, "o.ended", &[], "");
    for sequence in [1, 3] {
        client.must("STREAM.MSG.DELETE.O", &json!({"seq": sequence}).to_string());
    }

    let (description, archive) = back_up(client, "O");
    fs::write(folder.join("snapshot.json"), format!("{description}\n")).expect("a folder");
    fs::write(folder.join("snapshot.s2"), archive).expect("a folder");
}
