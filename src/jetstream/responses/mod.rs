//! A stream's responses to clients. Each is held back until the log is durable up to the state that
//! it reports. *Hot path.*
//!
//! Responses are sent in the order in which they were created, and the log positions that they wait
//! for ascend. So a single queue with one buffer holds them, and an acknowledgement needs no
//! allocation. Acknowledgements of consecutive sequences share one entry (see `acks`).

mod acks;

use bytes::Bytes;
use std::collections::VecDeque;
use trunkline_base::budget::cost;
use trunkline_log::Position;
use trunkline_log::buffers::{IDLE_CAPACITY_BYTES, shrink};

pub(crate) use acks::AckWriter;

/// The queue of a stream's unsent responses.
#[derive(Debug, Default)]
pub struct ResponseQueue {
    entries: VecDeque<QueueEntry>,
    bytes: Vec<u8>,
    /// The length of the prefix of `bytes` that has been sent.
    sent_len: usize,
    /// The buffer's length before the last [`ResponseQueue::shrink`]. The next responses often need
    /// as much, so reserving it avoids growing the buffer step by step.
    reserve_hint: usize,
    /// The payloads of the entries in [`EntryForm::Shared`], in order, and their total length.
    shared: VecDeque<Bytes>,
    shared_len: usize,
    /// The payload of the last such entry that was popped, until the next call.
    popped_shared: Option<Bytes>,
}

/// Maximum number of bytes reserved in advance.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// A message for a client. Empty `headers` means that it has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response<'a> {
    pub subject: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl Response<'_> {
    /// The CPU cost of writing this response, in steps of the shard's work budget. Only JSON is
    /// charged. A response with headers is a status or a copy of a message, so it has none.
    pub(super) fn cost(&self) -> usize {
        if self.headers.is_empty() {
            self.payload.len() * cost::JSON_BYTE
        } else {
            0
        }
    }
}

/// The kind of a response, which determines what replaces it if it cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// The response to a publish or a request, as JSON or a status.
    Reply,
    /// A stored message, for a direct get.
    Copy,
    /// The confirmation of an ack from a consumer's client.
    Confirmation,
    /// The "no responders" by which a leader states that a lost publish is not stored.
    NotStored,
    /// A copy of a stored message, sent under the stream's `republish` setting.
    Republished,
    /// A message from the stream's service: a state machine, such as the MQTT session store, that
    /// keeps its data in the stream.
    Service,
}

/// A response that was popped regardless of its durability.
#[derive(Clone, Copy, Debug)]
pub struct HeldResponse<'a> {
    pub response: Response<'a>,
    /// Empty except for a service's message.
    pub reply: &'a [u8],
    /// A reference to the payload, if the queue has one.
    pub shared_payload: Option<&'a Bytes>,
    entry: QueueEntry,
}

impl HeldResponse<'_> {
    pub fn kind(&self) -> ResponseKind {
        self.entry.kind
    }

    /// Whether this is an API response that makes no durability promise.
    pub fn is_report(&self) -> bool {
        self.entry.is_report
    }
}

/// Describes one response in `bytes`, which is stored as its subject, headers, payload and reply
/// subject.
#[derive(Clone, Copy, Debug)]
struct QueueEntry {
    durable_at: Position,
    subject_len: usize,
    headers_len: usize,
    payload_len: usize,
    reply_len: u32,
    kind: ResponseKind,
    /// For an API response, the number of `expire_waits` calls left until it times out. 0 means
    /// that it never times out.
    checks_left: u8,
    /// Whether this is a *report*: a response that makes no durability promise, so it need not be
    /// replaced by an error.
    is_report: bool,
    form: EntryForm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryForm {
    Single,
    /// A batch of acknowledgements. `subject_len` is the total length of their length-prefixed
    /// subjects.
    Batch,
    /// A partly sent batch. The payload is that of the last acknowledgement sent.
    PartialBatch,
    /// A response whose payload is in `shared` instead of `bytes`. It never waits for the log.
    Shared,
}

impl QueueEntry {
    /// An empty reply.
    #[inline]
    fn empty(durable_at: Position) -> QueueEntry {
        QueueEntry {
            durable_at,
            subject_len: 0,
            headers_len: 0,
            payload_len: 0,
            reply_len: 0,
            kind: ResponseKind::Reply,
            checks_left: 0,
            is_report: false,
            form: EntryForm::Single,
        }
    }

    /// The number of bytes that the entry occupies in the buffer.
    #[inline]
    fn len(&self) -> usize {
        self.subject_len + self.headers_len + self.payload_len + self.reply_len as usize
    }
}

impl ResponseQueue {
    /// Queues a response that is held until the log is durable up to `durable_at`.
    pub fn push(&mut self, durable_at: Position, response: Response<'_>) {
        self.write(durable_at, response.subject, response.headers, |bytes| {
            bytes.extend_from_slice(response.payload);
        });
    }

