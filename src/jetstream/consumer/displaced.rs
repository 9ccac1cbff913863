//! Copies of *displaced* messages: those that the stream removed to make way for newer ones, before
//! the consumer could deliver them. *Hot path* for watchers of frequently updated keys.
//!
//! No message is delivered before it is durable. While a message waits for that, a stream that
//! keeps one message per subject may replace it many times. A consumer whose clients are waiting
//! for messages gets copies, so that the clients see every value.
//!
//! Invariants
//! - Only undelivered messages are copied. Copies and stored messages are delivered together, in
//!   stream order.
//! - Copies are dropped as soon as the clients fall behind.
//! - A copy is never pending, so it cannot be redelivered.

use super::{Consumer, DeliveryMode};
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_log::{Position, Sequence, Stored};

/// A copy of a message that is no longer in the log.
#[derive(Debug, PartialEq, Eq)]
pub struct MessageCopy {
    /// The subject, headers and payload, concatenated.
    bytes: Box<[u8]>,
    headers_offset: usize,
    payload_offset: usize,
    pub(super) time: u64,
    /// The copy may be delivered once the log is durable up to this position.
    pub(super) position: Position,
}

#[derive(Debug, Default)]
pub(super) struct DisplacedCopies {
    copies: BTreeMap<Sequence, Arc<MessageCopy>>,
    bytes: usize,
    /// Whether the limit on pending acks was reached at the end of the last `Consumer::run`. If so,
    /// no copies are kept, even if the removal of a pending message has freed capacity since. That
    /// capacity is for stored messages only.
    pub(super) was_full: bool,
}

/// A consumer with a larger backlog than this is not keeping up.
pub(crate) const MAX_BACKLOG: u64 = 16_384;
/// A consumer whose copies use this many bytes is not keeping up either.
const MAX_COPY_BYTES: usize = 4 << 20;
/// The overhead of a copy, including its entry in the tree.
const COPY_OVERHEAD_BYTES: usize = size_of::<MessageCopy>() + 64;

impl MessageCopy {
    pub fn from_stored(message: &Stored<'_>, position: Position) -> MessageCopy {
        let subject = message.subject;
        let headers = message.headers();
        MessageCopy {
            bytes: [subject, headers, message.payload()].concat().into(),
            headers_offset: subject.len(),
            payload_offset: subject.len() + headers.len(),
            time: message.time,
            position,
        }
    }

    /// Returns the subject, headers and payload.
    pub fn parts(&self) -> [&[u8]; 3] {
        let (head, payload) = self.bytes.split_at(self.payload_offset);
        let (subject, headers) = head.split_at(self.headers_offset);
        [subject, headers, payload]
    }

    /// Returns the message's timestamp.
    pub fn time(&self) -> u64 {
        self.time
    }

    fn memory_bytes(&self) -> usize {
        COPY_OVERHEAD_BYTES + self.bytes.len()
    }
}

impl DisplacedCopies {
    pub(super) fn len(&self) -> u64 {
        self.copies.len() as u64
    }

    /// Returns the approximate memory used by the copies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn first(&self) -> Option<(Sequence, &Arc<MessageCopy>)> {
        let (sequence, copy) = self.copies.first_key_value()?;
        Some((*sequence, copy))
    }

    pub(super) fn remove_first(&mut self) {
        let (_, copy) = self.copies.pop_first().expect("a copy was delivered");
        self.bytes -= copy.memory_bytes();
    }

    pub(super) fn check_invariants(&self) {
        let DisplacedCopies {
            copies,
            bytes,
            was_full: _,
        } = self;
        let total: usize = copies.values().map(|copy| copy.memory_bytes()).sum();
        assert_eq!(total, *bytes);
    }

    pub(super) fn clear(&mut self) {
        if self.bytes > 0 {
            self.copies = BTreeMap::new();
            self.bytes = 0;
        }
    }
}

impl Consumer {
    /// Whether this matching message would be delivered soon if it stayed in the stream.
    pub fn keeps_up_with(&self, sequence: Sequence) -> bool {
        let has_demand = match &self.mode {
            DeliveryMode::Pull(requests) => requests.demand() > self.displaced.len(),
            DeliveryMode::Push(receiver) => receiver.has_capacity(),
        };
        let is_blocked = self.paused_until.is_some() || self.not_before.is_some() || self.is_full();
        let has_memory = self.displaced.bytes < MAX_COPY_BYTES && !self.context.is_short_of_memory;

        has_demand
            && !is_blocked
            && !self.displaced.was_full
            && has_memory
            && self.cursor.remaining() <= MAX_BACKLOG
            && sequence >= self.cursor.next()
            && self.cursor.last_per_subject_end() == 0
            && self.cursor.is_prepared()
            && !self.orders_keys()
    }

    /// Keeps a copy of a message that is about to be displaced, and that the consumer [keeps up
    /// with](Consumer::keeps_up_with).
    pub fn keep_copy(&mut self, sequence: Sequence, copy: &Arc<MessageCopy>) {
        self.displaced.bytes += copy.memory_bytes();
        let previous = self.displaced.copies.insert(sequence, Arc::clone(copy));
        assert!(previous.is_none(), "a message is removed once");
    }
}
