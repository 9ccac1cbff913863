//! What a consumer wants to have done. *Hot path.*

use super::delivery::{Delivery, ReplySubject};
use super::status::Status;
use crate::advisory::Event;
use crate::ledger::Cause;
use trunkline_log::{Position, Sequence};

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
    /// For the stream's history: the consumer has just stored this much lost work.
    RecordLoss(Cause, u64),
    /// The consumer has delivered all these messages, first to last, and needs them no longer.
    /// Streams that keep messages for their consumers can remove them, whatever its filter is now.
    Release(Sequence, Sequence),
    /// A client has acknowledged a message that is not pending: a reset may have made the consumer
    /// forget its delivery. It is released if the filter lets it through.
    ReleaseIfMatching(Sequence),
    /// No client has used the consumer for a long time: it is to be deleted.
    DeleteInactive,
}
