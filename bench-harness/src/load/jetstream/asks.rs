//! The publishes of one connection that wait for their answers. *Hot path.*
//!
//! The answer of a stream does not have the payload, so the times of a message are kept here until
//! its answer comes. The number at the end of the reply subject says which message it is.
//! Redis answers in order.

use super::answer::Answer;
use super::audit::bond;
use crate::load::counters::Counters;
use crate::record::Verdict;
use crate::scenario::{JetStream, Scenario, Work};
use crate::stamp::Stamp;
use crate::wire::resp_streams::id_as_number;
use crate::wire::{Message, decimal};
use std::collections::VecDeque;

#[derive(Debug)]
pub(in crate::load) struct Asks {
    publisher: u16,
    publishers: u32,
    work: Work,
    streams: u32,
    window: u64,
    /// The reply subject: a fixed beginning and a number.
    reply: Vec<u8>,
    fixed_length: usize,
    /// The number of the oldest message in `open`.
    first: u64,
    /// `None`: answered.
    open: VecDeque<Option<Question>>,
    in_flight: u64,
    is_verified: bool,
    answered: Answered,
}

/// A message without an answer.
#[derive(Debug, Clone, Copy)]
pub(in crate::load) struct Question {
    pub(in crate::load) subject: u32,
    /// Among the messages of this publisher to this stream.
    pub(in crate::load) sequence: u32,
    pub(in crate::load) payload_bytes: u32,
    pub(in crate::load) intended_ns: u64,
    pub(in crate::load) written_ns: u64,
}

impl Question {
    #[inline]
    fn count_answer(&self, payload_bytes: usize, now_ns: u64, counters: &mut Counters) {
        counters.deliver(payload_bytes, now_ns);
        counters.record(
            now_ns.saturating_sub(self.intended_ns),
            now_ns.saturating_sub(self.written_ns),
        );
    }
}

/// What the server has said about the messages of one publisher.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::load) struct Answered {
    pub(in crate::load) verdict: Verdict,
    /// The sum of the [`bond`]s of all acknowledged messages.
    pub(in crate::load) bonds: u64,
    /// For each key of this publisher, one more than the sequence of the last acknowledged put.
    pub(in crate::load) last: Vec<u32>,
    /// Why the server has not stored a message.
    pub(in crate::load) refusal: Option<String>,
}

impl Asks {
    pub(in crate::load) fn new(
        publisher: u16,
        scenario: &Scenario,
        jetstream: &JetStream,
        inbox: String,
    ) -> Asks {
        let keys = match jetstream.work {
            Work::Put => scenario.subjects.count.div_ceil(scenario.publishers),
            _ => 0,
        };
        Asks {
            publisher,
            publishers: scenario.publishers,
            work: jetstream.work,
            streams: jetstream.streams,
            window: u64::from(jetstream.window),
            fixed_length: inbox.len(),
            reply: inbox.into_bytes(),
            first: 0,
            open: VecDeque::new(),
            in_flight: 0,
            is_verified: scenario.verify,
            answered: Answered {
                last: vec![0; keys as usize],
                ..Answered::default()
            },
        }
    }

    /// How many messages may be sent now.
    pub(in crate::load) fn room(&self) -> u64 {
        self.window.saturating_sub(self.in_flight)
    }

    /// The reply subject for the next message. [`note`](Self::note) must follow.
    #[inline]
    pub(in crate::load) fn reply(&mut self) -> &[u8] {
        self.reply.truncate(self.fixed_length);
        let number = self.first + self.open.len() as u64;
        decimal::write(&mut self.reply, number);
        &self.reply
    }

    #[inline]
    pub(in crate::load) fn note(&mut self, question: Question) {
        self.open.push_back(Some(question));
        self.in_flight += 1;
    }

    pub(in crate::load) fn receive(
        &mut self,
        message: &Message<'_>,
        now_ns: u64,
        counters: &mut Counters,
    ) {
        let Some(question) = self.question(message.subject) else {
            return;
        };
        self.in_flight -= 1;
        if message.is_no_responders {
            counters.no_responders += 1;
            self.answered.verdict.unanswered += 1;
            return;
        }
        // Where there are subscribers, they count the messages.
        if self.work.is_answered() {
            let payload_bytes = match self.work {
                Work::Get => message.payload.len(),
                _ => question.payload_bytes as usize,
            };
            question.count_answer(payload_bytes, now_ns, counters);
        }
        match self.work {
            Work::Get if self.is_verified => self.check_value(message.payload, question.subject),
            Work::Get => {}
            _ => self.acknowledge(Answer::read(message.payload), &question),
        }
    }

    /// The id that Redis has given to the oldest message without an answer.
    pub(in crate::load) fn receive_id(&mut self, id: &[u8], now_ns: u64, counters: &mut Counters) {
        let Some(question) = self.open.pop_front().flatten() else {
            self.answered.verdict.unexpected += 1;
            return;
        };
        self.first += 1;
        self.in_flight -= 1;
        question.count_answer(question.payload_bytes as usize, now_ns, counters);
        let answer = match id_as_number(id) {
            Some(sequence) => Answer::Stored {
                sequence,
                is_duplicate: false,
            },
            None => Answer::Refused(String::from_utf8_lossy(id).into_owned()),
        };
        self.acknowledge(answer, &question);
    }

    /// Each key has the value that was put before the run.
    fn check_value(&mut self, payload: &[u8], key: u32) {
        let verdict = &mut self.answered.verdict;
        match Stamp::read(payload) {
            // The server has found no value.
            Err(_) if payload.is_empty() => verdict.lost += 1,
            Err(_) => verdict.damaged += 1,
            Ok(stamp) => {
                let found = (u32::from(stamp.publisher), stamp.sequence);
                let is_right = found == (self.publishers, key / self.streams);
                verdict.unexpected += u64::from(!is_right);
            }
        }
    }

