//! The stream of a session store, and the names of the messages and states in its log.

use super::layout::stream_of;
use crate::call_context::SECOND;
use serde_json::{Value, json};
use trunkline_configuration::config::mqtt::{PRIVATE_PREFIX, QUEUED_PREFIX, RETAINED_PREFIX};

pub const STREAM: &str = "$MQTT_keeper";
/// The name prefix of a session's state in the log, followed by the session's number. State number
/// 0 holds the store's [`PartitionState`].
const STATE: &str = ".mqtt";
/// The prefix of the subjects of queued messages, as in nats-server.
pub const QUEUED: &[u8] = QUEUED_PREFIX.as_bytes();
/// The prefix of the subjects of retained messages, as in nats-server.
pub const RETAINED: &[u8] = RETAINED_PREFIX.as_bytes();

/// The configuration of [`STREAM`], in the JetStream API's format.
pub fn stream_config(replicas: usize) -> Value {
    stream_config_of(0, replicas)
}

/// The configuration of the stream of the store with this index.
pub fn stream_config_of(index: u8, replicas: usize) -> Value {
    let subject = match index {
        0 => format!("{PRIVATE_PREFIX}none"),
        _ => format!("{PRIVATE_PREFIX}none.{index}"),
    };
    json!({
        "name": stream_of(index),
        "description": "Sessions, queued and retained messages of MQTT clients",
        "subjects": [subject],
        "storage": "file",
        "num_replicas": replicas,
        "duplicate_window": SECOND,
        "allow_direct": true,
    })
}

/// Whether `name` is the name of a session's state in the log.
pub fn is_state(name: &[u8]) -> bool {
    number_in(name).is_some()
}

pub(crate) fn number_in(state: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(state.strip_prefix(STATE.as_bytes())?);
    digits.ok()?.parse().ok()
}

pub(crate) fn state_of(number: u64) -> Vec<u8> {
    format!("{STATE}{number}").into_bytes()
}
