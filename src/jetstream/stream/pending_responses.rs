//! Handles the responses that a replicated stream cannot send because their changes are
//! uncommitted: it has lost leadership, or its majority is committing nothing. *Control path.*
//!
//! Invariants
//! - A change that may still be committed is never reported as failed. Its outcome is reported as
//!   unknown.
//! - A client that acks a delivery gets either its confirmation or "no responders". Clients treat
//!   anything else as a confirmation, and repeating an ack is harmless.
//! - Service messages and republished messages are dropped when leadership is lost, because they
//!   would arrive after those of the next leader.

use super::Stream;
use super::admission::publish_error_ack;
use super::replies::{confirms_request, outcome_unknown, replace_with_error};
use super::request::NO_RESPONDERS;
use crate::consumer::ReplySubject;
use crate::errors::CLUSTER_NOT_AVAILABLE;
use crate::failures::API_RESPONSE_PREFIX;
use crate::responses::{HeldResponse, Response, ResponseKind, ResponseQueue};
use trunkline_log::Position;

/// The responses that a stream was holding when it lost leadership.
#[derive(Debug)]
pub struct PendingResponses {
    queues: [ResponseQueue; 3],
    /// The responses up to this position depend only on committed changes.
    committed: Position,
    /// The proposed but uncommitted Raft entries, each with its end position and its index.
    entries: Vec<(Position, u64)>,
    errors: ErrorResponses,
}

/// Builds the errors that replace responses.
#[derive(Debug)]
struct ErrorResponses {
    publish_error: Vec<u8>,
    /// The reply subject of the last get that was failed, so that a batch of messages gets only one
    /// error.
    last_get_reply: Vec<u8>,
}

/// Returns the error ack for a publish that was forwarded to a leader which has since been lost.
/// The forwarding server sends it, and does not know the stream's name.
pub fn lost_publish_ack() -> Vec<u8> {
    ErrorResponses::new("").publish_error
}

impl ErrorResponses {
    fn new(stream: &str) -> ErrorResponses {
        ErrorResponses {
            publish_error: publish_error_ack(stream, &outcome_unknown()),
            last_get_reply: Vec::new(),
        }
    }

    fn send_error(&mut self, queued: &HeldResponse<'_>, send: &mut impl FnMut(Response<'_>)) {
        let subject = queued.response.subject;
        let payload = queued.response.payload;
        let mut send = |headers: &[u8], payload: &[u8]| {
            send(Response {
                subject,
                headers,
                payload,
            });
        };

        match queued.kind() {
            ResponseKind::Service | ResponseKind::Republished => {}
            ResponseKind::Reply if payload.starts_with(API_RESPONSE_PREFIX) => {
                let error = if queued.is_report() || !confirms_request(payload) {
                    CLUSTER_NOT_AVAILABLE
                } else {
                    outcome_unknown()
                };
                send(b"", &replace_with_error(payload, &error));
            }
            // Any other JSON payload is a publish ack.
            ResponseKind::Reply if payload.starts_with(b"{") => send(b"", &self.publish_error),
            ResponseKind::NotStored => send(b"", &self.publish_error),
            ResponseKind::Confirmation => send(NO_RESPONDERS, b""),
            ResponseKind::Reply | ResponseKind::Copy if self.last_get_reply == subject => {}
            ResponseKind::Reply | ResponseKind::Copy => {
                subject.clone_into(&mut self.last_get_reply);
                send(NO_RESPONDERS, b"");
            }
        }
    }
}

impl PendingResponses {
    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.queued_bytes() == 0)
    }

    /// Returns the index of the first entry whose outcome is unknown.
    pub fn first_unresolved_entry(&self) -> Option<u64> {
        self.entries.first().map(|(_, index)| *index)
    }

    /// Records the outcome of the entry from `first_unresolved_entry`. If it was lost, so were all
    /// later ones.
    pub fn resolve_entry(&mut self, is_committed: bool) {
        if is_committed {
            self.committed = self.entries.remove(0).0;
        } else {
            self.entries.clear()
        }
    }

    /// Passes up to `max` responses that depend only on committed changes to `send`. With
    /// `fail_uncommitted`, the others are replaced by errors. Returns whether more could be sent
    /// now.
    pub fn release(
        &mut self,
        fail_uncommitted: bool,
        max: usize,
        mut send: impl FnMut(Response<'_>),
    ) -> bool {
        let mut remaining = max;
        for queue in &mut self.queues {
            loop {
                let is_committed = queue.is_ready(self.committed);
                if remaining == 0 {
                    return true;
                }
                if !is_committed && !fail_uncommitted {
                    break;
                }
                let Some(queued) = queue.pop_held() else {
                    break;
                };

                remaining -= 1;
                let kind = queued.kind();
                if !is_committed {
                    self.errors.send_error(&queued, &mut send);
                } else if !matches!(kind, ResponseKind::Service | ResponseKind::Republished) {
                    send(queued.response);
                }
            }
        }
        false
    }
}

