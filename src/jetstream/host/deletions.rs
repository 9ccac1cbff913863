//! The state of streams that are being deleted, and the responses that wait for the deletion.
//! *Control path.*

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
    /// The stream's unsent responses, mainly to clients that published before the deletion.
    pub(super) answers: [Answers; 2],
    pub(super) deletion_reply: DeletionReply,
    /// When to retry the removal, if it has failed.
    pub(super) retry_at: Option<Now>,
    /// The number of failed removal attempts.
    pub(super) failures: u8,
}

/// The response to the client that deleted a stream.
#[derive(Debug, Default)]
pub(super) struct DeletionReply {
    pub(super) to: Box<[u8]>,
    pub(super) payload: Vec<u8>,
    /// The response is already an error, so it need not be replaced by one.
    pub(super) is_refusal: bool,
}

/// The deleted streams of an account on this shard that are not completely gone yet.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The streams whose files are being removed.
    pub(super) keys: BTreeSet<u32>,
    /// The logs and consumers of deleted streams. `free_step` frees their memory a little at a
    /// time.
    pub(super) logs: Vec<Log>,
    pub(super) consumers: Vec<Consumers>,
}

/// Time that a file system gets to recover before a retry.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Deleting {
    pub(super) fn take_orders(&mut self, orders: &mut Vec<FileOp>) {
        self.log.take_orders(orders);
    }

    /// Records a failed removal attempt. Requests that have waited long enough get an error, as
    /// they would from a stream whose writes fail. They get no second response if the removal
    /// succeeds later.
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
        // The client that deleted the stream has waited long enough, so it gets an error too.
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
