//! Runs in a sink: the messages that follow one for the same subscription. *Hot path.*
//!
//! A message batch ends before a message that is traced or refused, and before one whose publisher
//! is of another kind. Several clients share a message batch, so those that wait for each answer
//! gain too.

use trunkline_base::budget::price;
use trunkline_jetstream::stream::{MessageBatch, Publication};
use trunkline_routing::router::SinkBatch;

/// Messages of one message batch. They take some 30 µs, by which a budget may be overdrawn.
const RUN_MESSAGES_MAX: usize = 256;

/// The messages of a batch that may follow the first one of a message batch.
#[derive(Clone, Debug)]
pub(in crate::session) struct SinkRun<'a> {
    batch: &'a SinkBatch,
    /// The indexes of the first message, of the next one, and behind the last one that may follow.
    first: usize,
    next: usize,
    end: usize,
    /// Bytes of the headers and payloads that were read.
    bytes: usize,
}

impl<'a> SinkRun<'a> {
    /// The message batch that begins with the message at this index of the batch.
    #[inline]
    pub(super) fn behind(batch: &'a SinkBatch, index: usize) -> SinkRun<'a> {
        SinkRun {
            batch,
            first: index,
            next: index + 1,
            end: batch.end_of_run(index).min(index + RUN_MESSAGES_MAX),
            bytes: 0,
        }
    }

    /// How many messages are taken, with the first one.
    #[inline]
    pub(super) fn taken(&self) -> usize {
        self.next - self.first
    }

    /// The steps for those behind the first one.
    #[inline]
    pub(super) fn price(&self) -> usize {
        (self.taken() - 1) * price::IN_RUN + self.bytes / price::COPIED
    }
}

impl<'a> Iterator for SinkRun<'a> {
    type Item = Publication<'a>;

    #[inline]
    fn next(&mut self) -> Option<Publication<'a>> {
        if self.next >= self.end {
            return None;
        }
        let message = self.batch.parts(self.next)?;
        self.next += 1;
        self.bytes += message.headers.len() + message.payload.len();
        Some(Publication {
            subject: message.subject,
            reply: message.reply,
            headers: message.headers,
            payload: message.payload,
        })
    }
}

impl<'a> MessageBatch<'a> for SinkRun<'a> {
    #[inline]
    fn ahead(&self) -> impl Iterator<Item = Publication<'a>> {
        self.clone()
    }

    #[inline]
    fn put_back(&mut self) {
        assert!(self.taken() > 1, "the first message of a run is taken");
        self.next -= 1;
        self.end = self.next;
    }
}
