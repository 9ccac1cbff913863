//! What streams store, refuse and publish again.

mod batches;
mod cold_cache;
mod deletions;
mod full_store;
mod gateway;
mod large_answers;
mod large_payloads;
mod lowered_limits;
mod origins;
mod publishes;
mod schedules;
mod traces;
mod unwanted;
mod updates;

use crate::support::jetstream::ApiClient;
use crate::support::{Message, wait_until};
use serde_json::Value;
use std::time::Duration;

/// How long a test waits for something that must happen.
const PATIENCE: Duration = Duration::from_secs(30);

/// Replaces the configuration of a stream. `fields` is its JSON without name and braces.
fn update(client: &mut ApiClient, stream: &str, fields: &str) -> Value {
    let config = format!(r#"{{"name":"{stream}",{fields}}}"#);
    client.must(&format!("STREAM.UPDATE.{stream}"), &config)
}

/// Publishes with headers. Returns the acknowledgement, or `null` if that is empty.
fn store_with(client: &mut ApiClient, subject: &str, headers: &[&str], body: &[u8]) -> Value {
    let answer = client.request(subject, headers, body);
    if answer.body.is_empty() {
        Value::Null
    } else {
        answer.json()
    }
}

/// Publishes a message of an atomic batch, with further headers.
fn batched(client: &mut ApiClient, subject: &str, id: &str, number: u32, more: &[&str]) -> Value {
    let id = format!("Nats-Batch-Id: {id}");
    let number = format!("Nats-Batch-Sequence: {number}");
    store_with(client, subject, &[&[&*id, &*number], more].concat(), b"")
}

/// The header of the last message of an atomic batch.
const COMMIT: &str = "Nats-Batch-Commit: 1";

/// The last message of a subject, as a direct get has it.
fn last(client: &mut ApiClient, stream: &str, subject: &str) -> Message {
    client.request(&format!("$JS.API.DIRECT.GET.{stream}.{subject}"), &[], b"")
}

#[track_caller]
fn assert_stored(ack: &Value) {
    assert!(
        ack["error"].is_null() && ack["seq"].as_u64() > Some(0),
        "{ack}"
    );
}

#[track_caller]
fn assert_rejected(ack: &Value, code: u64) {
    assert_eq!(ack["error"]["err_code"], code, "{ack}");
}

/// How many messages of a subject a stream has.
fn count(client: &mut ApiClient, stream: &str, subject: &str) -> u64 {
    let filter = format!(r#"{{"subjects_filter":"{subject}"}}"#);
    let info = client.must(&format!("STREAM.INFO.{stream}"), &filter);
    info["state"]["subjects"][subject].as_u64().unwrap_or(0)
}

/// Waits until a stream has `more` messages of a subject than it has now.
#[track_caller]
fn await_more(client: &mut ApiClient, stream: &str, subject: &str, more: u64) {
    let wanted = count(client, stream, subject) + more;
    let has_them = wait_until(PATIENCE, || count(client, stream, subject) >= wanted);
    assert!(has_them, "{subject} gets no messages");
}
