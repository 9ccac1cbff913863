//! FIFO queues of messages that are waiting for a stream to load, or for the frontend (the part
//! that takes an account's API requests). *Control path.*
//!
//! While a stream loads, its publishes and requests wait, and `/jsz` and the metrics may
//! undercount.

use crate::stream::Publication;
use std::collections::VecDeque;
use trunkline_base::subject::Subject;

/// A queue that tracks the total size of its items.
#[derive(Debug)]
pub(super) struct Backlog<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
}

/// An owned copy of a message.
#[derive(Debug)]
pub(super) struct QueuedMessage {
    bytes: Box<[u8]>,
    /// The lengths of the subject, the reply subject and the headers.
    lengths: [usize; 3],
}

/// Maximum size of a backlog. Publishers are paused long before this size is reached, so only
/// publishers that cannot be paused can fill it.
pub(super) const BACKLOG_BYTES_MAX: usize = crate::admission::ACCOUNT_QUEUE_BYTES;

/// Memory overhead of a message, excluding its content.
const MESSAGE_OVERHEAD_BYTES: usize = 200;

impl<T> Default for Backlog<T> {
    fn default() -> Backlog<T> {
        Backlog {
            items: VecDeque::new(),
            bytes: 0,
        }
    }
}

impl<T> Backlog<T> {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, item: T, bytes: usize) {
        self.bytes += bytes;
        self.items.push_back((item, bytes));
    }

    /// Pops the oldest item, with its size.
    pub(super) fn pop(&mut self) -> Option<(T, usize)> {
        let (item, bytes) = self.items.pop_front()?;
        self.bytes -= bytes;
        if self.items.is_empty() {
            self.items = VecDeque::new();
        }
        Some((item, bytes))
    }
}

impl QueuedMessage {
    pub(super) fn new(message: &Publication<'_>) -> QueuedMessage {
        let subject = message.subject.as_bytes();
        let reply = message.reply;
        let headers = message.headers;
        QueuedMessage {
            bytes: [subject, reply, headers, message.payload].concat().into(),
            lengths: [subject.len(), reply.len(), headers.len()],
        }
    }

    pub(super) fn as_publication(&self) -> Publication<'_> {
        let (subject, rest) = self.bytes.split_at(self.lengths[0]);
        let (reply, rest) = rest.split_at(self.lengths[1]);
        let (headers, payload) = rest.split_at(self.lengths[2]);
        Publication {
            subject: Subject::new(subject).expect("the bytes were copied from a valid subject"),
            reply,
            headers,
            payload,
        }
    }

    /// The memory that the message uses in a queue.
    pub(super) fn size(&self) -> usize {
        MESSAGE_OVERHEAD_BYTES + self.bytes.len()
    }
}
