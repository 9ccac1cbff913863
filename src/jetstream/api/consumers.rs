//! Requests about consumers, and the answers.

use super::Cluster;
use super::Page;
use crate::config::add_key_order;
use crate::consumer::config::{ConsumerConfig, ORDER_KEY};
use crate::consumer::{Consumer, KeyCounts, Moment, Progress, Stall};
use crate::json::{Nanos, Time, is_default};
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
    /// Contradictions are refused, not mended.
    pub pedantic: bool,
}

/// What a request may do.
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
    /// The zero time: no pause.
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
    /// 0: behind the ack floor.
    #[serde(rename = "seq")]
    pub sequence: u64,
}

/// One consumer, as requests show it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerInfo {
    #[serde(rename = "stream_name")]
    pub stream: String,
    pub name: String,
    pub created: Time,
    pub config: ConsumerConfig,
    delivered: Sequences,
    ack_floor: Sequences,
    pub num_ack_pending: usize,
    pub num_redelivered: u64,
    pub num_waiting: usize,
    pub num_pending: u64,
    /// Those of `num_pending` that wait behind a message of their key.
    #[serde(skip_serializing_if = "is_default")]
    pub num_deferred: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    order_by: Option<Box<KeyOrder>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Cluster>,
    #[serde(skip_serializing_if = "is_default")]
    push_bound: bool,
    #[serde(skip_serializing_if = "is_default")]
    paused: bool,
    #[serde(skip_serializing_if = "is_default")]
    pause_remaining: Nanos,
    #[serde(rename = "ts")]
    time: Time,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    priority_groups: Vec<PriorityGroup>,
    /// For the monitor.
    #[serde(skip)]
    pub stall: Option<Stall>,
    /// For the monitor: the message that the ack floor waits for.
    #[serde(skip)]
    pub first_pending: Option<u64>,
    /// For the monitor, if the stream has `max_age`: the age of the oldest message that it needs.
    #[serde(skip)]
    pub backlog_age: Option<Duration>,
}

/// The client that gets all messages for a group of clients, if there is one.
#[derive(Clone, Debug, Serialize)]
struct PriorityGroup {
    group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pinned_client_id: String,
    #[serde(rename = "pinned_ts")]
    pinned_since: Time,
}

/// The keys of a consumer that keeps each of them in order.
#[derive(Clone, Debug, Serialize)]
struct KeyOrder {
    pattern: String,
    blocked_keys: usize,
    longest_blocked: Vec<LongestBlocked>,
}

#[derive(Clone, Debug, Serialize)]
struct LongestBlocked {
    key: String,
    /// The message in flight.
    stream_seq: u64,
    deliveries: u32,
    since: Time,
    num_deferred: u64,
}

impl KeyOrder {
    fn new(config: &ConsumerConfig, counts: KeyCounts) -> Box<KeyOrder> {
        let longest = counts
            .longest_blocked
            .into_iter()
            .map(|one| LongestBlocked {
                key: one.key,
                stream_seq: one.sequence,
                deliveries: one.deliveries,
                since: Time::since_epoch(one.since),
                num_deferred: one.deferred,
            });
        Box::new(KeyOrder {
            pattern: config.metadata.get(ORDER_KEY).cloned().unwrap_or_default(),
            blocked_keys: counts.blocked,
            longest_blocked: longest.collect(),
        })
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Sequences {
    consumer_seq: u64,
    stream_seq: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_active: Option<Time>,
}

impl ConsumerInfo {
    /// The last sequence of the stream that it has delivered or passed over.
    pub fn last_delivered(&self) -> u64 {
        self.delivered.stream_seq
    }

    pub fn has_delivered(&self) -> bool {
        self.delivered.consumer_seq > 0
    }

    /// The sequence of the stream up to which it has all acks.
    pub fn last_acked(&self) -> u64 {
        self.ack_floor.stream_seq
    }

    pub fn new(stream: &str, consumer: &Consumer, created: Time, time: Moment) -> ConsumerInfo {
        let config = consumer.config();
        let counts = consumer.counts(time);
        let remaining = counts.pause_remaining.unwrap_or_default().as_nanos();
        // Only the first group is used.
        let mut pinned = consumer.pinned();
        let groups = config.priority_groups.iter().map(|group| {
            let (id, since) = pinned.take().unzip();
            PriorityGroup {
                group: group.clone(),
                pinned_client_id: id.map(|id| id.to_string()).unwrap_or_default(),
                pinned_since: since.map(Time::since_epoch).unwrap_or_default(),
            }
        });
        let [delivered, acked] = consumer.last_active(time);
        let keys = consumer.key_counts(time);
        let num_deferred = keys.as_ref().map_or(0, |keys| keys.deferred);
        let (order_by, mut shown) = (keys.map(|keys| KeyOrder::new(config, keys)), config.clone());
        if let Some(order) = &order_by {
            add_key_order(&mut shown.metadata, &order.pattern, num_deferred);
        }
        ConsumerInfo {
            stream: stream.to_owned(),
            name: consumer.name().to_owned(),
            created,
            config: shown,
            delivered: Sequences::new(counts.delivered, delivered),
            ack_floor: Sequences::new(counts.ack_floor, acked),
            num_ack_pending: counts.ack_pending,
            num_redelivered: counts.redelivered,
            num_waiting: counts.waiting,
            num_pending: counts.pending,
            num_deferred,
            order_by,
            cluster: None,
            push_bound: counts.is_bound,
            paused: counts.pause_remaining.is_some(),
            pause_remaining: Nanos(i64::try_from(remaining).unwrap_or(i64::MAX)),
            time: Time::since_epoch(time.wall),
            priority_groups: groups.collect(),
            stall: consumer.stall(time.now),
            first_pending: consumer.first_pending(),
            backlog_age: None,
        }
    }
}

impl Sequences {
    fn new(progress: Progress, last_active: Option<u64>) -> Sequences {
        Sequences {
            consumer_seq: progress.consumer_sequence,
            stream_seq: progress.stream_sequence,
            last_active: last_active.map(Time::since_epoch),
        }
    }
}

/// The answer to `CONSUMER.NAMES` and `CONSUMER.LIST`.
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

/// The answer to `CONSUMER.PAUSE`.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Paused {
    pub paused: bool,
    pub pause_until: Time,
    #[serde(skip_serializing_if = "is_default")]
    pub pause_remaining: Nanos,
}

/// The answer to `CONSUMER.RESET`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Reset {
    #[serde(flatten)]
    pub info: Option<ConsumerInfo>,
    /// The next message.
    pub reset_seq: u64,
}