    fn acknowledge(&mut self, answer: Answer, question: &Question) {
        match answer {
            Answer::Stored {
                sequence,
                is_duplicate: false,
            } => {
                let stream = question.subject % self.streams;
                let bond = bond(stream, sequence, self.publisher, question.sequence);
                self.answered.bonds = self.answered.bonds.wrapping_add(bond);
                if self.work == Work::Put {
                    let last =
                        &mut self.answered.last[(question.subject / self.publishers) as usize];
                    *last = (question.sequence + 1).max(*last);
                }
            }
            // No two of our messages have the same id, so none can be a duplicate.
            Answer::Stored { .. } => self.answered.verdict.unexpected += 1,
            Answer::Refused(reason) => {
                self.answered.verdict.unanswered += 1;
                self.answered.refusal.get_or_insert(reason);
            }
        }
    }

    /// The message that this answer is for. A second answer counts as a duplicate.
    #[inline]
    fn question(&mut self, subject: &[u8]) -> Option<Question> {
        let digits = subject.get(self.fixed_length..).unwrap_or_default();
        let Some(number) = decimal::read(digits) else {
            self.answered.verdict.unexpected += 1;
            return None;
        };
        let place = number.checked_sub(self.first);
        let place = place.and_then(|place| usize::try_from(place).ok());
        let open = place.and_then(|place| self.open.get_mut(place));
        let question = open.and_then(Option::take);
        if question.is_none() {
            self.answered.verdict.duplicated += 1;
        }
        while let Some(None) = self.open.front() {
            self.open.pop_front();
            self.first += 1;
        }
        question
    }

    /// `is_complete`: the server had the time for all answers.
    pub(in crate::load) fn result(mut self, is_complete: bool) -> Answered {
        if is_complete {
            self.answered.verdict.unanswered += self.in_flight;
        }
        self.answered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asks(count: u32) -> Asks {
        asks_for(count, Work::Publish)
    }

    fn asks_for(count: u32, work: Work) -> Asks {
        let jetstream = JetStream {
            work,
            ..JetStream::default()
        };
        let inbox = "_INBOX.a.3.".to_owned();
        let mut asks = Asks::new(3, &Scenario::default(), &jetstream, inbox);
        for sequence in 0..count {
            assert_eq!(asks.reply(), format!("_INBOX.a.3.{sequence}").as_bytes());
            asks.note(Question {
                subject: 0,
                sequence,
                payload_bytes: 128,
                intended_ns: 0,
                written_ns: 0,
            });
        }
        asks
    }

    fn answer(asks: &mut Asks, subject: &str, payload: &str) -> Counters {
        let message = Message {
            subscription: Some(1),
            subject: subject.as_bytes(),
            reply: None,
            header: &[],
            payload: payload.as_bytes(),
            is_no_responders: payload.is_empty(),
        };
        let mut counters = Counters::new(true);
        asks.receive(&message, 5, &mut counters);
        counters
    }

    const STORED: &str = r#"{"stream":"S","seq":1}"#;

    fn verdict(asks: Asks) -> Verdict {
        asks.result(true).verdict
    }

    #[test]
    fn each_message_has_one_answer_in_any_order() {
        let mut asks = asks(3);
        for number in [1, 0, 2] {
            answer(&mut asks, &format!("_INBOX.a.3.{number}"), STORED);
        }
        assert!(asks.open.is_empty());
        assert_eq!(verdict(asks), Verdict::default());
    }

    #[test]
    fn missing_and_repeated_answers_are_counted() {
        let mut asks = asks(4);
        answer(&mut asks, "_INBOX.a.3.0", STORED);
        answer(&mut asks, "_INBOX.a.3.0", STORED);
        answer(&mut asks, "_INBOX.a.3.1", "");
        let refused = r#"{"error":{"description":"full"},"seq":0}"#;
        answer(&mut asks, "_INBOX.a.3.2", refused);
        let answered = asks.result(true);
        let expected = Verdict {
            duplicated: 1,
            unanswered: 3,
            ..Verdict::default()
        };
        assert_eq!(answered.verdict, expected);
        assert_eq!(answered.refusal.as_deref(), Some("full"));
    }

    #[test]
    fn a_value_must_be_that_of_its_key() {
        let value = |publisher, sequence| {
            let mut payload = vec![b'x'; 16];
            let stamp = Stamp {
                publisher,
                sequence,
                intended_ns: 0,
                written_ns: 0,
            };
            stamp.write(&mut payload);
            payload
        };
        let found = |payload: &[u8]| {
            let mut asks = asks_for(1, Work::Get);
            asks.check_value(payload, 0);
            asks.answered.verdict
        };
        assert_eq!(found(&value(1, 0)), Verdict::default());
        assert_eq!(found(&value(1, 1)).unexpected, 1);
        assert_eq!(found(b"").lost, 1);
        assert_eq!(found(b"something else").damaged, 1);
    }

    #[test]
    fn an_ack_counts_the_stored_payload_and_a_get_its_value() {
        let counted =
            |work, payload| answer(&mut asks_for(1, work), "_INBOX.a.3.0", payload).delivered_bytes;
        assert_eq!(counted(Work::Publish, STORED), 128);
        assert_eq!(counted(Work::Put, STORED), 128);
        assert_eq!(counted(Work::Get, "value"), 5);
    }

    #[test]
    fn the_window_limits_open_messages() {
        let mut asks = asks(1);
        assert_eq!(asks.room(), 0);
        answer(&mut asks, "_INBOX.a.3.0", STORED);
        assert_eq!(asks.room(), 1);
    }
}
