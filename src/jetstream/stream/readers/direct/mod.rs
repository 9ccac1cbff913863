//! Direct gets, which return raw messages instead of JSON, with their stream, subject and sequence
//! in headers.

mod lasts;

use super::Reader;
use super::get::{Search, filter_or_all, to_timestamp};
use crate::api::MessageRequest;
use crate::json::write_time;
use crate::stream::SliceStatus;
use bytes::Bytes;
use lasts::MultiLast;
use trunkline_base::budget::cost;
use trunkline_base::bytes::write_decimal;
use trunkline_base::limits::SHARED_TAIL_BYTES;
use trunkline_log::{CountCursor, Filter, Log, Lookup, SearchResult, Sequence, Stored, ViewId};

#[derive(Debug)]
pub(in crate::stream) struct DirectGet {
    pub(in crate::stream) reply: Box<[u8]>,
    no_headers: bool,
    query: GetQuery,
}

#[derive(Debug)]
enum GetQuery {
    One(Search),
    BatchGet(BatchGet),
    MultiLast(Box<MultiLast>),
}

/// A request for the matching messages from a sequence on.
#[derive(Debug)]
struct BatchGet {
    filter: Filter,
    /// The request's start time. Cleared once it has been resolved to the sequence `next`.
    since: Option<u64>,
    next: Sequence,
    count: CountCursor,
    /// The number of remaining messages, once they are counted.
    pending: Option<u64>,
    /// The stream's last sequence at the time of the request. The batch stops there, because later
    /// messages may be its own responses, stored back into the stream.
    last: Sequence,
    has_recounted: bool,
    sent: SendProgress,
}

/// Tracks what has been sent to the client.
#[derive(Clone, Copy, Debug)]
struct SendProgress {
    messages_left: u64,
    bytes_left: u64,
    /// The sequence of the last message sent, or 0.
    last: Sequence,
}

/// A message's position in its batch, as its headers report it.
#[derive(Clone, Copy)]
struct BatchPosition {
    /// The number of matching messages after this one.
    pending: u64,
    /// The sequence of the previous message, or 0.
    previous: Sequence,
}

/// The default size limit of a batch, which is nats-server's `max_pending`.
const BATCH_BYTES_MAX: u64 = 64 << 20;

/// When more than this many bytes are queued for sending, the batch continues in a later slice (a
/// bounded run of the stream's work).
const WAITING_BYTES_MAX: usize = 256 << 10;

const NOT_FOUND: &[u8] = b"NATS/1.0 404 Message Not Found\r\n\r\n";
/// Not 503, which clients interpret as "no responders".
const UNREADABLE: &[u8] = b"NATS/1.0 500 Message Cannot Be Read\r\n\r\n";
const DAMAGED: &[u8] = b"NATS/1.0 500 Message Is Damaged\r\n\r\n";

impl DirectGet {
    pub(in crate::stream) fn new(reply: &[u8], request: &MessageRequest, log: &Log) -> DirectGet {
        let query = if !request.multi_last.is_empty() {
            let sent = SendProgress::new(request);
            GetQuery::MultiLast(Box::new(MultiLast::new(request, log, sent)))
        } else if request.batch <= 0 {
            GetQuery::One(Search::new(request))
        } else if let Some(filter) = filter_or_all(&request.next) {
            GetQuery::BatchGet(BatchGet {
                filter,
                since: request.start_time.map(to_timestamp),
                next: request.sequence,
                count: CountCursor::new(request.sequence),
                pending: None,
                last: log.state().last,
                has_recounted: false,
                sent: SendProgress::new(request),
            })
        } else {
            GetQuery::One(Search::Invalid)
        };

        DirectGet {
            reply: reply.into(),
            no_headers: request.no_headers,
            query,
        }
    }

    /// Creates a get for the last message of a literal subject.
    pub(in crate::stream) fn last_for_subject(reply: &[u8], subject: &[u8]) -> DirectGet {
        DirectGet {
            reply: reply.into(),
            no_headers: false,
            query: GetQuery::One(Search::last(Filter::exact(subject))),
        }
    }

    pub(in crate::stream) fn run(&mut self, reader: &mut Reader<'_>) -> SliceStatus {
        let reply = &self.reply;
        let no_headers = self.no_headers;
        match &mut self.query {
            GetQuery::One(search) => {
                let sequence = match search.run(reader.log) {
                    SearchResult::More(_) if search.is_in_index() => {
                        return reader.yield_search(reply);
                    }
                    SearchResult::More(_) => return SliceStatus::More,
                    SearchResult::End => 0,
                    SearchResult::Message(sequence) => sequence,
                };
                let may_skip = || sequence > 0 && search.skip(sequence);
                reader.send_found(reply, sequence, no_headers, may_skip)
            }
            GetQuery::BatchGet(batch) => batch.run(reader, reply, no_headers),
            GetQuery::MultiLast(multi_last) => multi_last.run(reader, reply, no_headers),
        }
    }
}

