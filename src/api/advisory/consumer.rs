//! What happens to a consumer and its messages, for advisories and the monitor.

use crate::config::StreamConfig;
use crate::consumer_config::{ConsumerConfig, dead_letter_subject};
use crate::ledger::Cause;
use std::sync::Arc;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_log::Sequence;

/// What other clients may want to know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Created,
    Deleted,
    MaxDeliveries {
        sequence: Sequence,
        deliveries: u64,
    },
    Naked {
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u64,
    },
    Terminated {
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u64,
        reason: String,
    },
    /// One of the acks that are sampled.
    Acked {
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u64,
        /// Nanoseconds since the delivery.
        took: u64,
    },
    /// The stream has removed so many messages since the last such event, before the consumer had
    /// finished them. nats-server has no such advisory.
    Lost {
        cause: Cause,
        messages: u64,
    },
    Paused,
    Resumed,
    Pinned {
        group: String,
        pin: Arc<str>,
    },
    Unpinned {
        group: String,
        reason: &'static str,
    },
}

/// The reason of [`Event::Terminated`] if the stream has removed a message that awaited its ack.
pub const REMOVED_UNACKED: &str = "Unacknowledged message was deleted";

impl Event {
    /// The failure that it tells of, if a message has ended without an ack.
    pub fn failure(&self, stream: &StreamConfig, consumer: &ConsumerConfig) -> Option<Failure> {
        let (sequence, mut failure) = match self {
            Event::MaxDeliveries { sequence, .. } => {
                // Dead letters lose nothing, and have troubles of their own.
                let is_kept = dead_letter_subject(consumer).is_some();
                let reason = Reason::new(Outcome::GivenUp, "max_deliver").expected_if(is_kept);
                let text = format!(
                    "no ack came, and its max_deliver is {}",
                    consumer.max_deliver
                );
                (sequence, Failure::new(reason, text))
            }
            Event::Terminated {
                sequence, reason, ..
            } if reason == REMOVED_UNACKED => {
                // In a bucket, a newer value takes the place of the one before.
                let reason = Reason::new(Outcome::Dropped, "removed_before_ack")
                    .expected_if(stream.max_msgs_per_subject > 0);
                let text = "a limit of the stream, or a request, has removed them before their ack";
                (sequence, Failure::new(reason, text))
            }
            Event::Terminated {
                sequence, reason, ..
            } => {
                let terminated = Reason::new(Outcome::GivenUp, "terminated").expected_if(true);
                let failure = Failure::new(terminated, "its client has terminated them");
                (sequence, failure.with_detail(reason))
            }
            Event::Created
            | Event::Deleted
            | Event::Naked { .. }
            | Event::Acked { .. }
            | Event::Lost { .. }
            | Event::Paused
            | Event::Resumed
            | Event::Pinned { .. }
            | Event::Unpinned { .. } => return None,
        };
        failure.example.sequence = Some(*sequence);
        Some(failure)
    }
}
