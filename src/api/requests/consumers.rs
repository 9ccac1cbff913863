//! Consumer requests and their responses.

use super::{Cluster, ConsumerStatus, Page};
use crate::consumer_config::ConsumerConfig;
use crate::json::{Nanos, Time, is_default};
use crate::ledger::ConsumerLedger;
use crate::progress::SequencePair;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The body of `CONSUMER.CREATE`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename = "CreateConsumerRequest")]
pub struct ConsumerRequest {
    #[serde(rename = "stream_name")]
    pub stream: String,
    pub config: ConsumerConfig,
    pub action: Action,
    /// Reject conflicting settings instead of adjusting them.
    pub pedantic: bool,
}

/// Whether a request may create a consumer, update one, or do either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    #[default]
    #[serde(rename = "")]
    Both,
    Create,
    Update,
}

/// The body of `CONSUMER.PAUSE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiConsumerPauseRequest")]
pub struct PauseRequest {
    /// The zero time clears the pause.
    pub pause_until: Time,
}

/// The body of `CONSUMER.UNPIN`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiConsumerUnpinRequest")]
pub struct UnpinRequest {
    pub group: String,
}

/// The body of `CONSUMER.RESET`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename = "JSApiConsumerResetRequest")]
pub struct ResetRequest {
    /// Zero resets to the message after the ack floor.
    #[serde(rename = "seq")]
    pub sequence: u64,
}

/// A consumer's configuration and state, as returned in responses.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerInfo {
    #[serde(rename = "stream_name")]
    pub stream: String,
    pub name: String,
    pub created: Time,
    pub config: ConsumerConfig,
    pub delivered: SequenceInfo,
    pub ack_floor: SequenceInfo,
    pub num_ack_pending: usize,
    pub num_redelivered: u64,
    pub num_waiting: usize,
    pub num_pending: u64,
    /// How many of `num_pending` are waiting for an earlier message with the same key.
    #[serde(skip_serializing_if = "is_default")]
    pub num_deferred: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order_by: Option<Box<KeyOrder>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
    #[serde(skip_serializing_if = "is_default")]
    pub push_bound: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub paused: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub pause_remaining: Nanos,
    #[serde(rename = "ts")]
    pub time: Time,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub priority_groups: Vec<PriorityGroup>,
    #[serde(rename = "trunkline", skip_serializing_if = "Option::is_none")]
    pub status: Option<Box<ConsumerStatus>>,
    /// For the monitor: why the consumer makes no progress, if it is stalled.
    #[serde(skip)]
    pub stall: Option<Stall>,
    /// For the monitor: the message that holds back the ack floor.
    #[serde(skip)]
    pub first_pending: Option<u64>,
    /// For the monitor, if the stream has `max_age`: the age of the oldest message that the
    /// consumer still needs.
    #[serde(skip)]
    pub backlog_age: Option<Duration>,
    /// Only available on the server that runs the consumer.
    #[serde(skip)]
    pub ledger: Option<Box<ConsumerLedger>>,
}

/// Why a consumer with work to do makes no progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stall {
    Paused,
    /// The user that owns the consumer has lost the named grant.
    Forbidden(Box<str>),
    /// No client is pulling, or subscribed to the deliver subject.
    NoClient,
    /// The subscriber does not respond to flow control.
    FlowControl,
    /// `max_ack_pending` is reached, and no acks arrive.
    AckPending,
    /// Most pending messages are being redelivered repeatedly.
    Redelivering {
        /// The delivery count of the first pending message.
        deliveries: u32,
        /// Whether the clients requested the delays, or `max_deliver` will end the retries.
        is_expected: bool,
    },
    /// Dead letters cannot be stored, for the given reason.
    DeadLetters(String),
    /// The first pending message is still unacked after `deliveries` deliveries, while others may
    /// be getting acks.
    AckFloor {
        deliveries: u32,
    },
}

/// A priority group and its pinned client, if it has one.
#[derive(Clone, Debug, Serialize)]
pub struct PriorityGroup {
    pub group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pinned_client_id: String,
    #[serde(rename = "pinned_ts")]
    pub pinned_since: Time,
}

/// The status of a consumer with per-key ordering.
#[derive(Clone, Debug, Serialize)]
pub struct KeyOrder {
    pub pattern: String,
    pub blocked_keys: usize,
    pub longest_blocked: Vec<BlockedKey>,
}

#[derive(Clone, Debug, Serialize)]
pub struct BlockedKey {
    pub key: String,
    /// The sequence of the key's message in flight, which blocks the later ones.
    pub stream_seq: u64,
    pub deliveries: u32,
    pub since: Time,
    pub num_deferred: u64,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct SequenceInfo {
    pub consumer_seq: u64,
    pub stream_seq: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_active: Option<Time>,
}

impl ConsumerInfo {
    /// Returns the last stream sequence that the consumer delivered or skipped.
    pub fn last_delivered(&self) -> u64 {
        self.delivered.stream_seq
    }

    pub fn has_delivered(&self) -> bool {
        self.delivered.consumer_seq > 0
    }

    /// Returns the stream sequence of the ack floor.
    pub fn last_acked(&self) -> u64 {
        self.ack_floor.stream_seq
    }
}

impl SequenceInfo {
    pub fn new(progress: SequencePair, last_active: Option<u64>) -> SequenceInfo {
        SequenceInfo {
            consumer_seq: progress.consumer_sequence,
            stream_seq: progress.stream_sequence,
            last_active: last_active.map(Time::since_epoch),
        }
    }
}

/// The response to `CONSUMER.NAMES` and `CONSUMER.LIST`.
#[derive(Clone, Debug, Serialize)]
pub struct ConsumerList<T> {
    #[serde(flatten)]
    pub page: Page,
    pub consumers: Vec<T>,
}

impl<T> Default for ConsumerList<T> {
    fn default() -> ConsumerList<T> {
        ConsumerList {
            page: Page::default(),
            consumers: Vec::new(),
        }
    }
}

/// The response to `CONSUMER.PAUSE`.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct PauseResponse {
    pub paused: bool,
    pub pause_until: Time,
    #[serde(skip_serializing_if = "is_default")]
    pub pause_remaining: Nanos,
}

/// The response to `CONSUMER.RESET`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ResetResponse {
    #[serde(flatten)]
    pub info: Option<ConsumerInfo>,
    /// The stream sequence at which delivery resumes.
    pub reset_seq: u64,
}
