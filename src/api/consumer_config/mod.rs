//! The consumer configuration, as clients send it and tools display it. *Control path.*
//!
//! `defaults` fills in omitted fields, `checks` rejects invalid configurations, and `update`
//! decides what may change later. All three follow nats-server's rules (`consumer.go`).

mod checks;
mod dead_letters;
mod defaults;
mod key_order;
mod redelivery;
mod update;

use crate::config::{AccountLimits, StreamConfig, set_required_level};
use crate::json::{Nanos, OffsetTime, is_default};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use checks::parse_sampling;
pub use checks::{check, check_work_queue, is_reserved_destination};
pub use dead_letters::{DEAD_LETTER_KEY, dead_letter_subject, raw_dead_letter_subject};
pub use defaults::fill_defaults;
pub use key_order::{KeyRule, ORDER_KEY};
pub use redelivery::Redelivery;
pub use update::{is_same, update};

/// Has the same fields as nats-server's `ConsumerConfig`, in the same order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConsumerConfig {
    #[serde(rename = "durable_name", skip_serializing_if = "is_default")]
    pub durable: String,
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub description: String,
    pub deliver_policy: DeliverPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_seq: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub opt_start_time: Option<OffsetTime>,
    pub ack_policy: AckPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub ack_wait: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub max_deliver: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub backoff: Vec<Nanos>,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub filter_subjects: Vec<String>,
    pub replay_policy: ReplayPolicy,
    /// Bits per second.
    #[serde(rename = "rate_limit_bps", skip_serializing_if = "is_default")]
    pub rate_limit: u64,
    #[serde(rename = "sample_freq", skip_serializing_if = "is_default")]
    pub sample_frequency: String,
    #[serde(skip_serializing_if = "is_default")]
    pub max_waiting: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_ack_pending: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub flow_control: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub headers_only: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub max_batch: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub max_expires: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub max_bytes: i64,
    /// Empty for pull consumers.
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_subject: String,
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_group: String,
    #[serde(skip_serializing_if = "is_default")]
    pub idle_heartbeat: Nanos,
    #[serde(skip_serializing_if = "is_default")]
    pub inactive_threshold: Nanos,
    pub num_replicas: i64,
    #[serde(skip_serializing_if = "is_default")]
    pub mem_storage: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub direct: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub sourcing: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub pause_until: Option<OffsetTime>,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_groups: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_policy: PriorityPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_timeout: Nanos,
}

/// Where in the stream a new consumer starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeliverPolicy {
    #[default]
    All,
    Last,
    New,
    ByStartSequence,
    ByStartTime,
    /// The last message of each subject, then everything new.
    LastPerSubject,
}

/// Which acks a consumer expects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AckPolicy {
    #[default]
    None,
    /// An ack also acknowledges all earlier messages.
    All,
    Explicit,
    /// Like `All`, but flow control responses serve as the acks.
    FlowControl,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplayPolicy {
    #[default]
    Instant,
    /// Reproduces the intervals at which the messages were published.
    Original,
}

/// Which pull requests are served first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PriorityPolicy {
    #[default]
    None,
    /// A request can ask to be served only once enough messages are pending.
    Overflow,
    /// One client receives all messages until it stops pulling.
    PinnedClient,
    /// Each request has a priority, and the lowest value is served first.
    Prioritized,
}

impl ConsumerConfig {
    /// Whether the consumer serves clients, as opposed to a mirror or source. In a work queue, the
    /// filters of consumers that serve clients must not overlap.
    pub fn serves_clients(&self) -> bool {
        !self.direct && !self.sourcing
    }

    /// Stores the required API level in this configuration's metadata.
    pub fn record_required_level(&mut self) {
        let has_pause = self.pause_until.is_some_and(|until| !until.time.is_zero());
        let has_priorities = self.priority_policy != PriorityPolicy::None
            || self.priority_timeout != Nanos::ZERO
            || !self.priority_groups.is_empty();
        let level = match self.ack_policy {
            AckPolicy::FlowControl => 4,
            _ => u32::from(has_pause || has_priorities),
        };
        set_required_level(&mut self.metadata, level);
    }

    pub fn is_durable(&self) -> bool {
        !self.durable.is_empty()
    }

    /// Whether clients expect the consumer to still exist after a cluster has lost its progress.
    /// Client libraries recreate short-lived consumers on their own.
    pub fn is_long_lived(&self) -> bool {
        let outlasts_restart = self.inactive_threshold > defaults::DEFAULT_INACTIVE_THRESHOLD;
        self.is_durable() || outlasts_restart && !self.mem_storage && !self.direct
    }

    /// Whether the consumer pushes messages to a deliver subject.
    pub fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// Iterates over the filters in `filter_subject` and `filter_subjects`. A consumer without
    /// filters receives all messages.
    pub fn filters(&self) -> impl Iterator<Item = &str> + Clone {
        let single = (!self.filter_subject.is_empty()).then_some(&*self.filter_subject);
        single
            .into_iter()
            .chain(self.filter_subjects.iter().map(|filter| &**filter))
    }

    /// Returns the approximate memory usage in bytes, including the filters in the stream's index.
    pub fn memory_bytes(&self) -> usize {
        /// The overhead of each list item or filter token.
        const ITEM_OVERHEAD_BYTES: usize = 128;
        let filters = self.filters();
        let filter_bytes = |it: &str| 2 * it.len() + ITEM_OVERHEAD_BYTES * it.split('.').count();
        let items = self.metadata.len() + self.priority_groups.len();
        crate::json::write(self).len()
            + filters.map(filter_bytes).sum::<usize>()
            + ITEM_OVERHEAD_BYTES * items
            + size_of_val(&self.backoff[..])
    }
}

/// The context that defaults and validation need besides the configuration itself.
#[derive(Clone, Copy, Debug)]
pub struct ConfigContext<'a> {
    pub stream: &'a StreamConfig,
    pub account: &'a AccountLimits,
    /// The server's limits on `max_ack_pending` and `max_request_batch`. Zero means unlimited.
    pub max_ack_pending: i64,
    pub max_request_batch: i64,
}

#[cfg(test)]
mod tests;
