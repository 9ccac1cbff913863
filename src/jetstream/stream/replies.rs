//! Queues a stream's replies to publishes and requests. *Hot path.*
//!
//! Invariant: replies are sent in order, each once the log is durable up to the state that it
//! reports. A reply may overtake the others only if nothing that it reports could be lost. While
//! the disk accepts no writes, an API response is replaced by an error after a few seconds. Acks
//! are never replaced, because clients treat any response as a confirmation.

use super::request::NO_RESPONDERS;
use crate::errors::{ApiError, STREAM_GENERAL};
use crate::failures::{self, API_RESPONSE_PREFIX, Failures};
use crate::json;
use crate::responses::{AckWriter, HeldResponse, Response, ResponseKind, ResponseQueue};
use trunkline_base::failures::Outcome;
use trunkline_log::{Log, Position, Sequence};

/// A stream's unsent replies.
#[derive(Debug, Default)]
pub(super) struct Replies {
    ordered: ResponseQueue,
    /// The replies that overtake `ordered`.
    unordered: ResponseQueue,
    /// The total size of the copies that gets have made of messages that were not durable yet.
    copied_bytes: usize,
    /// The log position that the first of those copies waits for.
    copies_wait_for: Position,
    /// The log position that the newest reply to a get or an API request waits for.
    pub(super) requests_wait_for: Position,
    /// The number of rejected requests.
    pub(super) rejected_requests: u64,
    pub(super) failures: Failures,
}

/// Once this many copied bytes are queued, further gets wait until the first copies are sent.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// Whether a payload is an API response, other than one that returns a message.
#[inline]
pub(super) fn confirms_request(payload: &[u8]) -> bool {
    let response_type = payload.strip_prefix(API_RESPONSE_PREFIX);
    response_type.is_some_and(|response_type| !response_type.starts_with(b"v1.stream_msg_get_"))
}

/// The number of calls to [`Replies::fail_stalled`] after which an API response times out.
pub(crate) const MAX_STALL_CHECKS: u8 = 3;

/// The error for a change that is not committed, but may still be committed later. Its code is not
/// 503, because clients automatically retry on that.
pub(crate) fn outcome_unknown() -> ApiError {
    STREAM_GENERAL.with(
        "outcome unknown: the stream has lost its leader or its majority, and the request may \
         still take effect",
    )
}

