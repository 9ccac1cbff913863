//! Buffers the NATS messages that a session store publishes, and its lines for the server's log.
//! *Hot path.*
//!
//! Invariant: a message is sent only once the log is durable up to the end of the call that
//! produced it.

use crate::call_context::{Io, fits_max_payload};
use crate::failures::StoreFailure;
use crate::store_protocol::records::{Content, Part, Record, to_bytes};
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::stream::StreamEffect;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// Upper bound on the size of a [`Part`] (a message fragment) without its data.
const PART_HEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The messages of the current call, each serialized as a reply subject and a [`Content`].
    published: Vec<u8>,
    /// Log lines, each worded to follow the stream's name.
    warnings: Vec<String>,
    /// Informational log lines, worded like `warnings`.
    pub(crate) notices: VecDeque<String>,
    pub(crate) failures: Failures,
}

impl Output {
    /// Passes the messages to the stream. This call's session change records must already be in the
    /// log.
    #[inline]
    pub(crate) fn flush(&mut self, io: &mut Io<'_>) {
        let mut published = &std::mem::take(&mut self.published)[..];
        while let Some(reply) = <&[u8] as Record<'_>>::read(&mut published) {
            let content = Content::read(&mut published)
                .expect("`publish_with_reply` writes a content after each reply");
            let message = [content.subject, reply, content.headers, content.payload];
            (io.publish)(&io.log, message);
        }
    }

    #[cold]
    pub(crate) fn count_failure(&mut self, failure: StoreFailure, subject: &[u8]) {
        self.failures.add(failure.to_failure(subject));
    }

    pub(crate) fn poll_log_line(&mut self) -> Option<StreamEffect> {
        let warning = self.warnings.pop().map(StreamEffect::Warn);
        warning.or_else(|| self.notices.pop_front().map(StreamEffect::Notice))
    }

    /// Publishes a message once all changes of the current call are durable.
    pub(crate) fn publish(&mut self, subject: &[u8], headers: &[u8], payload: &[u8]) {
        let content = Content {
            subject,
            headers,
            payload,
        };
        self.publish_with_reply(b"", content);
    }

    pub(crate) fn publish_with_reply(&mut self, reply: &[u8], content: Content<'_>) {
        Record::write(&reply, &mut self.published);
        content.write(&mut self.published);
    }

    /// Publishes a message that the store rejected, marked as not stored. Without the mark, a QoS 1
    /// or 2 message would appear to have been stored by a nats-server, and persistent sessions
    /// would wait for its copy.
    pub(crate) fn publish_unstored(&mut self, content: Content<'_>, io: &Io<'_>) {
        let seems_stored = Envelope::read(content.headers).store_id != 0;
        let marked_headers = seems_stored
            .then(|| headers::with(content.headers, envelope::STORED, b"0"))
            .filter(|block| fits_max_payload(block, content.payload, io));
        let headers = marked_headers.as_deref().unwrap_or(content.headers);
        self.publish(content.subject, headers, content.payload);
    }

    /// Publishes `message` in fragments of at most `part_bytes`. `from` identifies the sending
    /// store.
    pub(crate) fn send_parts(
        &mut self,
        from: u64,
        subject: &str,
        message: &[u8],
        part_bytes: usize,
        io: &Io<'_>,
    ) {
        let mut offset = 0;
        for bytes in message.chunks(part_bytes.saturating_sub(PART_HEAD_BYTES).max(1)) {
            let part = Part {
                from,
                offset: offset as u64,
                is_last: offset + bytes.len() == message.len(),
                bytes,
            };
            offset += bytes.len();
            self.publish(subject.as_bytes(), b"", &to_bytes(&part));
        }
        io.count_with_copy(cost::STORE_MESSAGE, offset);
    }

    pub(crate) fn warn(&mut self, text: impl Into<String>) {
        let text = text.into();
        if self.warnings.last() != Some(&text) {
            self.warnings.push(text);
        }
    }
}
