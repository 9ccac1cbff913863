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
use super::replies::{confirms_request, error_in_place_of, outcome_unknown};
use super::request::NO_RESPONDERS;
use crate::answers::{Answer, Answers, Held, Topic};
use crate::consumer::ReplySubject;
use crate::errors::CLUSTER_NOT_AVAILABLE;
use crate::failures::API_START;
use trunkline_log::Position;

/// The responses that a stream was holding when it lost leadership.
#[derive(Debug)]
pub struct Unanswered {
    queues: [Answers; 3],
    /// The responses up to this position depend only on committed changes.
    committed: Position,
    /// The proposed but uncommitted Raft entries, each with its end position and its index.
    entries: Vec<(Position, u64)>,
    errors: Errors,
}

/// Builds the errors that replace responses.
#[derive(Debug)]
struct Errors {
    of_publish: Vec<u8>,
    /// The reply subject of the last get that was failed, so that a batch of messages gets only one
    /// error.
    last_reader: Vec<u8>,
}

/// Returns the error ack for a publish that was forwarded to a leader which has since been lost.
/// The forwarding server sends it, and does not know the stream's name.
pub fn answer_to_lost_publish() -> Vec<u8> {
    Errors::new("").of_publish
}

impl Errors {
    fn new(stream: &str) -> Errors {
        Errors {
            of_publish: publish_error_ack(stream, &outcome_unknown()),
            last_reader: Vec::new(),
        }
    }

    fn say(&mut self, held: &Held<'_>, say: &mut impl FnMut(Answer<'_>)) {
        let Answer { to, payload, .. } = held.answer;
        let mut say = |headers: &[u8], payload: &[u8]| {
            say(Answer {
                to,
                headers,
                payload,
            });
        };
        match held.topic() {
            Topic::Service | Topic::Republished => {}
            Topic::Reply if payload.starts_with(API_START) => {
                let error = if held.is_report() || !confirms_request(payload) {
                    CLUSTER_NOT_AVAILABLE
                } else {
                    outcome_unknown()
                };
                say(b"", &error_in_place_of(payload, &error));
            }
            // Any other JSON payload is a publish ack.
            Topic::Reply if payload.starts_with(b"{") => say(b"", &self.of_publish),
            Topic::Confirmation => say(NO_RESPONDERS, b""),
            Topic::Reply | Topic::Copy if self.last_reader == to => {}
            Topic::Reply | Topic::Copy => {
                to.clone_into(&mut self.last_reader);
                say(NO_RESPONDERS, b"");
            }
        }
    }
}

impl Unanswered {
    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(|queue| queue.bytes() == 0)
    }

    /// Returns the index of the first entry whose outcome is unknown.
    pub fn open_entry(&self) -> Option<u64> {
        self.entries.first().map(|(_, index)| *index)
    }

    /// Records the outcome of the entry from `open_entry`. If it was lost, so were all later ones.
    pub fn settle_entry(&mut self, is_committed: bool) {
        if is_committed {
            self.committed = self.entries.remove(0).0;
        } else {
            self.entries.clear()
        }
    }

    /// Passes up to `max` responses that depend only on committed changes to `say`. With
    /// `gives_up`, the others are replaced by errors. Returns whether more could be sent now.
    pub fn release(&mut self, gives_up: bool, max: usize, mut say: impl FnMut(Answer<'_>)) -> bool {
        let mut left = max;
        for queue in &mut self.queues {
            loop {
                let is_committed = queue.is_ready(self.committed);
                if left == 0 {
                    return true;
                }
                if !is_committed && !gives_up {
                    break;
                }
                let Some(held) = queue.pop_held() else {
                    break;
                };
                left -= 1;
                match held.topic() {
                    Topic::Service | Topic::Republished => {}
                    _ if is_committed => say(held.answer),
                    _ => self.errors.say(&held, &mut say),
                }
            }
        }
        false
    }
}

impl Stream {
    /// Takes all responses that a leader owes its clients, before it steps down or is deleted. Also
    /// returns the reply subjects of the pull requests whose last message or status is unsent.
    pub fn take_unanswered(&mut self) -> (Unanswered, Vec<ReplySubject>) {
        let core = &mut self.core;
        let errors = Errors::new(&core.config.name);
        // This moves the end of the log to a position that no entry will reach, so every response
        // queued below gets an error.
        core.log.confirm_lead();
        self.jobs.give_up(core);
        while let Some(queued) = self.admission.backlog.pop() {
            if !core.config.no_ack {
                core.answer(queued.publication().reply, b"", &errors.of_publish);
            }
        }
        let (confirmations, pulls) = core.consumers.take_unanswered(&core.log);
        let [early, ordered] = std::mem::take(&mut core.replies).into_queues();
        let entries = core
            .log
            .replication()
            .map(|own| own.unacknowledged_entries());
        let unanswered = Unanswered {
            queues: [early, ordered, confirmations],
            committed: core.log.durable(),
            entries: entries.unwrap_or_default(),
            errors,
        };
        (unanswered, pulls)
    }

