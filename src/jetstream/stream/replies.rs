//! What a stream says to the clients that publish to it or ask it something. *Hot path.*
//!
//! Invariant: a reply leaves when the log is durable up to what it states, and in order. Only those
//! that state nothing which could be lost overtake the others. While the disk takes nothing, an
//! error takes the place of an answer of the API after some seconds. Acks never get one: clients
//! take any answer for a confirmation.

use crate::answers::{AckWriter, Answer, Answers, Held, Topic};
use crate::errors::{ApiError, STREAM_GENERAL};
use crate::failures::{self, API_START, Failures};
use crate::json;
use trunkline_base::failures::Outcome;
use trunkline_log::{Log, Position, Sequence};

/// The replies of one stream that have not left yet.
#[derive(Debug, Default)]
pub(super) struct Replies {
    ordered: Answers,
    /// Those that overtake.
    early: Answers,
    /// Bytes of the copies that gets have made of messages before these were durable.
    copied_bytes: usize,
    /// What the first of these copies waits for.
    copies_wait_for: Position,
    /// How many requests were refused.
    pub(super) refusals: u64,
    pub(super) failures: Failures,
}

/// Further gets wait until the first of so many copied bytes have left.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// Whether a payload is an answer of the API, and no copy of a message.
#[inline]
pub(super) fn confirms_request(payload: &[u8]) -> bool {
    let kind = payload.strip_prefix(API_START);
    kind.is_some_and(|kind| !kind.starts_with(b"v1.stream_msg_get_"))
}

/// An answer of the API waits for so many calls of [`Replies::review`].
pub(crate) const REVIEWS_MAX: u8 = 3;

/// The error for a change that is not committed, and may yet be. Its code is not 503, for which
/// clients repeat a request without asking.
pub(crate) fn outcome_unknown() -> ApiError {
    STREAM_GENERAL.with(
        "outcome unknown: the stream has lost its leader or its majority, and the request may \
         still take effect",
    )
}

