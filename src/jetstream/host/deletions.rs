//! The state of streams that are being deleted, and the responses that wait for the deletion.
//! *Control path.*

use super::responder::Responder;
use crate::responses::ResponseQueue;
use crate::stream::{Consumers, MAX_STALL_CHECKS, replace_with_error, write_failure_error};
use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{FileError, Log};

/// A stream whose files are being removed.
#[derive(Debug)]
pub(super) struct Deleting {
    pub(super) log: Log,
    /// The stream's unsent responses, mainly to clients that published before the deletion.
    pub(super) responses: [ResponseQueue; 2],
    pub(super) deletion_reply: DeletionReply,
    /// When to retry the removal, if it has failed.
    pub(super) retry_at: Option<MonoTime>,
    /// The number of failed removal attempts.
    pub(super) failure_count: u8,
}

/// The response to the client that deleted a stream.
#[derive(Debug, Default)]
pub(super) struct DeletionReply {
    pub(super) subject: Box<[u8]>,
    pub(super) payload: Vec<u8>,
    /// The response is already an error, so it need not be replaced by one.
    pub(super) is_error: bool,
}

/// The deleted streams of an account on this shard that are not completely gone yet.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The streams whose files are being removed.
    pub(super) stream_keys: BTreeSet<u32>,
    /// The logs and consumers of deleted streams. `free_step` frees their memory a little at a
    /// time.
    pub(super) logs: Vec<Log>,
    pub(super) consumers: Vec<Consumers>,
}

/// Time that a file system gets to recover before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Deleting {
    /// Records a failed removal attempt. Requests that have waited long enough get an error, as
    /// they would from a stream whose writes fail. They get no second response if the removal
    /// succeeds later.
    pub(super) fn record_failure(&mut self, file_error: FileError, responder: &mut Responder) {
        let error = write_failure_error(file_error);
        let durable = self.log.durable();
        for responses in &mut self.responses {
            while let Some(response) = responses.pop(durable) {
                responder.respond_with(response);
            }
            responses.expire_waits(durable, |response, is_report| {
                if is_report {
                    responder.respond_with(response)
                } else {
                    let payload = replace_with_error(response.payload, &error);
                    responder.respond(response.subject, b"", &payload);
                }
            });
        }

        self.failure_count = self.failure_count.saturating_add(1);
        // The client that deleted the stream has waited long enough, so it gets an error too.
        if self.failure_count == MAX_STALL_CHECKS {
            let deletion_reply = std::mem::take(&mut self.deletion_reply);
            let payload = if deletion_reply.is_error {
                deletion_reply.payload
            } else {
                replace_with_error(&deletion_reply.payload, &error)
            };
            responder.respond(&deletion_reply.subject, b"", &payload);
        }
    }
}

impl Deletions {
    /// Whether all memory is freed.
    #[inline]
    pub(super) fn is_freed(&self) -> bool {
        self.logs.is_empty() && self.consumers.is_empty()
    }

    pub(super) fn free_step(&mut self) {
        self.logs.pop_if(Log::free_some);
        self.consumers.pop_if(Consumers::free_step);
    }
}
