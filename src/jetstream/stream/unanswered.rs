//! The answers that a replicated stream cannot give, because their changes are not committed: it
//! has lost its lead, or its majority commits nothing. *Control path.*
//!
//! Invariants
//! - A change that may yet be committed is never said to have failed. Its outcome is unknown.
//! - A consumer's ack gets its confirmation or "no responders". Clients take anything else for a
//!   confirmation, and an ack that is repeated does no harm.
//! - Messages of a service and republished ones are dropped with the lead. They would come after
//!   those of the next leader.

use super::Stream;
use super::admission::publish_refusal;
use super::replies::{confirms_request, error_in_place_of, outcome_unknown};
use super::request::NO_RESPONDERS;
use crate::answers::{Answer, Answers, Held, Topic};
use crate::consumer::ReplySubject;
use crate::errors::CLUSTER_NOT_AVAILABLE;
use crate::failures::API_START;
use trunkline_log::Position;

/// The answers that a stream has held when it ceased to lead.
#[derive(Debug)]
pub struct Unanswered {
    queues: [Answers; 3],
    /// The answers up to here rest on committed changes only.
    committed: Position,
    /// The entries that were proposed and not committed, each with its end and its index.
    entries: Vec<(Position, u64)>,
    errors: Errors,
}

/// Makes the errors that take the place of answers.
#[derive(Debug)]
struct Errors {
    of_publish: Vec<u8>,
    /// The last client that was refused a get. A batch of messages gets one error.
    last_reader: Vec<u8>,
}

/// The error of a server that has forwarded a publish to a leader which is lost. It does not know
/// the name of the stream.
pub fn answer_to_lost_publish() -> Vec<u8> {
    Errors::new("").of_publish
}

impl Errors {
    fn new(stream: &str) -> Errors {
        Errors {
            of_publish: publish_refusal(stream, &outcome_unknown()),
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

    /// The index of the first entry whose fate is open.
    pub fn open_entry(&self) -> Option<u64> {
        self.entries.first().map(|(_, index)| *index)
    }

    /// Takes note of the fate of that entry. No entry outlives a lost one.
    pub fn settle_entry(&mut self, is_committed: bool) {
        if is_committed {
            self.committed = self.entries.remove(0).0;
        } else {
            self.entries.clear()
        }
    }

    /// Gives `say` up to `max` answers that rest on committed changes. With `gives_up`, errors take
    /// the place of the others. Returns whether more could leave now.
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
    /// Takes out all that a leader owes its clients, before it resigns or is deleted. Also returns
    /// the reply subjects of pulls whose last message or status has not left.
    pub fn take_unanswered(&mut self) -> (Unanswered, Vec<ReplySubject>) {
        let core = &mut self.core;
        let errors = Errors::new(&core.config.name);
        // No entry reaches this position, so what waits for it gets an error.
        core.log.confirm_lead();
        self.jobs.give_up(core);
        while let Some(queued) = self.admission.backlog.pop() {
            if !core.config.no_ack {
                core.answer(queued.publication().reply, b"", &errors.of_publish);
            }
        }
        let (confirmations, pulls) = core.consumers.take_unanswered(&core.log);
        let [early, ordered] = std::mem::take(&mut core.replies).into_queues();
        let entries = core.log.replication().map(|own| own.unanswered_entries());
        let unanswered = Unanswered {
            queues: [early, ordered, confirmations],
            committed: core.log.durable(),
            entries: entries.unwrap_or_default(),
            errors,
        };
        (unanswered, pulls)
    }

    /// The stream is about to be deleted here, so no request goes on. The answers of a replica may
    /// rest on changes that are never committed, and `say` gets errors in their place at once.
    pub fn refuse_waiting(&mut self, mut say: impl FnMut(Answer<'_>)) {
        if !self.core.log.is_replicated() {
            return self.jobs.give_up(&mut self.core);
        }
        let (mut answers, _) = self.take_unanswered();
        answers.release(true, usize::MAX, &mut say);
    }

    /// Whether an answer for a client waits for a commit. A stream that is only read has answers
    /// all the time, and commits nothing.
    #[inline]
    pub fn holds_answers(&self) -> bool {
        let core = &self.core;
        core.log.durable() < core.log.end()
            && (core.replies.bytes() > 0 || core.consumers.outputs.await_log())
    }

    /// Nothing has been committed for a long time, and the stream still leads. Errors take the
    /// place of the answers of the API and of consistent gets, and with `is_total` of all others.
    /// The changes stay.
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

    /// Three publishes: one in each of two entries, and one in none. An ack rests on the second.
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
