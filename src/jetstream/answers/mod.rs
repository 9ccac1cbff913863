//! What a stream says to clients, held back until the log is durable up to what it states. *Hot
//! path.*
//!
//! Answers leave in the order in which they were made, and positions ascend. So a single queue
//! holds them, in one buffer: an acknowledgement costs no allocation. Those of a run share one
//! entry (`acks`).

mod acks;

use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_log::Position;
use trunkline_log::buffers::{KEPT_BYTES, shrink};

pub(crate) use acks::AckWriter;

/// The answers of one stream that have not left yet.
#[derive(Debug, Default)]
pub struct Answers {
    waiting: VecDeque<Waiting>,
    bytes: Vec<u8>,
    /// What has left of `bytes`.
    left: usize,
    /// The bytes before the last [`Answers::shrink`]. The next answers often take as many, and then
    /// need no buffer that grows step by step.
    last_size: usize,
}

/// Memory is taken in advance for so many bytes at most.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// A message for a client. It has no headers if they are empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer<'a> {
    pub to: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl Answer<'_> {
    /// The steps that it took to write. One with headers is a status, or a copy of a message.
    pub(super) fn price(&self) -> usize {
        if self.headers.is_empty() {
            self.payload.len() * price::JSON_BYTE
        } else {
            0
        }
    }
}

/// The kind of an answer, which decides what takes its place if it cannot leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// It answers a publish or a request, in JSON or with a status.
    Reply,
    /// It is a stored message for a direct get.
    Copy,
    /// It confirms the ack of a consumer's client.
    Confirmation,
    Republished,
    Service,
}

/// An answer that is taken out whatever it waits for.
#[derive(Clone, Copy, Debug)]
pub struct Held<'a> {
    pub answer: Answer<'a>,
    reply: &'a [u8],
    waiting: Waiting,
}

impl Held<'_> {
    pub fn topic(&self) -> Topic {
        self.waiting.topic
    }

    /// Whether it is an answer of the API that promises nothing.
    pub fn is_report(&self) -> bool {
        self.waiting.is_report
    }
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    waits_for: Position,
    to: usize,
    headers: usize,
    payload: usize,
    reply: u32,
    topic: Topic,
    /// For an answer of the API, the reviews that it may still wait for. Otherwise 0.
    reviews_left: u8,
    /// It promises nothing, so it needs no error in its place.
    is_report: bool,
    form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Single,
    /// Acknowledgements, whose subjects together take the place of `to`.
    Batch,
    /// The payload is that of the one that has left last.
    BegunBatch,
}

impl Waiting {
    /// A reply without any bytes.
    #[inline]
    fn empty(waits_for: Position) -> Waiting {
        Waiting {
            waits_for,
            to: 0,
            headers: 0,
            payload: 0,
            reply: 0,
            topic: Topic::Reply,
            reviews_left: 0,
            is_report: false,
            form: Form::Single,
        }
    }
}

impl Answers {
    /// Holds back an answer until the log is durable up to `waits_for`.
    pub fn push(&mut self, waits_for: Position, answer: Answer<'_>) {
        self.write(waits_for, answer.to, answer.headers, |bytes| {
            bytes.extend_from_slice(answer.payload);
        });
    }

    /// Marks the last answer as a message of a service, and gives it a reply subject.
    pub fn mark_as_of_service(&mut self, reply: &[u8]) {
        let last = self.waiting.back_mut().expect("it has just been pushed");
        last.reply = u32::try_from(reply.len()).expect("it has come in a message");
        last.topic = Topic::Service;
        last.reviews_left = 0;
        self.bytes.extend_from_slice(reply);
    }

    /// Says what the last answer is, unless it is a [`Topic::Reply`].
    #[inline]
    pub fn mark(&mut self, topic: Topic) {
        let last = self.waiting.back_mut().expect("it has just been pushed");
        last.topic = topic;
    }

