//! The configuration of a consumer, as clients send it and tools show it. *Control path.*
//!
//! `defaults` fills in what a request leaves out, `checks` refuses what cannot be, and `update`
//! says what may change later. All three are nats-server's rules (`consumer.go`).

mod checks;
mod dead_letters;
mod defaults;
mod key_order;
mod redelivery;
mod update;

use crate::config::{AccountLimits, StreamConfig, set_required_level};
use crate::json::{Nanos, WrittenTime, is_default};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub use checks::sampling;
pub use checks::{check, check_work_queue};
pub use dead_letters::{DEAD_LETTER_KEY, asked_letter_subject, dead_letter_subject};
pub use defaults::fill_in;
pub use key_order::{KeyRule, ORDER_KEY, key_order_refusal};
pub use redelivery::Redelivery;
pub use update::{is_same, update};

/// One field for each of nats-server's `ConsumerConfig`, in its order.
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
    pub opt_start_time: Option<WrittenTime>,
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
    pub pause_until: Option<WrittenTime>,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_groups: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_policy: PriorityPolicy,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_timeout: Nanos,
}

/// Where a new consumer begins.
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
    /// An ack stands for all earlier messages too.
    All,
    Explicit,
    /// Like `All`, but the answers to flow control are the acks.
    FlowControl,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplayPolicy {
    #[default]
    Instant,
    /// With the pauses that the messages had when they were published.
    Original,
}

/// Which pull requests are served first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PriorityPolicy {
    #[default]
    None,
    /// A request can wait until enough messages are pending.
    Overflow,
    /// One client gets all messages, until it stops asking.
    PinnedClient,
    /// Requests have numbers, and the lowest is served first.
    Prioritized,
}

impl ConsumerConfig {
    /// Whether it serves clients, and feeds no other stream. In a work queue, no two of these have
    /// a subject in common.
    pub fn is_worker(&self) -> bool {
        !self.direct && !self.sourcing
    }

    /// Writes the level of nats-server's API that it needs into its metadata.
    pub fn note_required_level(&mut self) {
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

    /// Whether clients expect it back after a cluster has lost its progress. Libraries create
    /// their short-lived consumers again by themselves.
    pub fn is_lasting(&self) -> bool {
        let outlasts_restart = self.inactive_threshold > defaults::INACTIVE_THRESHOLD;
        self.is_durable() || outlasts_restart && !self.mem_storage && !self.direct
    }

    pub fn is_push(&self) -> bool {
        !self.deliver_subject.is_empty()
    }

    /// The filters, whichever of the two fields has them. Without filters a consumer gets all
    /// messages.
    pub fn filters(&self) -> impl Iterator<Item = &str> + Clone {
        let one = (!self.filter_subject.is_empty()).then_some(&*self.filter_subject);
        one.into_iter()
            .chain(self.filter_subjects.iter().map(|filter| &**filter))
    }

    /// About the bytes that it takes, with its filters in the stream's index.
    pub fn memory(&self) -> usize {
        /// An item of a list, or a token of a filter, beside its text.
        const PART_BYTES: usize = 128;
        let filters = self.filters();
        let of_filter = |it: &str| 2 * it.len() + PART_BYTES * it.split('.').count();
        let items = self.metadata.len() + self.priority_groups.len();
        crate::json::write(self).len()
            + filters.map(of_filter).sum::<usize>()
            + PART_BYTES * items
            + size_of_val(&self.backoff[..])
    }
}

/// What the rules need to know beside the configuration itself.
#[derive(Clone, Copy, Debug)]
pub struct Surroundings<'a> {
    pub stream: &'a StreamConfig,
    pub account: &'a AccountLimits,
    /// `max_ack_pending` and `max_request_batch` of the server's limits; 0: none.
    pub max_ack_pending: i64,
    pub max_request_batch: i64,
}

#[cfg(test)]
mod tests;
