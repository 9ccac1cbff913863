//! Consumer events, which are reported as advisories and to the monitor.

use crate::config::StreamConfig;
use crate::consumer_config::{ConsumerConfig, dead_letter_subject};
use crate::ledger::Cause;
use std::sync::Arc;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_log::Sequence;

/// An event in the life of a consumer or of one of its messages.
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
    /// A sampled ack.
    Acked {
        sequence: Sequence,
        consumer_sequence: u64,
        deliveries: u64,
        /// Nanoseconds since the delivery.
        latency_nanos: u64,
    },
    /// Since the previous such event, the stream removed `messages` messages that the consumer had
    /// not finished. nats-server has no such advisory.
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

/// The reason in [`Event::Terminated`] when the stream removed a message with a pending ack.
pub const REMOVED_UNACKED: &str = "Unacknowledged message was deleted";

impl Event {
    /// Returns the failure to report if this event means that the consumer is done with a message
    /// that was never acked.
    pub fn failure(&self, stream: &StreamConfig, consumer: &ConsumerConfig) -> Option<Failure> {
        let (sequence, mut failure) = match self {
            Event::MaxDeliveries { sequence, .. } => {
                // With a dead-letter subject the message is not lost. Dead letters have their own
                // alerts.
                let has_dead_letter = dead_letter_subject(consumer).is_some();
                let reason =
                    Reason::new(Outcome::Abandoned, "max_deliver").expected_if(has_dead_letter);
                let text = format!(
                    "no ack was received, and its max_deliver is {}",
                    consumer.max_deliver
                );
                (sequence, Failure::new(reason, text))
            }
            Event::Terminated {
                sequence, reason, ..
            } if reason == REMOVED_UNACKED => {
                // In a key-value bucket, a newer value is expected to replace the previous one.
                let reason = Reason::new(Outcome::Dropped, "removed_before_ack")
                    .expected_if(stream.max_msgs_per_subject > 0);
                let text = "a stream limit or a request removed them before they were acknowledged";
                (sequence, Failure::new(reason, text))
            }
            // The client's reason is content, so only the advisory has it.
            Event::Terminated { sequence, .. } => {
                let terminated = Reason::new(Outcome::Abandoned, "terminated").expected_if(true);
                (
                    sequence,
                    Failure::new(terminated, "its client terminated them"),
                )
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
