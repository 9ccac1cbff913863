//! Messages that wait, in order, until something is read from a file: the value of a counter, or
//! the index entry of a message that an earlier one displaces. *Off the hot path.*

use super::Quota;
use crate::stream::Publication;
use std::collections::VecDeque;
use trunkline_base::subject::Subject;
use trunkline_log::buffers::shrink;

#[derive(Debug)]
pub(in crate::stream) struct Backlog {
    messages: VecDeque<QueuedMessage>,
    bytes: usize,
    /// The last one that its messages were given. It holds for those that are left at a stop.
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

/// A copy of a message that is not stored yet.
#[derive(Debug)]
pub(in crate::stream) struct QueuedMessage {
    subject: Box<[u8]>,
    reply: Box<[u8]>,
    pub(super) headers: Vec<u8>,
    payload: Box<[u8]>,
}

/// Bytes that wait at most.
const BYTES_MAX: usize = 64 << 20;

/// What a message costs beside its content.
const MESSAGE_BYTES: usize = 100;

impl Backlog {
    #[inline]
    pub(in crate::stream) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(in crate::stream) fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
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

    /// The message from [`Backlog::pop`] must wait longer.
    pub(in crate::stream) fn put_back(&mut self, message: QueuedMessage) {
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
            subject: Subject::new(&self.subject).expect("it is the copy of a subject"),
            reply: &self.reply,
            headers: &self.headers,
            payload: &self.payload,
        }
    }

    /// About its memory.
    pub(super) fn bytes(&self) -> usize {
        let content = self.subject.len() + self.reply.len() + self.headers.len();
        MESSAGE_BYTES + content + self.payload.len()
    }
}