    /// Marks the last response as a service's message, and sets its reply subject.
    pub fn mark_as_service_message(&mut self, reply: &[u8]) {
        let last = self.last_entry();
        last.reply_len = u32::try_from(reply.len()).expect("a reply subject is shorter than 4 GiB");
        last.kind = ResponseKind::Service;
        last.checks_left = 0;
        self.bytes.extend_from_slice(reply);
    }

    /// Sets the kind of the last response. The default is [`ResponseKind::Reply`].
    #[inline]
    pub fn set_kind(&mut self, kind: ResponseKind) {
        self.last_entry().kind = kind;
    }

    #[inline]
    fn last_entry(&mut self) -> &mut QueueEntry {
        let last = self.entries.back_mut();
        last.expect("the caller has just queued a response")
    }

    /// Removes the responses that are not durable yet and for which `should_remove` returns `true`.
    #[cold]
    pub fn remove_pending_if(
        &mut self,
        durable: Position,
        mut should_remove: impl FnMut(&HeldResponse<'_>) -> bool,
    ) {
        assert!(
            self.shared.is_empty(),
            "shared payloads are not in a queue that waits"
        );

        let mut old_queue = std::mem::take(self);
        while let Some(held) = old_queue.pop_held() {
            if held.entry.durable_at <= durable || !should_remove(&held) {
                self.bytes.extend_from_slice(held.response.subject);
                self.bytes.extend_from_slice(held.response.headers);
                self.bytes.extend_from_slice(held.response.payload);
                self.bytes.extend_from_slice(held.reply);
                self.entries.push_back(held.entry);
            }
        }
    }

    /// Limits the wait of the last response to `checks` calls of [`ResponseQueue::expire_waits`].
    pub fn limit_wait(&mut self, checks: u8, is_report: bool) {
        let last = self.last_entry();
        last.checks_left = checks;
        last.is_report = is_report;
    }

    /// Removes the responses that have timed out before becoming durable. Calls `on_timeout` with
    /// each such response and its `is_report` flag.
    #[cold]
    pub fn expire_waits(
        &mut self,
        durable: Position,
        mut on_timeout: impl FnMut(Response<'_>, bool),
    ) {
        let bytes = &mut self.bytes;
        let mut read_offset = self.sent_len;
        let mut write_offset = self.sent_len;
        self.entries.retain_mut(|entry| {
            let range = read_offset..read_offset + entry.len();
            read_offset = range.end;

            if entry.checks_left == 1 && entry.durable_at > durable {
                let (subject, rest) = bytes[range].split_at(entry.subject_len);
                let (headers, payload) = rest.split_at(entry.headers_len);
                let response = Response {
                    subject,
                    headers,
                    payload,
                };
                on_timeout(response, entry.is_report);
                return false;
            }
            entry.checks_left = entry.checks_left.saturating_sub(1);

            // Close the gap that the removed responses have left.
            let start = write_offset;
            write_offset += range.len();
            if start < range.start {
                bytes.copy_within(range, start);
            }
            true
        });
        bytes.truncate(write_offset);
    }

    /// Like [`ResponseQueue::push`], but `write` appends the payload.
    #[inline]
    pub fn write(
        &mut self,
        durable_at: Position,
        subject: &[u8],
        headers: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.prepare_buffer();
        self.bytes.extend_from_slice(subject);
        if !headers.is_empty() {
            self.bytes.extend_from_slice(headers);
        }

        let payload_start = self.bytes.len();
        write(&mut self.bytes);
        self.entries.push_back(QueueEntry {
            subject_len: subject.len(),
            headers_len: headers.len(),
            payload_len: self.bytes.len() - payload_start,
            ..QueueEntry::empty(durable_at)
        });
    }

    /// Like [`ResponseQueue::push`], but `write` appends the headers.
    #[inline]
    pub(crate) fn write_headers(
        &mut self,
        durable_at: Position,
        subject: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
        payload: &[u8],
    ) {
        self.prepare_buffer();
        self.bytes.extend_from_slice(subject);
        let headers_start = self.bytes.len();
        write(&mut self.bytes);
        self.entries.push_back(QueueEntry {
            subject_len: subject.len(),
            headers_len: self.bytes.len() - headers_start,
            payload_len: payload.len(),
            ..QueueEntry::empty(durable_at)
        });
        self.bytes.extend_from_slice(payload);
    }

    /// Gives the last response, which has no payload yet and waits for nothing, a payload that is
    /// not copied.
    pub(crate) fn share_payload(&mut self, payload: Bytes) {
        let last = self.last_entry();
        assert!(last.payload_len == 0 && last.durable_at == Position::default());

        last.form = EntryForm::Shared;
        self.shared_len += payload.len();
        self.shared.push_back(payload);
    }

    /// Prepares the buffer for another response.
    #[inline]
    fn prepare_buffer(&mut self) {
        if self.sent_len > 0 {
            self.compact();
        } else if self.bytes.capacity() == 0 {
            self.bytes.reserve(self.reserve_hint);
        }
    }

    /// Whether the next response can be sent, given that the log is durable up to `durable`.
    #[inline]
    pub fn is_ready(&self, durable: Position) -> bool {
        let next = self.entries.front();
        next.is_some_and(|next| next.durable_at <= durable)
    }

    /// Pops the next response that can be sent, given that the log is durable up to `durable`.
    #[inline]
    pub fn pop(&mut self, durable: Position) -> Option<Response<'_>> {
        self.pop_ready(durable).map(|held| held.response)
    }

    /// Like [`ResponseQueue::pop`], with everything that is known about the response.
    #[inline]
    pub fn pop_ready(&mut self, durable: Position) -> Option<HeldResponse<'_>> {
        if !self.is_ready(durable) {
            self.popped_shared = None;
            return None;
        }
        self.pop_held()
    }

