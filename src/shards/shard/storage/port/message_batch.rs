//! Message batches in a sink (the input queue of a port): runs of consecutive messages for the same
//! subscription. *Hot path.*
//!
//! A message batch ends before a message that is traced or rejected, and before one whose publisher
//! is of another kind. Several clients can share a message batch, so even clients that wait for
//! each response benefit.

use trunkline_base::budget::cost;
use trunkline_jetstream::stream::{MessageBatch, Publication};
use trunkline_routing::router::SinkBatch;

/// Maximum number of messages in a message batch. A full batch takes about 30 µs, and the work
/// budget may be exceeded by that much.
const MAX_RUN_MESSAGES: usize = 256;

/// An iterator over the messages that may follow the first one of a message batch.
#[derive(Clone, Debug)]
pub(in crate::shard::storage) struct SinkRun<'a> {
    batch: &'a SinkBatch,
    /// The indexes of the first message, of the next one, and of the exclusive end of the run.
    first: usize,
    next: usize,
    end: usize,
    /// Bytes of the headers and payloads that were read.
    bytes: usize,
}

impl<'a> SinkRun<'a> {
    /// The message batch that starts at `index` in the sink batch.
    #[inline]
    pub(super) fn starting_at(batch: &'a SinkBatch, index: usize) -> SinkRun<'a> {
        SinkRun {
            batch,
            first: index,
            next: index + 1,
            end: batch.span_end(index).min(index + MAX_RUN_MESSAGES),
            bytes: 0,
        }
    }

    /// Number of messages consumed, including the first.
    #[inline]
    pub(super) fn consumed(&self) -> usize {
        self.next - self.first
    }

    /// The cost in steps of the messages after the first.
    #[inline]
    pub(super) fn cost(&self) -> usize {
        (self.consumed() - 1) * cost::BATCHED_MESSAGE + self.bytes / cost::COPIED_BYTES_PER_STEP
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
    fn peek_ahead(&self) -> impl Iterator<Item = Publication<'a>> {
        self.clone()
    }

    #[inline]
    fn put_back(&mut self) {
        assert!(self.consumed() > 1, "the first message of a run is taken");
        self.next -= 1;
        self.end = self.next;
    }
}
