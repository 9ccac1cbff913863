//! The stream of a session store, and the names of the messages and states in its log.

use super::layout::stream_name;
use crate::call_context::SECOND;
use serde_json::{Value, json};
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, QUEUED_PREFIX, RETAINED_PREFIX};

pub const STREAM: &str = "$MQTT_keeper";
/// The name prefix of a session's state in the log, followed by the session's number. State number
/// 0 holds the store's [`PartitionState`].
const STATE_PREFIX: &str = ".mqtt";
/// The prefix of the subjects of queued messages, as in nats-server.
pub const QUEUED: &[u8] = QUEUED_PREFIX.as_bytes();
/// The prefix of the subjects of retained messages, as in nats-server.
pub const RETAINED: &[u8] = RETAINED_PREFIX.as_bytes();

/// The configuration of [`STREAM`], in the JetStream API's format.
pub fn stream_config(replicas: usize) -> Value {
    indexed_stream_config(0, replicas)
}

/// The configuration of the stream of the store with this index.
pub fn indexed_stream_config(index: u8, replicas: usize) -> Value {
    let subject = match index {
        0 => format!("{PRIVATE_PREFIX}none"),
        _ => format!("{PRIVATE_PREFIX}none.{index}"),
    };
    json!({
        "name": stream_name(index),
        "description": "Sessions, queued and retained messages of MQTT clients",
        "subjects": [subject],
        "storage": "file",
        "num_replicas": replicas,
        "duplicate_window": SECOND,
        "allow_direct": true,
    })
}

/// Whether `name` is the name of a session's state in the log.
pub fn is_state_name(name: &[u8]) -> bool {
    state_number(name).is_some()
}

pub(crate) fn state_number(name: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(name.strip_prefix(STATE_PREFIX.as_bytes())?);
    digits.ok()?.parse().ok()
}

pub(crate) fn state_name(number: u64) -> Vec<u8> {
    format!("{STATE_PREFIX}{number}").into_bytes()
}
