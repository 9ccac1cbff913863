//! Copies of streams: mirrors, sources and backups.

mod across_leaf_nodes;
pub(crate) mod backups;
mod busy_backups;
mod in_a_cluster;
mod later_settings;
mod limits_of_origins;
mod mirrors;
mod namesakes;
mod narrow_backups;
mod rejections;
mod restores;
mod reused_sequences;
mod snapshot_contents;
mod sources;

use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use data_encoding::BASE64;
use serde_json::{Value, json};
use std::time::Duration;

/// How long a test waits for something that must happen. nats-server is slow to try again.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A server with the stream `O` on `o.*`.
fn start(launch: Launch, fields: Value) -> (StoringServer, ApiClient) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    add(&mut client, "O", with(fields, json!({"subjects": ["o.*"]})));
    (server, client)
}

fn with(mut object: Value, more: Value) -> Value {
    for (key, value) in more.as_object().expect("an object") {
        object[key] = value.clone();
    }
    object
}

/// Asks to create or update a stream. The answer may be an error.
fn configure(client: &mut ApiClient, verb: &str, name: &str, fields: Value) -> Value {
    let config = with(fields, json!({"name": name}));
    client.api(&format!("STREAM.{verb}.{name}"), &config.to_string())
}

pub(crate) fn add(client: &mut ApiClient, name: &str, fields: Value) -> Value {
    let answer = configure(client, "CREATE", name, fields);
    assert!(answer["error"].is_null(), "{answer}");
    answer
}

fn update(client: &mut ApiClient, name: &str, fields: Value) {
    let answer = configure(client, "UPDATE", name, fields);
    assert!(answer["error"].is_null(), "{answer}");
}

pub(crate) fn store(client: &mut ApiClient, subject: &str, headers: &[&str], body: &str) {
    let ack = client.request(subject, headers, body.as_bytes()).json();
    assert!(ack["error"].is_null(), "{ack}");
}

/// Stores the numbers of a range, each with so many blanks behind it.
fn store_numbers(
    client: &mut ApiClient,
    subject: &str,
    numbers: std::ops::Range<u64>,
    blanks: usize,
) {
    let body = |number: u64| format!("{number}{}", " ".repeat(blanks));
    for number in numbers.start..numbers.end - 1 {
        client.send(subject, "", &[], body(number).as_bytes());
    }
    store(client, subject, &[], &body(numbers.end - 1));
}

/// Waits until the info of a stream suits.
pub(crate) fn await_info(
    client: &mut ApiClient,
    stream: &str,
    suits: impl Fn(&Value) -> bool,
) -> Value {
    let mut info = Value::Null;
    let is_there = wait_until(PATIENCE, || {
        info = client.api(&format!("STREAM.INFO.{stream}"), "");
        suits(&info)
    });
    assert!(is_there, "{info}");
    info
}

pub(crate) fn await_count(client: &mut ApiClient, stream: &str, count: u64) -> Value {
    await_info(client, stream, |info| info["state"]["messages"] == count)
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Stored {
    sequence: u64,
    subject: String,
    time: String,
    headers: String,
    data: String,
}

fn messages(client: &mut ApiClient, stream: &str) -> Vec<Stored> {
    let mut all: Vec<Stored> = Vec::new();
    loop {
        let body = json!({"seq": all.last().map_or(1, |it| it.sequence + 1), "next_by_subj": ">"});
        let answer = client.api(&format!("STREAM.MSG.GET.{stream}"), &body.to_string());
        let Some(sequence) = answer["message"]["seq"].as_u64() else {
            assert_eq!(answer["error"]["err_code"], 10037, "{answer}");
            return all;
        };
        let text = |key: &str| {
            answer["message"][key]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        let decoded = |key| {
            let bytes = BASE64.decode(text(key).as_bytes()).expect("base64");
            String::from_utf8(bytes)
                .expect("text")
                .trim_end()
                .to_owned()
        };
        all.push(Stored {
            sequence,
            subject: text("subject"),
            time: text("time"),
            headers: decoded("hdrs"),
            data: decoded("data"),
        });
    }
}

pub(crate) fn data(client: &mut ApiClient, stream: &str) -> Vec<String> {
    messages(client, stream)
        .into_iter()
        .map(|it| it.data)
        .collect()
}

pub(crate) fn numbers(range: std::ops::Range<u64>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}