impl Stream {
    /// Takes all responses that a leader owes its clients, before it steps down or is deleted. Also
    /// returns the reply subjects of the pull requests whose last message or status is unsent.
    pub fn take_pending_responses(&mut self) -> (PendingResponses, Vec<ReplySubject>) {
        let core = &mut self.core;
        let errors = ErrorResponses::new(&core.config.name);

        // This moves the end of the log to a position that no entry will reach, so every response
        // queued below gets an error.
        core.log.confirm_leadership();
        self.jobs.abort_all(core);
        while let Some(queued) = self.admission.backlog.pop() {
            if !core.config.no_ack {
                core.respond(queued.publication().reply, b"", &errors.publish_error);
            }
        }

        let (confirmations, pulls) = core.consumers.take_unsent(&core.log);
        let [unordered, ordered] = std::mem::take(&mut core.replies).into_queues();
        let entries = core
            .log
            .replication()
            .map(|replication| replication.unacknowledged_entries());
        let pending = PendingResponses {
            queues: [unordered, ordered, confirmations],
            committed: core.log.durable(),
            entries: entries.unwrap_or_default(),
            errors,
        };
        (pending, pulls)
    }

    /// Aborts all requests, because the stream is about to be deleted on this server. A replica's
    /// responses may depend on changes that are never committed, so `send` immediately gets errors
    /// in their place.
    pub fn abort_requests(&mut self, mut send: impl FnMut(Response<'_>)) {
        if !self.core.log.is_replicated() {
            return self.jobs.abort_all(&mut self.core);
        }
        let (mut responses, _) = self.take_pending_responses();
        // `true`: replace the uncommitted responses with errors.
        responses.release(true, usize::MAX, &mut send);
    }

    /// Whether a response to a client is waiting for a commit. A read-only workload has queued
    /// responses all the time, but commits nothing.
    #[inline]
    pub fn has_uncommitted_responses(&self) -> bool {
        let core = &self.core;
        core.log.durable() < core.log.end()
            && (core.replies.bytes() > 0 || core.consumers.outputs.awaits_log())
    }

    /// Fails responses after nothing has been committed for a long time while the stream is still
    /// the leader. API responses and consistent gets are replaced by errors. With `fail_all`, so
    /// are acks and other gets. The changes are kept.
    #[cold]
    pub fn fail_stalled_responses(&mut self, fail_all: bool, mut send: impl FnMut(Response<'_>)) {
        let durable = self.core.log.durable();
        let mut errors = ErrorResponses::new(&self.core.config.name);
        let is_consistent = self.core.has_consistent_reads;

        self.core.replies.remove_if(durable, |queued| {
            let is_status = queued.response.headers.starts_with(b"NATS/1.0 ");
            let is_api_response = queued.response.payload.starts_with(API_RESPONSE_PREFIX);
            let should_fail = match queued.kind() {
                ResponseKind::Service | ResponseKind::Republished => false,
                ResponseKind::Reply => fail_all || is_api_response || is_consistent && is_status,
                ResponseKind::Copy => fail_all || is_consistent,
                ResponseKind::Confirmation | ResponseKind::NotStored => fail_all,
            };

            if should_fail {
                errors.send_error(queued, &mut send);
            }
            should_fail
        });

        if fail_all {
            let outputs = &mut self.core.consumers.outputs;
            outputs.remove_confirmations(durable, |subject| {
                send(Response {
                    subject,
                    headers: NO_RESPONDERS,
                    payload: b"",
                });
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_log::Log;

    /// Three publishes: one in each of two entries, and one in no entry. An ack depends on the
    /// second.
    fn pending() -> PendingResponses {
        let mut log = Log::in_memory(1, 1);
        let mut queues = <[ResponseQueue; 3]>::default();
        let mut entries = Vec::new();
        for (index, to) in [(7, b"a"), (8, b"b"), (9, b"c")] {
            log.skip_one();
            queues[1].write(log.end(), to, b"", |bytes| bytes.extend(b"{}"));
            entries.push((log.end(), index));
        }
        entries.pop();
        queues[2].write(entries[1].0, b"ack", b"", |_| ());
        queues[2].set_kind(ResponseKind::Confirmation);
        PendingResponses {
            queues,
            committed: Position::default(),
            entries,
            errors: ErrorResponses::new("S"),
        }
    }

    fn released(all: &mut PendingResponses, fail_uncommitted: bool) -> Vec<String> {
        let mut said = Vec::new();
        while all.release(fail_uncommitted, 1, |it| {
            let bytes = [it.subject, b" ", it.headers, it.payload].concat();
            said.push(String::from_utf8(bytes).expect("a text"));
        }) {}
        said
    }

    #[test]
    fn answers_of_committed_entries_leave_unchanged() {
        let mut all = pending();
        assert!(released(&mut all, false).is_empty());
        all.resolve_entry(true);
        assert_eq!(released(&mut all, false), ["a {}"]);
        all.resolve_entry(true);
        assert_eq!(released(&mut all, false), ["b {}", "ack "]);
        assert_eq!(all.first_unresolved_entry(), None);
        let rest = released(&mut all, true);
        assert!(rest.len() == 1 && rest[0].contains("10051") && all.is_empty());
    }

    #[test]
    fn a_lost_entry_confirms_nothing() {
        let mut all = pending();
        all.resolve_entry(false);
        let said = released(&mut all, true);
        assert!(said[..3].iter().all(|it| it.contains("outcome unknown")));
        assert_eq!(said[3], "ack NATS/1.0 503\r\n\r\n");
    }
}
