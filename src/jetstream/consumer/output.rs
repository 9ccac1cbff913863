//! What a consumer wants to have done. *Hot path.*

use super::config::{ConsumerConfig, dead_letter_subject};
use super::delivery::Delivery;
use super::status::Status;
use crate::config::StreamConfig;
use std::sync::Arc;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_log::{Position, Sequence};

/// A subject that a client has chosen for answers. Many outputs go to the same one.
pub type ReplySubject = Arc<[u8]>;

/// One thing that a consumer wants to have done. It may leave when the log is durable up to
/// `waits_for`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    pub waits_for: Position,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Deliver(Delivery),
    /// A message without payload. `reply` is empty unless the client shall answer.
    Status {
        to: ReplySubject,
        reply: Box<[u8]>,
        status: Status,
    },
    /// An empty message: the client wants to know that its ack has arrived.
    AnswerAck {
        to: Box<[u8]>,
    },
    /// A message for the subject of dead letters. Its stream acknowledges it.
    DeadLetter(Box<super::DeadLetter>),
    /// For the advisories, if they have a subscriber.
    Event(Event),
    /// The consumer has delivered all these messages, first to last, and needs them no longer.
    /// Streams that keep messages for their consumers can remove them, whatever its filter is now.
    Release(Sequence, Sequence),
    /// A client has acknowledged a message that is not pending: a reset may have made the consumer
    /// forget its delivery. It is released if the filter lets it through.
    ReleaseIfMatching(Sequence),
    /// No client has used the consumer for a long time: it is to be deleted.
    DeleteInactive,
}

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
pub(super) const REMOVED_UNACKED: &str = "Unacknowledged message was deleted";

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
            | Event::Paused
            | Event::Resumed
            | Event::Pinned { .. }
            | Event::Unpinned { .. } => return None,
        };
        failure.example.sequence = Some(*sequence);
        Some(failure)
    }
}
