//! An archive has the messages of one moment, whatever clients do to the stream meanwhile. Those of
//! nats-server do not.

use super::backups::{back_up_with, noise, restore_in_chunks};
use super::{PATIENCE, add, messages, store, with};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::{Value, json};

const KEYS: u64 = 400;

fn put(client: &mut ApiClient, key: u64, revision: u64) {
    let body = noise(revision * KEYS + key);
    store(client, &format!("o.{key}"), &[], &body);
}

/// Backs up a stream of [`KEYS`] messages while `change` runs, and restores it.
fn compare(fields: Value, change: impl Fn(&mut ApiClient)) {
    for storage in ["file", "memory"] {
        // With this limit, segments have 1 MiB.
        let server = StoringServer::start_with(Launch::trunkline(2), "max_file_store: 16MB");
        let mut client = server.client();
        let own = json!({"subjects": ["o.*"], "storage": storage});
        add(&mut client, "O", with(own, fields.clone()));
        client.add_consumer("O", "C", r#""ack_policy":"explicit""#);
        (0..KEYS).for_each(|key| put(&mut client, key, 0));
        let before = messages(&mut client, "O");
        let (request, archive) = back_up_with(&mut client, "O", 32 << 10, 32 << 10, || {
            change(&mut server.client());
        });
        client.must("STREAM.DELETE.O", "");
        let answer = restore_in_chunks(&mut client, &request, &archive, 128 << 10);
        assert_eq!(answer["state"]["messages"], KEYS, "{storage}: {answer}");
        assert!(messages(&mut client, "O") == before, "{storage}");
        assert_eq!(client.consumer("O", "C")["num_pending"], KEYS);
    }
}

#[test]
fn keys_that_are_overwritten_or_deleted_meanwhile_are_in_the_archive() {
    compare(json!({"max_msgs_per_subject": 1}), |client| {
        (0..KEYS).step_by(8).for_each(|key| put(client, key, 1));
        client.must("STREAM.MSG.DELETE.O", r#"{"seq":300}"#);
        client.must("STREAM.PURGE.O", r#"{"filter":"o.301"}"#);
    });
}

#[test]
fn expensive_messages_that_are_purged_meanwhile_are_in_the_archive() {
    compare(json!({}), |client| {
        assert_eq!(client.must("STREAM.PURGE.O", "")["purged"], KEYS);
        put(client, 0, 1);
    });
}

#[test]
fn expensive_jobs_that_are_done_meanwhile_are_in_the_archive() {
    compare(json!({"retention": "workqueue"}), |client| {
        for job in client.fetch("O", "C", 100, PATIENCE) {
            client.ack(&job, "+ACK");
        }
    });
}
