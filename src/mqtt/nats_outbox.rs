//! The NATS messages that a session store publishes, and its lines for the server's log. *Hot
//! path.*
//!
//! Invariant: a message leaves only when the log is durable up to the end of its call.

use crate::call_context::{Io, fits};
use crate::failures::StoreFailure;
use crate::store_protocol::records::{Content, Part, Record, packed};
use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::stream::StreamEffect;
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::mqtt::envelope;
use trunkline_protocols::protocol::mqtt::envelope::Envelope;

/// The fields of a [`Part`] take less, beside its bytes.
const PART_HEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The messages of the present call, each a reply subject and a [`Content`].
    published: Vec<u8>,
    /// Each is the rest of a sentence about the stream.
    warnings: Vec<String>,
    /// Such lines that tell of no trouble.
    pub(crate) notices: VecDeque<String>,
    pub(crate) failures: Failures,
}

impl Output {
    /// Gives the messages to the stream. The log must have the notes of this call.
    #[inline]
    pub(crate) fn flush(&mut self, io: &mut Io<'_>) {
        let mut published = &std::mem::take(&mut self.published)[..];
        while let Some(reply) = <&[u8] as Record<'_>>::read(&mut published) {
            let content = Content::read(&mut published).expect("it was written here");
            (io.say)(
                &io.log,
                [content.subject, reply, content.headers, content.payload],
            );
        }
    }

    #[cold]
    pub(crate) fn count(&mut self, failure: StoreFailure, subject: &[u8]) {
        self.failures.add(failure.of(subject));
    }

    pub(crate) fn poll_log_line(&mut self) -> Option<StreamEffect> {
        let warning = self.warnings.pop().map(StreamEffect::Warn);
        warning.or_else(|| self.notices.pop_front().map(StreamEffect::Inform))
    }

    /// Publishes a message when all changes of the present call are durable.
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

    /// Publishes a refused message. With the bare headers of QoS 1 or 2, it would count as stored
    /// by a nats-server, and persistent sessions would wait for its copy.
    pub(crate) fn publish_unstored(&mut self, content: Content<'_>, io: &Io<'_>) {
        let seems_stored = Envelope::read(content.headers).store_id != 0;
        let marked = seems_stored
            .then(|| headers::with(content.headers, envelope::STORED, b"0"))
            .filter(|block| fits(block, content.payload, io));
        let headers = marked.as_deref().unwrap_or(content.headers);
        self.publish(content.subject, headers, content.payload);
    }

    pub(crate) fn send_parts(
        &mut self,
        (from, subject): (u64, &str),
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
            self.publish(subject.as_bytes(), b"", &packed(&part));
        }
        io.log.meter.count(price::STORED + offset / price::COPIED);
    }

    pub(crate) fn warn(&mut self, text: String) {
        if self.warnings.last() != Some(&text) {
            self.warnings.push(text);
        }
    }
}