/// Builds an API response with the same type as `payload` that contains only `error`.
pub(crate) fn replace_with_error(payload: &[u8], error: &ApiError) -> Vec<u8> {
    let type_field = payload.split(|byte| b",}".contains(byte)).next();
    let mut bytes = type_field.unwrap_or_default().to_vec();
    bytes.extend_from_slice(br#","error":"#);
    bytes.extend_from_slice(&json::write(error));
    bytes.push(b'}');
    bytes
}

impl Replies {
    /// Queues a response that depends on all changes so far. This includes a request that changes
    /// nothing because an earlier request made the same change, which may not be durable yet.
    pub(super) fn respond(&mut self, log: &Log, subject: &[u8], headers: &[u8], payload: &[u8]) {
        let response = Response {
            subject,
            headers,
            payload,
        };
        self.queue_ordered(log, response, false);
    }

    fn queue_ordered(&mut self, log: &Log, response: Response<'_>, is_report: bool) {
        log.meter.count(response.cost());
        if !response.subject.is_empty() {
            self.ordered.push(log.end(), response);
            if response.payload.starts_with(API_RESPONSE_PREFIX) {
                self.ordered.limit_wait(MAX_STALL_CHECKS, is_report);
                self.requests_wait_for = log.end();
            }
        }
    }

    /// Handles a disk that has accepted no writes for a while. Timed-out API responses that are
    /// merely informational are sent anyway. The others are replaced by `error`.
    pub(super) fn fail_stalled(&mut self, durable: Position, error: &ApiError) {
        let unordered = &mut self.unordered;
        let failure_counts = &mut self.failures;
        self.ordered.expire_waits(durable, |response, is_report| {
            if is_report {
                return unordered.push(Position::default(), response);
            }

            let failure = failures::from_error(Outcome::RejectedRequest, error);
            failure_counts.add(failure.with_message(b"", response.subject));
            unordered.write(Position::default(), response.subject, b"", |bytes| {
                bytes.extend_from_slice(&replace_with_error(response.payload, error));
            });
        });
    }

    /// Like `respond`, for a rejection or a report, which guarantees nothing. It does not wait for
    /// a failed disk, so that clients learn of the error and can still inspect the stream.
    pub(super) fn respond_informational(
        &mut self,
        log: &Log,
        subject: &[u8],
        headers: &[u8],
        payload: &[u8],
    ) {
        let response = Response {
            subject,
            headers,
            payload,
        };
        if let Some(failure) = failures::from_response(subject, headers, payload) {
            self.failures.add(failure);
        }

        if log.write_error().is_none() || subject.is_empty() {
            return self.queue_ordered(log, response, true);
        }

        log.meter.count(response.cost());
        self.unordered.push(Position::default(), response);
    }

    /// Queues the response to a lost publish that is not stored.
    pub(super) fn push_not_stored(&mut self, log: &Log, reply: &[u8]) {
        self.ordered.write(log.end(), reply, NO_RESPONDERS, |_| ());
        self.ordered.set_kind(ResponseKind::NotStored);
    }

    /// Queues a republished message until all changes so far are durable.
    pub(super) fn push_republished(&mut self, log: &Log, response: Response<'_>) {
        self.ordered.push(log.end(), response);
        self.ordered.set_kind(ResponseKind::Republished);
    }

    /// Queues a copy of a stored message, whose headers `write` appends. Without `waits_for`, it
    /// overtakes other replies.
    #[inline]
    pub(super) fn push_copy(
        &mut self,
        waits_for: Option<Position>,
        to: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
        payload: &[u8],
    ) {
        let Some(position) = waits_for else {
            let position = Position::default();
            return self.unordered.write_headers(position, to, write, payload);
        };

        self.ordered.write_headers(position, to, write, payload);
        self.ordered.set_kind(ResponseKind::Copy);
        self.requests_wait_for = position;
    }

    /// Sets the payload of the copy that was just queued without `waits_for`.
    pub(super) fn share_payload(&mut self, payload: bytes::Bytes) {
        self.unordered.share_payload(payload);
    }

    /// See [`ResponseQueue::remove_pending_if`].
    pub(super) fn remove_if(
        &mut self,
        durable: Position,
        should_remove: impl FnMut(&HeldResponse<'_>) -> bool,
    ) {
        self.ordered.remove_pending_if(durable, should_remove);
    }

    /// Queues a message from the stream's service (such as the MQTT session store), optionally with
    /// a reply subject.
    pub(super) fn push_service_message(&mut self, log: &Log, message: [&[u8]; 4]) {
        let [to, reply, headers, payload] = message;
        self.respond(log, to, headers, payload);
        if !to.is_empty() {
            self.ordered.mark_as_service_message(reply);
        }
    }

    /// See [`ResponseQueue::acks`].
    #[inline]
    pub(super) fn acks<'a>(&'a mut self, prefix: &'a [u8]) -> AckWriter<'a> {
        self.ordered.acks(prefix)
    }

    /// Queues a reply whose payload `write` appends. `end` is the end of the log.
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

    /// Like [`Replies::write`], for a reply that overtakes the others.
    pub(super) fn write_unordered(
        &mut self,
        to: &[u8],
        headers: &[u8],
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        self.unordered
            .write(Position::default(), to, headers, write);
    }

    /// Records that a queued reply holds a copy of a message that is not durable yet.
    pub(super) fn record_copy(&mut self, bytes: usize) {
        self.copied_bytes += bytes;
    }

    /// Restarts the count of copied bytes if the log is durable up to `copies_wait_for`. Returns
    /// `false` if a copy of this message would then wait for the disk behind too many others.
    pub(super) fn try_admit_copy(&mut self, log: &Log, sequence: Sequence) -> bool {
        let durable = log.durable();
        if self.copies_wait_for <= durable {
            self.copied_bytes = 0;
            self.copies_wait_for = log.end();
        }
        self.copied_bytes <= COPIED_BYTES_MAX || log.position_of(sequence) <= durable
    }

    /// Returns the size of the ordered replies.
    pub(super) fn bytes(&self) -> usize {
        self.ordered.queued_bytes()
    }

    /// Returns the queue to send from next.
    #[inline]
    pub(super) fn next_queue(&mut self, durable: Position) -> &mut ResponseQueue {
        if self.unordered.is_ready(durable) {
            &mut self.unordered
        } else {
            &mut self.ordered
        }
    }

    pub(super) fn shrink(&mut self) {
        self.ordered.shrink();
        self.unordered.shrink();
    }

    /// Returns both queues, in sending order.
    pub(super) fn into_queues(self) -> [ResponseQueue; 2] {
        [self.unordered, self.ordered]
    }
}