/// An answer of the API with the type of `payload`, and with nothing but `error` in it.
pub(crate) fn error_in_place_of(payload: &[u8], error: &ApiError) -> Vec<u8> {
    let kind = payload.split(|byte| b",}".contains(byte)).next();
    let mut bytes = kind.unwrap_or_default().to_vec();
    bytes.extend_from_slice(br#","error":"#);
    bytes.extend_from_slice(&json::write(error));
    bytes.push(b'}');
    bytes
}

impl Replies {
    /// Says something to a client that rests on everything so far. A request that finds its change
    /// made already rests on the earlier one, so it waits too.
    pub(super) fn answer(&mut self, log: &Log, to: &[u8], headers: &[u8], payload: &[u8]) {
        self.hold_back(
            log,
            Answer {
                to,
                headers,
                payload,
            },
            false,
        );
    }

    fn hold_back(&mut self, log: &Log, answer: Answer<'_>, is_report: bool) {
        log.meter.count(answer.price());
        if !answer.to.is_empty() {
            self.ordered.push(log.end(), answer);
            if answer.payload.starts_with(API_START) {
                self.ordered.limit_wait(REVIEWS_MAX, is_report);
            }
        }
    }

    /// The disk has taken nothing for a while. Of the answers of the API that have waited long
    /// enough, reports leave, and `error` takes the place of the others.
    pub(super) fn review(&mut self, durable: Position, error: &ApiError) {
        let early = &mut self.early;
        let failed = &mut self.failures;
        self.ordered.review(durable, |answer, is_report| {
            if is_report {
                return early.push(Position::default(), answer);
            }
            let failure = failures::of_error(Outcome::RefusedRequest, error);
            failed.add(failure.of_message(b"", answer.to));
            early.write(Position::default(), answer.to, b"", |bytes| {
                bytes.extend_from_slice(&error_in_place_of(answer.payload, error));
            });
        });
    }

    /// The same for a refusal or a report, which promises nothing. It does not wait for a disk that
    /// takes nothing: clients should learn of the fault, and see the stream.
    pub(super) fn inform(&mut self, log: &Log, to: &[u8], headers: &[u8], payload: &[u8]) {
        let answer = Answer {
            to,
            headers,
            payload,
        };
        if let Some(failure) = failures::of_answer(to, headers, payload) {
            self.failures.add(failure);
        }
        if log.fault().is_none() || to.is_empty() {
            return self.hold_back(log, answer, true);
        }
        log.meter.count(answer.price());
        self.early.push(Position::default(), answer);
    }

    /// Holds back a republished message until all changes so far are durable.
    pub(super) fn push(&mut self, log: &Log, answer: Answer<'_>) {
        self.ordered.push(log.end(), answer);
        self.ordered.mark(Topic::Republished);
    }

    /// Holds back a stored message, whose headers `write` appends. It overtakes if it waits for
    /// nothing.
    #[inline]
    pub(super) fn copy(
        &mut self,
        waits_for: Option<Position>,
        to: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
        payload: &[u8],
    ) {
        let queue = match waits_for {
            Some(_) => &mut self.ordered,
            None => &mut self.early,
        };
        queue.write_headers(waits_for.unwrap_or_default(), to, write, payload);
        if waits_for.is_some() {
            queue.mark(Topic::Copy);
        }
    }

    /// See [`Answers::take_out`].
    pub(super) fn take_out(&mut self, durable: Position, is_over: impl FnMut(&Held<'_>) -> bool) {
        self.ordered.take_out(durable, is_over);
    }

    /// Holds back a message of the service. It may have a reply subject.
    pub(super) fn publish(&mut self, log: &Log, [to, reply, headers, payload]: [&[u8]; 4]) {
        self.answer(log, to, headers, payload);
        if !to.is_empty() {
            self.ordered.mark_as_of_service(reply);
        }
    }

    /// See [`Answers::acks`].
    #[inline]
    pub(super) fn acks<'a>(&'a mut self, start: &'a [u8]) -> AckWriter<'a> {
        self.ordered.acks(start)
    }

    /// Holds back a reply whose payload `write` appends. `end` is the end of the log.
    #[inline]
    pub(super) fn write(
        &mut self,
        end: Position,
        to: &[u8],
        headers: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.ordered.write(end, to, headers, write);
    }

    /// [`Replies::write`] for a reply that overtakes.
    pub(super) fn write_early(
        &mut self,
        to: &[u8],
        headers: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.early.write(Position::default(), to, headers, write);
    }

    /// Notes that a reply has a copy of a message that is not durable yet.
    pub(super) fn note_copy(&mut self, bytes: usize) {
        self.copied_bytes += bytes;
    }

    /// Whether a copy of a message would wait for the disk, behind too many other copies. With each
    /// write there is room again.
    pub(super) fn has_no_room_for(&mut self, log: &Log, sequence: Sequence) -> bool {
        let durable = log.durable();
        if self.copies_wait_for <= durable {
            self.copied_bytes = 0;
            self.copies_wait_for = log.end();
        }
        self.copied_bytes > COPIED_BYTES_MAX && log.position_of(sequence) > durable
    }

    /// Bytes of the replies that leave in order.
    pub(super) fn bytes(&self) -> usize {
        self.ordered.bytes()
    }

    /// The queue whose turn it is.
    #[inline]
    pub(super) fn next_queue(&mut self, durable: Position) -> &mut Answers {
        if self.early.is_ready(durable) {
            &mut self.early
        } else {
            &mut self.ordered
        }
    }

    pub(super) fn shrink(&mut self) {
        self.ordered.shrink();
        self.early.shrink();
    }

    /// Both queues, in the order in which they leave.
    pub(super) fn into_queues(self) -> [Answers; 2] {
        [self.early, self.ordered]
    }
}