    /// Removes the answers that are not durable, and for which `is_over` holds.
    #[cold]
    pub fn take_out(&mut self, durable: Position, mut is_over: impl FnMut(&Held<'_>) -> bool) {
        let mut all = std::mem::take(self);
        while let Some(held) = all.pop_held() {
            if held.waiting.waits_for <= durable || !is_over(&held) {
                let Answer {
                    to,
                    headers,
                    payload,
                } = held.answer;
                for part in [to, headers, payload, held.reply] {
                    self.bytes.extend_from_slice(part);
                }
                self.waiting.push_back(held.waiting);
            }
        }
    }

    /// Lets the last answer wait for so many calls of [`Answers::review`] at most.
    pub fn limit_wait(&mut self, reviews: u8, is_report: bool) {
        let last = self.waiting.back_mut().expect("it has just been pushed");
        last.reviews_left = reviews;
        last.is_report = is_report;
    }

    /// Takes out the answers whose wait is over although they are not durable. `give_up` gets each,
    /// and whether it is a report.
    #[cold]
    pub fn review(&mut self, durable: Position, mut give_up: impl FnMut(Answer<'_>, bool)) {
        let bytes = &mut self.bytes;
        let mut from = self.left;
        let mut end = self.left;
        self.waiting.retain_mut(|one| {
            let own = from..from + one.to + one.headers + one.payload + one.reply as usize;
            from = own.end;
            if one.reviews_left == 1 && one.waits_for > durable {
                let (to, rest) = bytes[own].split_at(one.to);
                let (headers, payload) = rest.split_at(one.headers);
                give_up(
                    Answer {
                        to,
                        headers,
                        payload,
                    },
                    one.is_report,
                );
                return false;
            }
            one.reviews_left = one.reviews_left.saturating_sub(1);
            let start = end;
            end += own.len();
            if start < own.start {
                bytes.copy_within(own, start);
            }
            true
        });
        bytes.truncate(end);
    }

    /// As [`Answers::push`], for a payload that `write` appends.
    #[inline]
    pub fn write(
        &mut self,
        waits_for: Position,
        to: &[u8],
        headers: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.make_space();
        self.bytes.extend_from_slice(to);
        if !headers.is_empty() {
            self.bytes.extend_from_slice(headers);
        }
        let before = self.bytes.len();
        write(&mut self.bytes);
        self.waiting.push_back(Waiting {
            to: to.len(),
            headers: headers.len(),
            payload: self.bytes.len() - before,
            ..Waiting::empty(waits_for)
        });
    }

    /// As [`Answers::push`], for headers that `write` appends.
    #[inline]
    pub(crate) fn write_headers(
        &mut self,
        waits_for: Position,
        to: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
        payload: &[u8],
    ) {
        self.make_space();
        self.bytes.extend_from_slice(to);
        let before = self.bytes.len();
        write(&mut self.bytes);
        self.waiting.push_back(Waiting {
            to: to.len(),
            headers: self.bytes.len() - before,
            payload: payload.len(),
            ..Waiting::empty(waits_for)
        });
        self.bytes.extend_from_slice(payload);
    }

    /// Prepares the buffer for a further answer.
    #[inline]
    fn make_space(&mut self) {
        if self.left > 0 {
            self.free();
        } else if self.bytes.capacity() == 0 {
            self.bytes.reserve(self.last_size);
        }
    }

    /// Whether an answer may leave, if the log is durable up to `durable`.
    #[inline]
    pub fn is_ready(&self, durable: Position) -> bool {
        let next = self.waiting.front();
        next.is_some_and(|next| next.waits_for <= durable)
    }

    /// The next answer that may leave, if the log is durable up to `durable`.
    #[inline]
    pub fn pop(&mut self, durable: Position) -> Option<Answer<'_>> {
        self.pop_with_reply(durable).map(|(answer, ..)| answer)
    }

    /// Takes the next durable answer with its reply subject, which few have, and tells whether the
    /// service says it.
    #[inline]
    pub fn pop_with_reply(&mut self, durable: Position) -> Option<(Answer<'_>, &[u8], bool)> {
        if !self.is_ready(durable) {
            return None;
        }
        let held = self.pop_held()?;
        Some((held.answer, held.reply, held.topic() == Topic::Service))
    }

    /// Takes the next answer, whether it may leave or not.
    #[inline]
    pub fn pop_held(&mut self) -> Option<Held<'_>> {
        if self.waiting.front()?.form != Form::Single {
            return self.pop_of_batch();
        }
        let next = self.waiting.pop_front()?;
        let start = self.left;
        self.left += next.to + next.headers + next.payload + next.reply as usize;
        let (to, rest) = self.bytes[start..self.left].split_at(next.to);
        let (headers, rest) = rest.split_at(next.headers);
        let (payload, reply) = rest.split_at(next.payload);
        let answer = Answer {
            to,
            headers,
            payload,
        };
        Some(Held {
            answer,
            reply,
            waiting: next,
        })
    }

    /// Bytes that wait.
    pub fn bytes(&self) -> usize {
        self.bytes.len() - self.left
    }

    /// Gives memory back if no answer waits.
    pub fn shrink(&mut self) {
        if self.waiting.is_empty() {
            if !self.bytes.is_empty() {
                self.last_size = self.bytes.len().min(RESERVED_BYTES_MAX);
            }
            self.left = 0;
            self.bytes.clear();
            if self.bytes.capacity() > KEPT_BYTES {
                self.bytes = Vec::new();
            }
            shrink(&mut self.waiting);
        }
    }

    /// Frees the bytes that have left, if they are more than those that wait. So each byte is moved
    /// once at most.
    fn free(&mut self) {
        if self.left * 2 >= self.bytes.len() {
            self.bytes.drain(..self.left);
            self.left = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_log::Log;

    #[test]
    fn memory_is_given_back_when_all_have_left() {
        let mut answers = Answers::default();
        let answer = Answer {
            to: b"to",
            headers: b"",
            payload: &[7; 1000],
        };
        (0..1000).for_each(|_| answers.push(Position::default(), answer));
        for _ in 0..1000 {
            answers.shrink();
            assert_eq!(answers.pop(Position::default()), Some(answer));
        }
        answers.shrink();
        assert!(answers.bytes.capacity() <= KEPT_BYTES && answers.waiting.capacity() < 100);
    }

    #[test]
    fn answers_leave_in_order_when_they_are_durable() {
        let mut log = Log::in_memory(1, 1);
        let mut answers = Answers::default();
        let mut positions = Vec::new();
        for number in 0..50_u8 {
            log.skip();
            positions.push(log.end());
            let payload = vec![number; usize::from(number)];
            let headers = if number % 2 == 0 { &b"H"[..] } else { b"" };
            let answer = Answer {
                to: &[number],
                headers,
                payload: &payload,
            };
            answers.push(log.end(), answer);
        }
        assert_eq!(answers.pop(Position::default()), None);
        for number in 0..50_u8 {
            let durable = positions[usize::from(number)];
            let answer = answers.pop(durable).expect("it may leave");
            assert_eq!(answer.to, [number]);
            assert_eq!(answer.headers.len(), usize::from(number % 2 == 0));
            assert_eq!(answer.payload, vec![number; usize::from(number)]);
            assert_eq!(answers.pop(durable), None, "the next one is not durable");
        }
        assert_eq!(answers.bytes(), 0);
    }
}