/// The result of trying to send a message.
enum SendOutcome {
    /// Holds the size that counts towards the byte limit.
    Sent(u64),
    Reading,
    /// Reading the message fails. The client is notified, and may retry.
    Unreadable,
    Damaged,
    Gone,
}

impl Reader<'_> {
    /// Equivalent to the first slice of [`DirectGet::last_for_subject`].
    #[inline]
    pub(in crate::stream) fn send_last(&mut self, reply: &[u8], subject: &[u8]) -> SliceStatus {
        let sequence = self.log.subject(subject).map_or(0, |(_, state)| state.last);
        // Send with headers, and do not search further if the message is gone.
        self.send_found(reply, sequence, false, || false)
    }

    /// Responds to a get for one message with the result of its search, which is 0 if nothing was
    /// found. If the message was removed, `may_skip` decides whether the search continues.
    #[inline]
    fn send_found(
        &mut self,
        reply: &[u8],
        sequence: Sequence,
        no_headers: bool,
        may_skip: impl FnOnce() -> bool,
    ) -> SliceStatus {
        let required = self.required_sequence(sequence);
        if !self.replies.try_admit_copy(self.log, required) {
            return SliceStatus::Reading;
        }

        match self.send(reply, sequence, None, no_headers, None) {
            SendOutcome::Reading => return SliceStatus::Reading,
            SendOutcome::Unreadable => self.respond_informational(reply, UNREADABLE, b""),
            SendOutcome::Damaged => self.respond_informational(reply, DAMAGED, b""),
            SendOutcome::Gone => {
                if may_skip() {
                    return SliceStatus::More;
                }
                self.respond_not_found(reply, NOT_FOUND);
            }
            SendOutcome::Sent(_) => {}
        }
        SliceStatus::Idle
    }

    /// Returns the sequence up to which the log must be durable before this message may be sent.
    #[inline]
    fn required_sequence(&self, sequence: Sequence) -> Sequence {
        if self.waits_for_all_changes {
            Sequence::MAX
        } else {
            sequence
        }
    }

    /// Responds with a status that says that no message matches.
    fn respond_not_found(&mut self, reply: &[u8], status: &[u8]) {
        if self.waits_for_all_changes {
            self.respond(reply, status, b"")
        } else {
            self.respond_informational(reply, status, b"")
        }
    }

    /// Pauses a search of the index, or fails the request if the index is unreadable.
    fn yield_search(&mut self, reply: &[u8]) -> SliceStatus {
        self.search_status().unwrap_or_else(|| {
            self.respond(reply, UNREADABLE, b"");
            SliceStatus::Idle
        })
    }

    /// Sends a message, possibly a removed one that `view` keeps readable. `batch` is `None` for a
    /// single message.
    fn send(
        &mut self,
        reply: &[u8],
        sequence: Sequence,
        view: Option<ViewId>,
        no_headers: bool,
        batch: Option<BatchPosition>,
    ) -> SendOutcome {
        if self.log.files().is_unreadable(sequence)
            || view.is_some_and(|view| self.log.views().is_unreadable(view, sequence))
        {
            return SendOutcome::Unreadable;
        }

        // A single message can be sent once it is durable. A message of a batch always waits for
        // the end of the log, because the batch must stay in order, and its end marker reports the
        // stream's state.
        let can_send_now = batch.is_none()
            && self.log.position_of(self.required_sequence(sequence)) <= self.log.durable();
        let end = self.log.end();

        let found = match view {
            Some(view) => self.log.views().get(view, sequence),
            None => self.log.get(sequence),
        };
        let stored = match found {
            Lookup::Ready(stored) => stored,
            Lookup::Reading => return SendOutcome::Reading,
            Lookup::Damaged => return SendOutcome::Damaged,
            Lookup::NotFound => return SendOutcome::Gone,
        };
        if self.expiry.is_expired(&stored) {
            self.log.meter.count(cost::LOOKUP);
            return SendOutcome::Gone;
        }

        let size = stored.subject.len() + stored.headers().len() + stored.payload().len();
        let append_headers = |bytes: &mut Vec<u8>| {
            if !no_headers {
                write_headers(self.name, &stored, batch, bytes);
            }
        };
        if can_send_now && view.is_none() && stored.payload().len() >= SHARED_TAIL_BYTES {
            self.replies.push_copy(None, reply, append_headers, b"");
            self.attach_payload(sequence);
        } else {
            let waits_for = (!can_send_now).then_some(end);
            self.replies
                .push_copy(waits_for, reply, append_headers, stored.payload());
        }

        if !can_send_now && batch.is_none() {
            self.replies.record_copy(size);
        }
        self.log
            .meter
            .count(cost::LOOKUP + size / cost::COPIED_BYTES_PER_STEP);
        SendOutcome::Sent(size as u64)
    }

    /// Completes the last response with a large payload, which is copied only if it is among the
    /// newest.
    fn attach_payload(&mut self, sequence: Sequence) {
        let payload = self.log.share_payload(sequence).unwrap_or_else(|| {
            let Lookup::Ready(stored) = self.log.get_uncounted(sequence) else {
                unreachable!("the message was just read");
            };
            Bytes::copy_from_slice(stored.payload())
        });
        self.replies.share_payload(payload);
    }
}

