//! What a client sees of one server after a step, as named values without times and random ids.
//!
//! | name | value |
//! |---|---|
//! | `answer…` | the answer to the step |
//! | `stream.state…`, `stream.config…` | the information about the stream |
//! | `A.…` | the information about the consumer `A` |
//! | `A.got` | its deliveries and statuses during the step, one a line |
//! | `republished`, `advisories` | other messages during the step |

use crate::support::Message;
use data_encoding::BASE64;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Fields that differ from server to server by their nature.
const UNCOMPARED: &[&str] = &[
    "type",
    "created",
    "ts",
    "time",
    "first_ts",
    "last_ts",
    "last_active",
    "pause_remaining",
    "pinned_ts",
    "metadata",
    "api",
    "cluster",
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Observation {
    values: BTreeMap<String, String>,
    /// The consumers whose leader is not on the server of the client. It is not compared.
    pub(crate) remote: BTreeSet<String>,
}

impl Observation {
    /// The value of that name, or an empty text.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    pub(crate) fn add_line(&mut self, name: &str, line: &str) {
        let value = self.values.entry(name.to_owned()).or_default();
        if !value.is_empty() {
            value.push('\n');
        }
        value.push_str(line);
    }

    pub(crate) fn add_json(&mut self, name: &str, value: &Value) {
        match value {
            Value::Object(fields) => {
                for (key, value) in fields {
                    if !UNCOMPARED.contains(&key.as_str()) {
                        self.add_json(&format!("{name}.{key}"), value);
                    }
                }
            }
            Value::Array(values) if values.iter().any(Value::is_object) => {
                values.iter().for_each(|value| self.add_json(name, value));
            }
            Value::Null => {}
            Value::String(_) if name.ends_with(".pinned_client_id") => self.add_line(name, "pin"),
            Value::String(text) if name.ends_with(".hdrs") => {
                let block = BASE64.decode(text.as_bytes()).unwrap_or_default();
                self.add_line(name, &headers(&String::from_utf8_lossy(&block)));
            }
            Value::String(text) => self.add_line(name, text),
            other => self.add_line(name, &other.to_string()),
        }
    }

    /// The names whose values differ.
    pub(crate) fn differing<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let names: BTreeSet<&String> = self.values.keys().chain(other.values.keys()).collect();
        let names = names.into_iter().map(String::as_str);
        names.filter(|name| self.get(name) != other.get(name))
    }
}

/// The reply subject of a delivery.
#[derive(Debug, Clone)]
pub(crate) struct AckSubject {
    pub(crate) consumer: String,
    pub(crate) deliveries: u64,
    pub(crate) stream_sequence: u64,
    consumer_sequence: u64,
    pending: u64,
}

impl AckSubject {
    pub(crate) fn parse(subject: &str) -> Option<Self> {
        let tokens: Vec<&str> = subject.strip_prefix("$JS.ACK.")?.split('.').collect();
        let [
            ..,
            consumer,
            deliveries,
            in_stream,
            in_consumer,
            _time,
            pending,
        ] = tokens[..]
        else {
            return None;
        };
        Some(Self {
            consumer: consumer.to_owned(),
            deliveries: deliveries.parse().ok()?,
            stream_sequence: in_stream.parse().ok()?,
            consumer_sequence: in_consumer.parse().ok()?,
            pending: pending.parse().ok()?,
        })
    }
}

/// A message in one line. `in_order` adds the counts that depend on the order of deliveries.
pub(crate) fn describe(message: &Message, in_order: bool) -> String {
    let mut parts = Vec::new();
    if let Some(ack) = AckSubject::parse(&message.reply) {
        parts.push(format!(
            "seq={} delivery={}",
            ack.stream_sequence, ack.deliveries
        ));
        if in_order {
            parts.push(format!(
                "cseq={} pending={}",
                ack.consumer_sequence, ack.pending
            ));
        }
        parts.push(message.subject.clone());
    } else if message.sid == "again.>" {
        parts.push(message.subject.clone());
    }
    parts.push(headers(&message.headers()));
    let payload = String::from_utf8_lossy(message.payload());
    parts.push(format!(
        "'{}'/{}",
        payload.trim_end_matches('.'),
        payload.len()
    ));
    parts.retain(|part| !part.is_empty());
    parts.join(" ")
}

/// The status, and the headers in the order of their names.
fn headers(block: &str) -> String {
    let lines = block.lines().map(|line| match line.split_once(':') {
        Some((name @ ("Nats-Time-Stamp" | "Nats-Pin-Id"), _)) => name,
        Some((name, value)) if value.starts_with(" $JS.ACK.") => name,
        _ => line.trim_start_matches("NATS/1.0").trim(),
    });
    let mut lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    lines.sort_unstable();
    lines.iter().map(|line| format!("[{line}]")).collect()
}
