//! A queue of publishes that wait for a file read. The read is for either a counter's value, or the
//! index entry of a message that a publish would remove to stay within a limit. *Off the hot path.*

use super::Quota;
use crate::stream::Publication;
use std::collections::VecDeque;
use trunkline_base::subject::Subject;
use trunkline_log::buffers::shrink;

#[derive(Debug)]
pub(in crate::stream) struct Backlog {
    messages: VecDeque<QueuedMessage>,
    bytes: usize,
    /// The latest quota given to the queued messages. It is used for the messages that are still
    /// queued when the stream stops.
    pub(in crate::stream) quota: Quota,
}

impl Default for Backlog {
    fn default() -> Backlog {
        Backlog {
            messages: VecDeque::new(),
            bytes: 0,
            quota: Quota::UNLIMITED,
        }
    }
}

/// An owned copy of a message that is not stored yet.
#[derive(Debug)]
pub(in crate::stream) struct QueuedMessage {
    subject: Box<[u8]>,
    reply: Box<[u8]>,
    pub(super) headers: Vec<u8>,
    payload: Box<[u8]>,
}

/// Maximum total size of the queued messages.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// The overhead of a queued message.
const MESSAGE_OVERHEAD_BYTES: usize = 100;

impl Backlog {
    #[inline]
    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(in crate::stream) fn is_full(&self) -> bool {
        self.bytes > MAX_BACKLOG_BYTES
    }

    pub(in crate::stream) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::stream) fn push(&mut self, message: &Publication<'_>) {
        let message = QueuedMessage::new(message);
        self.bytes += message.bytes();
        self.messages.push_back(message);
    }

    pub(in crate::stream) fn pop(&mut self) -> Option<QueuedMessage> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.bytes();
        Some(message)
    }

    /// Returns a message from [`Backlog::pop`] to the front, because it must keep waiting.
    pub(in crate::stream) fn push_front(&mut self, message: QueuedMessage) {
        self.bytes += message.bytes();
        self.messages.push_front(message);
    }

    pub(super) fn shrink(&mut self) {
        shrink(&mut self.messages);
    }
}

impl QueuedMessage {
    pub(super) fn new(message: &Publication<'_>) -> QueuedMessage {
        QueuedMessage {
            subject: message.subject.as_bytes().into(),
            reply: message.reply.into(),
            headers: message.headers.into(),
            payload: message.payload.into(),
        }
    }

    pub(in crate::stream) fn publication(&self) -> Publication<'_> {
        Publication {
            subject: Subject::new(&self.subject)
                .expect("the bytes were copied from a valid subject"),
            reply: &self.reply,
            headers: &self.headers,
            payload: &self.payload,
        }
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        let content = self.subject.len() + self.reply.len() + self.headers.len();
        MESSAGE_OVERHEAD_BYTES + content + self.payload.len()
    }
}