/// Appends a message's own headers, followed by those that identify it.
fn write_headers(
    stream: &str,
    stored: &Stored<'_>,
    batch: Option<BatchPosition>,
    out: &mut Vec<u8>,
) {
    match stored.headers().strip_suffix(b"\r\n") {
        Some(stored_headers) => out.extend_from_slice(stored_headers),
        None => out.extend_from_slice(b"NATS/1.0\r\n"),
    }

    out.extend_from_slice(b"Nats-Stream: ");
    out.extend_from_slice(stream.as_bytes());
    out.extend_from_slice(b"\r\nNats-Subject: ");
    out.extend_from_slice(stored.subject);
    out.extend_from_slice(b"\r\nNats-Sequence: ");
    write_decimal(stored.sequence, out);
    out.extend_from_slice(b"\r\nNats-Time-Stamp: ");
    write_time(stored.time, out);
    if let Some(batch) = batch {
        out.extend_from_slice(b"\r\nNats-Num-Pending: ");
        write_decimal(batch.pending, out);
        out.extend_from_slice(b"\r\nNats-Last-Sequence: ");
        write_decimal(batch.previous, out);
    }
    out.extend_from_slice(b"\r\n\r\n");
}

impl SendProgress {
    fn new(request: &MessageRequest) -> SendProgress {
        let positive = |limit: i64| u64::try_from(limit).ok().filter(|limit| *limit > 0);
        SendProgress {
            messages_left: positive(request.batch).unwrap_or(u64::MAX),
            bytes_left: positive(request.max_bytes).unwrap_or(BATCH_BYTES_MAX),
            last: 0,
        }
    }

    /// Records a sent message.
    fn record(&mut self, sequence: Sequence, bytes: u64) {
        self.last = sequence;
        self.messages_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }

    /// Whether one of the client's limits is reached.
    fn is_complete(&self) -> bool {
        self.messages_left == 0 || self.bytes_left == 0
    }
}

impl BatchGet {
    fn run(&mut self, reader: &mut Reader<'_>, reply: &[u8], no_headers: bool) -> SliceStatus {
        if let Some(time) = self.since {
            let Some(from) = reader.log.find_time(time) else {
                return reader.yield_search(reply);
            };
            self.since = None;
            self.next = from;
            self.count = CountCursor::new(from);
        }

        let slice_end = reader.log.slice_end();
        loop {
            if reader.replies.bytes() > WAITING_BYTES_MAX || reader.log.meter.has_reached(slice_end)
            {
                return SliceStatus::More;
            }

            // Each message reports how many follow, so count them first.
            let Some(pending) = self.pending else {
                self.pending = reader.log.count(&mut self.count, &self.filter);
                if self.pending.is_none() {
                    return reader.yield_search(reply);
                }
                continue;
            };
            if self.sent.is_complete() {
                return self.finish(reader, reply, pending);
            }

            let sequence = match reader.log.next(self.next, &self.filter) {
                SearchResult::Message(sequence) if sequence > self.last && self.sent.last > 0 => {
                    return self.finish(reader, reply, pending);
                }
                SearchResult::Message(sequence) => sequence,
                SearchResult::More(next) => {
                    self.next = next;
                    return reader.yield_search(reply);
                }
                SearchResult::End if self.sent.last == 0 => {
                    reader.respond_not_found(reply, NOT_FOUND);
                    return SliceStatus::Idle;
                }
                SearchResult::End => return self.finish(reader, reply, pending),
            };

            self.next = sequence;
            let pending = pending.saturating_sub(1);
            let previous = self.sent.last;
            let batch = Some(BatchPosition { pending, previous });
            match reader.send(reply, sequence, None, no_headers, batch) {
                SendOutcome::Reading => return SliceStatus::Reading,
                SendOutcome::Unreadable => {
                    reader.respond(reply, UNREADABLE, b"");
                    return SliceStatus::Idle;
                }
                SendOutcome::Gone | SendOutcome::Damaged => {}
                SendOutcome::Sent(bytes) => {
                    self.pending = Some(pending);
                    self.sent.record(sequence, bytes);
                }
            }
            self.next = sequence + 1;
        }
    }

    fn finish(&mut self, reader: &mut Reader<'_>, reply: &[u8], pending: u64) -> SliceStatus {
        if reader.log.state().last > self.last && !self.has_recounted {
            // Messages have arrived in the meantime. More may arrive in every slice, so recount
            // only once.
            self.has_recounted = true;
            self.sent.messages_left = 0;
            self.count = CountCursor::new(self.next);
            self.pending = None;
            return SliceStatus::More;
        }

        let headers = format!(
            "NATS/1.0 204 EOB\r\nNats-Num-Pending: {pending}\r\nNats-Last-Sequence: {}\r\n\r\n",
            self.sent.last
        );
        reader.respond(reply, headers.as_bytes(), b"");
        SliceStatus::Idle
    }
}
