//! A stream's responses to clients. Each is held back until the log is durable up to the state that
//! it reports. *Hot path.*
//!
//! Responses are sent in the order in which they were created, and the log positions that they wait
//! for ascend. So a single queue with one buffer holds them, and an acknowledgement needs no
//! allocation. Acknowledgements of consecutive sequences share one entry (see `acks`).

mod acks;

use std::collections::VecDeque;
use trunkline_base::budget::price;
use trunkline_log::Position;
use trunkline_log::buffers::{KEPT_BYTES, shrink};

pub(crate) use acks::AckWriter;

/// The queue of a stream's unsent responses.
#[derive(Debug, Default)]
pub struct Answers {
    waiting: VecDeque<Waiting>,
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that has been sent.
    left: usize,
    /// The buffer's length before the last [`Answers::shrink`]. The next responses often need as
    /// much, so reserving it avoids growing the buffer step by step.
    last_size: usize,
}

/// Maximum number of bytes reserved in advance.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// A message for a client. Empty `headers` means that it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer<'a> {
    pub to: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl Answer<'_> {
    /// The CPU cost of writing this response, in steps of the shard's work budget. Only JSON is
    /// charged. A response with headers is a status or a copy of a message, so it has none.
    pub(super) fn price(&self) -> usize {
        if self.headers.is_empty() {
            self.payload.len() * price::JSON_BYTE
        } else {
            0
        }
    }
}

/// The kind of a response, which determines what replaces it if it cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// The response to a publish or a request, as JSON or a status.
    Reply,
    /// A stored message, for a direct get.
    Copy,
    /// The confirmation of an ack from a consumer's client.
    Confirmation,
    /// A copy of a stored message, sent under the stream's `republish` setting.
    Republished,
    /// A message from the stream's service: a state machine, such as the MQTT session store, that
    /// keeps its data in the stream.
    Service,
}

/// A response that was popped regardless of its durability.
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

    /// Whether this is an API response that makes no durability promise.
    pub fn is_report(&self) -> bool {
        self.waiting.is_report
    }
}

/// Describes one response in `bytes`, which is stored as its subject, headers, payload and reply
/// subject.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    waits_for: Position,
    to: usize,
    headers: usize,
    payload: usize,
    reply: u32,
    topic: Topic,
    /// For an API response, the number of `expire_waits` calls left until it times out. 0 means
    /// that it never times out.
    reviews_left: u8,
    /// Whether this is a *report*: a response that makes no durability promise, so it need not be
    /// replaced by an error.
    is_report: bool,
    form: Form,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Single,
    /// A batch of acknowledgements. `subject_len` is the total length of their length-prefixed
    /// subjects.
    Batch,
    /// A partly sent batch. The payload is that of the last acknowledgement sent.
    BegunBatch,
}

impl Waiting {
    /// An empty reply.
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
    /// Queues a response that is held until the log is durable up to `waits_for`.
    pub fn push(&mut self, waits_for: Position, answer: Answer<'_>) {
        self.write(waits_for, answer.to, answer.headers, |bytes| {
            bytes.extend_from_slice(answer.payload);
        });
    }

    /// Marks the last response as a service's message, and sets its reply subject.
    pub fn mark_as_of_service(&mut self, reply: &[u8]) {
        let last = self.waiting.back_mut().expect("the caller has just queued a response");
        last.reply = u32::try_from(reply.len()).expect("a reply subject is shorter than 4 GiB");
        last.topic = Topic::Service;
        last.reviews_left = 0;
        self.bytes.extend_from_slice(reply);
    }

    /// Sets the kind of the last response. The default is [`Topic::Reply`].
    #[inline]
    pub fn mark(&mut self, topic: Topic) {
        let last = self.waiting.back_mut().expect("the caller has just queued a response");
        last.topic = topic;
    }

    /// Removes the responses that are not durable yet and for which `is_over` returns `true`.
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

    /// Limits the wait of the last response to `reviews` calls of [`Answers::review`].
    pub fn limit_wait(&mut self, reviews: u8, is_report: bool) {
        let last = self.waiting.back_mut().expect("the caller has just queued a response");
        last.reviews_left = reviews;
        last.is_report = is_report;
    }

    /// Removes the responses that have timed out before becoming durable. Calls `on_timeout` with
    /// each such response and its `is_report` flag.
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

    /// Like [`Answers::push`], but `write` appends the payload.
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

    /// Like [`Answers::push`], but `write` appends the headers.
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

    /// Prepares the buffer for another response.
    #[inline]
    fn make_space(&mut self) {
        if self.left > 0 {
            self.free();
        } else if self.bytes.capacity() == 0 {
            self.bytes.reserve(self.last_size);
        }
    }

    /// Whether the next response can be sent, given that the log is durable up to `durable`.
    #[inline]
    pub fn is_ready(&self, durable: Position) -> bool {
        let next = self.waiting.front();
        next.is_some_and(|next| next.waits_for <= durable)
    }

    /// Pops the next response that can be sent, given that the log is durable up to `durable`.
    #[inline]
    pub fn pop(&mut self, durable: Position) -> Option<Answer<'_>> {
        self.pop_with_reply(durable).map(|(answer, ..)| answer)
    }

    /// Pops the next durable response, with its reply subject (usually empty) and whether it comes
    /// from the service.
    #[inline]
    pub fn pop_with_reply(&mut self, durable: Position) -> Option<(Answer<'_>, &[u8], bool)> {
        if !self.is_ready(durable) {
            return None;
        }
        let held = self.pop_held()?;
        Some((held.answer, held.reply, held.topic() == Topic::Service))
    }

    /// Pops the next response, whether or not it is durable.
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

    /// Number of queued bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len() - self.left
    }

    /// Releases memory if the queue is empty.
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

    /// Compacts the buffer once the sent bytes outnumber the queued ones, so that each byte is
    /// moved at most once.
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
