//! Consumers with `trunkline.order_by`: a key has one message in flight, and its messages come in
//! the stream's order. The simulator adds crashes at any moment.

pub(crate) mod copies;
mod deliveries;
mod removals;
mod restarts;
mod settings;

use super::{EXPLICIT, LONG, SHORT};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, Message, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const INFO: &str = "CONSUMER.INFO.S.C";
/// Longer than any test.
const PATIENT: &str = r#""ack_wait":600000000000"#;
const BY_KEY: &str = r#""metadata":{"trunkline.order_by":"s.*.>"}"#;

/// Deliveries by the sequences of their messages.
type Deliveries = BTreeMap<u64, Message>;

/// A server with [`create`]'s stream and consumer.
fn start(stream: Value, consumer: Value) -> (StoringServer, ApiClient) {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    create(&mut client, stream, consumer);
    (server, client)
}

/// Creates the stream `S` and its consumer `C`, each with these further fields. The key is the
/// second token.
fn create(client: &mut ApiClient, mut stream: Value, consumer: Value) {
    stream["name"] = json!("S");
    stream["subjects"] = json!(["s.>"]);
    client.must("STREAM.CREATE.S", &stream.to_string());
    let answer = configure(client, consumer);
    assert!(answer["error"].is_null(), "{answer}");
}

/// Creates or updates the consumer `C`. The answer may be an error.
fn configure(client: &mut ApiClient, fields: Value) -> Value {
    let usual = format!(r#"{{"durable_name":"C",{EXPLICIT},{PATIENT},{BY_KEY}}}"#);
    let mut config: Value = serde_json::from_str(&usual).expect("JSON");
    for (name, value) in fields.as_object().expect("an object") {
        config[name] = value.clone();
    }
    let request = json!({"stream_name": "S", "config": config});
    client.api("CONSUMER.CREATE.S.C", &request.to_string())
}

/// Publishes to `s.<word>` for each word. One without a dot has no key.
fn publish(client: &mut ApiClient, words: &str) {
    for word in words.split(' ') {
        let ack = client.store(&format!("s.{word}"), word.as_bytes());
        assert!(ack["error"].is_null(), "{ack}");
    }
}

/// A token of a delivery's ack subject, counted from its end.
fn number_of(message: &Message, place: usize) -> u64 {
    let token = message.reply.rsplit('.').nth(place);
    token.and_then(|it| it.parse().ok()).expect("a delivery")
}

fn sequence_of(message: &Message) -> u64 {
    number_of(message, 3)
}

/// How often the message was delivered.
fn count_of(message: &Message) -> u64 {
    number_of(message, 4)
}

/// Pulls, and must get these messages and no others. The order among keys is not promised.
#[track_caller]
fn expect(client: &mut ApiClient, sequences: &[u64]) -> Deliveries {
    let mut messages = match sequences.len() {
        0 => Vec::new(),
        count => client.fetch("S", "C", count, LONG),
    };
    messages.extend(client.fetch("S", "C", 100, SHORT));
    messages.sort_by_key(sequence_of);
    assert_eq!(Vec::from_iter(messages.iter().map(sequence_of)), sequences);
    sequences.iter().copied().zip(messages).collect()
}

/// Waits until the consumer shows `num_pending`, `num_deferred` and `num_ack_pending`, and the
/// stream sequences of `ack_floor` and `delivered`.
#[track_caller]
fn expect_numbers(client: &mut ApiClient, counts: [u64; 3], sequences: [u64; 2]) {
    let mut info = Value::Null;
    let is_reached = wait_until(LONG, || {
        info = client.api(INFO, "");
        let deferred = info["num_deferred"].as_u64().unwrap_or(0);
        let shown = json!([
            [info["num_pending"], deferred, info["num_ack_pending"]],
            [
                info["ack_floor"]["stream_seq"],
                info["delivered"]["stream_seq"]
            ]
        ]);
        shown == json!([counts, sequences])
    });
    assert!(is_reached, "not {counts:?} and {sequences:?}: {info}");
}