    /// Pops the next response, whether or not it is durable.
    #[inline]
    pub fn pop_held(&mut self) -> Option<HeldResponse<'_>> {
        let mut shared_payload = None;
        match self.entries.front()?.form {
            EntryForm::Single => {}
            EntryForm::Batch | EntryForm::PartialBatch => return self.pop_from_batch(),
            EntryForm::Shared => {
                let payload = self.shared.pop_front().expect("the entry has a payload");
                self.shared_len -= payload.len();
                shared_payload = Some(&*self.popped_shared.insert(payload));
            }
        }

        let next = self.entries.pop_front()?;
        let start = self.sent_len;
        self.sent_len += next.len();
        let (subject, rest) = self.bytes[start..self.sent_len].split_at(next.subject_len);
        let (headers, rest) = rest.split_at(next.headers_len);
        let (payload, reply) = rest.split_at(next.payload_len);

        let response = Response {
            subject,
            headers,
            payload: shared_payload.map_or(payload, |shared| shared),
        };
        Some(HeldResponse {
            response,
            reply,
            shared_payload,
            entry: next,
        })
    }

    /// Number of queued bytes.
    pub fn queued_bytes(&self) -> usize {
        self.bytes.len() - self.sent_len + self.shared_len
    }

    /// Releases memory if the queue is empty.
    pub fn shrink(&mut self) {
        if !self.entries.is_empty() {
            return;
        }

        if !self.bytes.is_empty() {
            self.reserve_hint = self.bytes.len().min(RESERVED_BYTES_MAX);
        }
        self.sent_len = 0;
        self.bytes.clear();
        if self.bytes.capacity() > IDLE_CAPACITY_BYTES {
            self.bytes = Vec::new();
        }

        shrink(&mut self.entries);
        shrink(&mut self.shared);
        self.popped_shared = None;
    }

    /// Compacts the buffer once the sent bytes outnumber the queued ones, so that each byte is
    /// moved at most once.
    fn compact(&mut self) {
        if self.sent_len * 2 >= self.bytes.len() {
            self.bytes.drain(..self.sent_len);
            self.sent_len = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_log::Log;

    #[test]
    fn memory_is_given_back_when_all_have_left() {
        let mut answers = ResponseQueue::default();
        let response = Response {
            subject: b"to",
            headers: b"",
            payload: &[7; 1000],
        };
        (0..1000).for_each(|_| answers.push(Position::default(), response));
        for _ in 0..1000 {
            answers.shrink();
            assert_eq!(answers.pop(Position::default()), Some(response));
        }
        answers.shrink();
        assert!(
            answers.bytes.capacity() <= IDLE_CAPACITY_BYTES && answers.entries.capacity() < 100
        );
    }

    #[test]
    fn answers_leave_in_order_when_they_are_durable() {
        let mut log = Log::in_memory(1, 1);
        let mut answers = ResponseQueue::default();
        let mut positions = Vec::new();
        for number in 0..50_u8 {
            log.skip_one();
            positions.push(log.end());
            let payload = vec![number; usize::from(number)];
            let headers = if number % 2 == 0 { &b"H"[..] } else { b"" };
            let response = Response {
                subject: &[number],
                headers,
                payload: &payload,
            };
            answers.push(log.end(), response);
        }
        assert_eq!(answers.pop(Position::default()), None);
        for number in 0..50_u8 {
            let durable = positions[usize::from(number)];
            let response = answers.pop(durable).expect("it may leave");
            assert_eq!(response.subject, [number]);
            assert_eq!(response.headers.len(), usize::from(number % 2 == 0));
            assert_eq!(response.payload, vec![number; usize::from(number)]);
            assert_eq!(answers.pop(durable), None, "the next one is not durable");
        }
        assert_eq!(answers.queued_bytes(), 0);
    }
}
