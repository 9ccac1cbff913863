//! The outputs of a consumer, which its stream executes. *Hot path.*

use super::delivery::{Delivery, ReplySubject};
use super::status::Status;
use crate::advisory::Event;
use crate::ledger::Cause;
use trunkline_log::{Position, Sequence};

/// An action that may be executed once the log is durable up to `waits_for`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    pub waits_for: Position,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Deliver(Delivery),
    /// A status message, which has no payload. `reply` is empty unless the client must respond.
    Status {
        to: ReplySubject,
        reply: Box<[u8]>,
        status: Status,
    },
    /// An empty message that confirms an ack to the client.
    ConfirmAck {
        to: Box<[u8]>,
    },
    /// A message for the dead-letter subject. The target stream acknowledges it.
    DeadLetter(Box<super::DeadLetter>),
    /// Published as an advisory, if there is a subscriber.
    Event(Event),
    /// The consumer has just lost this many messages, for the given cause. The stream records that
    /// in its history.
    RecordLoss(Cause, u64),
    /// The consumer has delivered all messages in this inclusive range, and no longer needs them. A
    /// work queue or interest stream can remove them, whatever the consumer's filter is now.
    Release(Sequence, Sequence),
    /// A client acked a message that is not pending, possibly because a reset discarded its
    /// delivery. The stream treats the message like a `Release` if it matches the filter.
    ReleaseIfMatching(Sequence),
    /// Delete the consumer, because it has reached its inactive threshold.
    DeleteInactive,
}
