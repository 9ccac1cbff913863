//! The state of the streams that are being deleted, and the answers that wait for that. *Control
//! path.*

use super::responder::Responder;
use crate::answers::Answers;
use crate::stream::{Consumers, REVIEWS_MAX, error_in_place_of, error_of_unwritten};
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{FileError, FileOp, Log};

/// A stream whose files are being removed.
#[derive(Debug)]
pub(super) struct Deleting {
    pub(super) log: Log,
    /// The answers that the stream has not sent yet, above all to clients that have published
    /// before the deletion.
    pub(super) answers: [Answers; 2],
    pub(super) deletion_reply: DeletionReply,
    /// When the removal is tried again, if it has failed.
    pub(super) retry_at: Option<Now>,
    /// How often the removal has failed.
    pub(super) failures: u8,
}

/// The answer for the client that has deleted a stream.
#[derive(Debug, Default)]
pub(super) struct DeletionReply {
    pub(super) to: Box<[u8]>,
    pub(super) payload: Vec<u8>,
    /// It promises nothing, so it needs no error in its place.
    pub(super) is_refusal: bool,
}

/// The deleted streams of a host that are not gone yet.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The streams whose files are being removed.
    pub(super) keys: BTreeSet<u32>,
    /// Memory that is not freed yet.
    pub(super) logs: Vec<Log>,
    pub(super) consumers: Vec<Consumers>,
}

/// How long a file system gets to recover.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Deleting {
    pub(super) fn take_orders(&mut self, orders: &mut Vec<FileOp>) {
        self.log.take_orders(orders);
    }

    /// Counts a failure of the removal. The requests that have waited long enough get an error, as
    /// those to a stream whose writes fail, and no second answer later.
    pub(super) fn note_failure(&mut self, obstacle: FileError, responder: &mut Responder) {
        let error = error_of_unwritten(obstacle);
        let durable = self.log.durable();
        for answers in &mut self.answers {
            while let Some(answer) = answers.pop(durable) {
                responder.answer(answer.to, answer.headers, answer.payload);
            }
            answers.review(durable, |answer, is_report| {
                if is_report {
                    responder.answer(answer.to, answer.headers, answer.payload)
                } else {
                    let payload = error_in_place_of(answer.payload, &error);
                    responder.answer(answer.to, b"", &payload);
                }
            });
        }
        self.failures = self.failures.saturating_add(1);
        if self.failures == REVIEWS_MAX {
            let deletion_reply = std::mem::take(&mut self.deletion_reply);
            let payload = if deletion_reply.is_refusal {
                deletion_reply.payload
            } else {
                error_in_place_of(&deletion_reply.payload, &error)
            };
            responder.answer(&deletion_reply.to, b"", &payload);
        }
    }
}

impl Deletions {
    /// Whether all memory is freed.
    #[inline]
    pub(super) fn is_freed(&self) -> bool {
        self.logs.is_empty() && self.consumers.is_empty()
    }

    pub(super) fn add_log(&mut self, log: Log) {
        self.logs.push(log);
    }

    pub(super) fn add_consumers(&mut self, consumers: Consumers) {
        self.consumers.push(consumers);
    }

    pub(super) fn free_some(&mut self) {
        self.logs.pop_if(Log::free_some);
        self.consumers.pop_if(Consumers::free_some);
    }
}