    /// Aborts all requests, because the stream is about to be deleted on this server. A replica's
    /// responses may depend on changes that are never committed, so `say` immediately gets errors
    /// in their place.
    pub fn refuse_waiting(&mut self, mut say: impl FnMut(Answer<'_>)) {
        if !self.core.log.is_replicated() {
            return self.jobs.give_up(&mut self.core);
        }
        let (mut answers, _) = self.take_unanswered();
        // `true`: replace the uncommitted responses with errors.
        answers.release(true, usize::MAX, &mut say);
    }

    /// Whether a response to a client is waiting for a commit. A read-only workload has queued
    /// responses all the time, but commits nothing.
    #[inline]
    pub fn holds_answers(&self) -> bool {
        let core = &self.core;
        core.log.durable() < core.log.end()
            && (core.replies.bytes() > 0 || core.consumers.outputs.await_log())
    }

    /// Fails responses after nothing has been committed for a long time while the stream is still
    /// the leader. API responses and consistent gets are replaced by errors. With `fail_all`, so
    /// are acks and other gets. The changes are kept.
    #[cold]
    pub fn give_up_answers(&mut self, is_total: bool, mut say: impl FnMut(Answer<'_>)) {
        let durable = self.core.log.durable();
        let mut errors = Errors::new(&self.core.config.name);
        let is_consistent = self.core.has_consistent_reads;
        self.core.replies.take_out(durable, |held| {
            let is_status = held.answer.headers.starts_with(b"NATS/1.0 ");
            let is_over = match held.topic() {
                Topic::Service | Topic::Republished => false,
                Topic::Reply if held.answer.payload.starts_with(API_START) => true,
                Topic::Reply if is_consistent && is_status => true,
                Topic::Copy if is_consistent => true,
                Topic::Reply | Topic::Copy | Topic::Confirmation => is_total,
            };
            if is_over {
                errors.say(held, &mut say);
            }
            is_over
        });
        if is_total {
            let outputs = &mut self.core.consumers.outputs;
            outputs.take_out_confirmations(durable, |to| {
                say(Answer {
                    to,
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
    fn unanswered() -> Unanswered {
        let mut log = Log::in_memory(1, 1);
        let mut queues = <[Answers; 3]>::default();
        let mut entries = Vec::new();
        for (index, to) in [(7, b"a"), (8, b"b"), (9, b"c")] {
            log.skip();
            queues[1].write(log.end(), to, b"", |bytes| bytes.extend(b"{}"));
            entries.push((log.end(), index));
        }
        entries.pop();
        queues[2].write(entries[1].0, b"ack", b"", |_| ());
        queues[2].mark(Topic::Confirmation);
        Unanswered {
            queues,
            committed: Position::default(),
            entries,
            errors: Errors::new("S"),
        }
    }

    fn released(all: &mut Unanswered, gives_up: bool) -> Vec<String> {
        let mut said = Vec::new();
        while all.release(gives_up, 1, |it| {
            let bytes = [it.to, b" ", it.headers, it.payload].concat();
            said.push(String::from_utf8(bytes).expect("a text"));
        }) {}
        said
    }

    #[test]
    fn answers_of_committed_entries_leave_unchanged() {
        let mut all = unanswered();
        assert!(released(&mut all, false).is_empty());
        all.settle_entry(true);
        assert_eq!(released(&mut all, false), ["a {}"]);
        all.settle_entry(true);
        assert_eq!(released(&mut all, false), ["b {}", "ack "]);
        assert_eq!(all.open_entry(), None);
        let rest = released(&mut all, true);
        assert!(rest.len() == 1 && rest[0].contains("10051") && all.is_empty());
    }

    #[test]
    fn a_lost_entry_confirms_nothing() {
        let mut all = unanswered();
        all.settle_entry(false);
        let said = released(&mut all, true);
        assert!(said[..3].iter().all(|it| it.contains("outcome unknown")));
        assert_eq!(said[3], "ack NATS/1.0 503\r\n\r\n");
    }
}
