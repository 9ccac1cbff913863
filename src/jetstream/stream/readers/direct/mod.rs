//! Direct gets, which return raw messages instead of JSON, with their stream, subject and sequence
//! in headers.

mod lasts;

use super::Reader;
use super::get::{Search, filter, nanos};
use crate::api::MessageRequest;
use crate::json::write_time;
use crate::stream::Rest;
use lasts::MultiLast;
use trunkline_base::budget::price;
use trunkline_base::bytes::write_decimal;
use trunkline_log::{Count, Filter, Found, Log, Lookup, Sequence, Stored, ViewId};

#[derive(Debug)]
pub(in crate::stream) struct DirectGet {
    pub(in crate::stream) to: Box<[u8]>,
    no_headers: bool,
    wanted: Wanted,
}

#[derive(Debug)]
enum Wanted {
    One(Search),
    Batch(Batch),
    MultiLast(Box<MultiLast>),
}

/// A request for the matching messages from a sequence on.
#[derive(Debug)]
struct Batch {
    filter: Filter,
    /// The request's start time. Cleared once it has been resolved to the sequence `next`.
    since: Option<u64>,
    next: Sequence,
    left: u64,
    count: Count,
    /// The number of remaining messages, once they are counted.
    pending: Option<u64>,
    /// The stream's last sequence at the time of the request. The batch stops there, because later
    /// messages may be its own responses, stored back into the stream.
    last: Sequence,
    is_counted_again: bool,
    sent: Sent,
}

/// Tracks what has been sent to the client.
#[derive(Clone, Copy, Debug)]
struct Sent {
    bytes_left: u64,
    last: Sequence,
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
    pub(in crate::stream) fn new(to: &[u8], request: &MessageRequest, log: &Log) -> DirectGet {
        let bytes = u64::try_from(request.max_bytes).unwrap_or(0);
        let sent = Sent {
            bytes_left: if bytes == 0 { BATCH_BYTES_MAX } else { bytes },
            last: 0,
        };
        let batch = u64::try_from(request.batch).unwrap_or(0);
        let wanted = if !request.multi_last.is_empty() {
            Wanted::MultiLast(Box::new(MultiLast::new(request, log, batch, sent)))
        } else if batch > 0 {
            let from = request.sequence;
            let filter = match &*request.next {
                "" => Some(Filter::all()),
                next => filter(next),
            };
            match filter {
                None => Wanted::One(Search::Nothing),
                Some(filter) => Wanted::Batch(Batch {
                    filter,
                    since: request.start_time.map(nanos),
                    next: from,
                    left: batch,
                    count: Count::new(from),
                    pending: None,
                    last: log.state().last,
                    is_counted_again: false,
                    sent,
                }),
            }
        } else {
            Wanted::One(Search::new(request))
        };
        DirectGet {
            to: to.into(),
            no_headers: request.no_headers,
            wanted,
        }
    }

    /// Creates a get for the last message of a literal subject.
    pub(in crate::stream) fn of_last(to: &[u8], subject: &[u8]) -> DirectGet {
        DirectGet {
            to: to.into(),
            no_headers: false,
            wanted: Wanted::One(Search::last(Filter::only(subject))),
        }
    }

    pub(in crate::stream) fn run(&mut self, stream: &mut Reader<'_>) -> Rest {
        let DirectGet {
            to,
            no_headers,
            wanted,
        } = self;
        match wanted {
            Wanted::One(search) => {
                let sequence = match search.run(stream.log) {
                    Found::More(_) if search.is_in_index() => return stream.pause(to),
                    Found::More(_) => return Rest::More,
                    Found::End => 0,
                    Found::Message(sequence) => sequence,
                };
                let may_pass = || sequence > 0 && search.pass(sequence);
                stream.send_found(to, sequence, *no_headers, may_pass)
            }
            Wanted::Batch(batch) => batch.run(stream, to, *no_headers),
            Wanted::MultiLast(lasts) => lasts.run(stream, to, *no_headers),
        }
    }
}

/// The result of trying to send a message.
enum Outcome {
    /// Holds the size that counts towards the byte limit.
    Sent(u64),
    Reading,
    /// Reading the message fails. The client is notified, and may retry.
    Unreadable,
    Damaged,
    Gone,
}

impl Reader<'_> {
    /// Equivalent to the first slice of [`DirectGet::of_last`].
    #[inline]
    pub(in crate::stream) fn send_last(&mut self, to: &[u8], subject: &[u8]) -> Rest {
        let sequence = self.log.subject(subject).map_or(0, |(_, state)| state.last);
        // Send with headers, and do not search further if the message is gone.
        self.send_found(to, sequence, false, || false)
    }

    /// Responds to a get for one message with the result of its search, which is 0 if nothing was
    /// found. If the message was removed, `may_skip` decides whether the search continues.
    #[inline]
    fn send_found(
        &mut self,
        to: &[u8],
        sequence: Sequence,
        no_headers: bool,
        may_pass: impl FnOnce() -> bool,
    ) -> Rest {
        if self
            .replies
            .is_copy_limit_reached(self.log, self.awaited(sequence))
        {
            return Rest::Reading;
        }
        match self.send(to, sequence, None, no_headers, None) {
            Outcome::Reading => return Rest::Reading,
            Outcome::Unreadable => self.inform(to, UNREADABLE, b""),
            Outcome::Damaged => self.inform(to, DAMAGED, b""),
            Outcome::Gone => {
                if may_pass() {
                    return Rest::More;
                } else {
                    self.respond_not_found(to, NOT_FOUND)
                }
            }
            Outcome::Sent(_) => {}
        }
        Rest::Idle
    }

    /// Returns the sequence up to which the log must be durable before this message may be sent.
    #[inline]
    fn awaited(&self, sequence: Sequence) -> Sequence {
        if self.awaits_all {
            Sequence::MAX
        } else {
            sequence
        }
    }

    /// Responds with a status that says that no message matches.
    fn respond_not_found(&mut self, to: &[u8], status: &[u8]) {
        if self.awaits_all {
            self.answer(to, status, b"")
        } else {
            self.inform(to, status, b"")
        }
    }

    /// Pauses a search of the index, or fails the request if the index is unreadable.
    fn pause(&mut self, to: &[u8]) -> Rest {
        self.rest_of_search().unwrap_or_else(|| {
            self.answer(to, UNREADABLE, b"");
            Rest::Idle
        })
    }

    /// Sends a message, possibly a removed one that `view` keeps readable. Within a batch,
    /// `batch_progress` holds the number of remaining messages and the previous sequence.
    fn send(
        &mut self,
        to: &[u8],
        sequence: Sequence,
        view: Option<ViewId>,
        no_headers: bool,
        batch: Option<(u64, Sequence)>,
    ) -> Outcome {
        if self.log.files().is_unreadable(sequence)
            || view.is_some_and(|view| self.log.views().is_unreadable(view, sequence))
        {
            return Outcome::Unreadable;
        }
        // A single message can be sent once it is durable. A message of a batch always waits for
        // the end of the log, because the batch must stay in order, and its end marker reports the
        // stream's state.
        let is_alone =
            batch.is_none() && self.log.position_of(self.awaited(sequence)) <= self.log.durable();
        let end = self.log.end();
        let found = match view {
            Some(view) => self.log.views().get(view, sequence),
            None => self.log.get(sequence),
        };
        let stored = match found {
            Lookup::Ready(stored) => stored,
            Lookup::Reading => return Outcome::Reading,
            Lookup::Damaged => return Outcome::Damaged,
            Lookup::Gone => return Outcome::Gone,
        };
        if self.expiry.hides(&stored) {
            self.log.meter.count(price::LOOK_UP);
            return Outcome::Gone;
        }
        let size = stored.subject.len() + stored.headers().len() + stored.payload().len();
        let write = |bytes: &mut Vec<u8>| {
            if !no_headers {
                describe(self.name, &stored, batch, bytes);
            }
        };
        let waits_for = (!is_alone).then_some(end);
        self.replies.copy(waits_for, to, write, stored.payload());
        if !is_alone && batch.is_none() {
            self.replies.note_copy(size);
        }
        self.log.meter.count(price::LOOK_UP + size / price::COPIED);
        Outcome::Sent(size as u64)
    }
}

/// Appends a message's own headers, followed by those that identify it.
fn describe(stream: &str, stored: &Stored<'_>, batch: Option<(u64, Sequence)>, into: &mut Vec<u8>) {
    match stored.headers().strip_suffix(b"\r\n") {
        Some(own) => into.extend_from_slice(own),
        None => into.extend_from_slice(b"NATS/1.0\r\n"),
    }
    into.extend_from_slice(b"Nats-Stream: ");
    into.extend_from_slice(stream.as_bytes());
    into.extend_from_slice(b"\r\nNats-Subject: ");
    into.extend_from_slice(stored.subject);
    into.extend_from_slice(b"\r\nNats-Sequence: ");
    write_decimal(stored.sequence, into);
    into.extend_from_slice(b"\r\nNats-Time-Stamp: ");
    write_time(stored.time, into);
    if let Some((pending, last)) = batch {
        into.extend_from_slice(b"\r\nNats-Num-Pending: ");
        write_decimal(pending, into);
        into.extend_from_slice(b"\r\nNats-Last-Sequence: ");
        write_decimal(last, into);
    }
    into.extend_from_slice(b"\r\n\r\n");
}

impl Sent {
    /// Records a sent message. Returns whether the client's byte limit is reached.
    fn note(&mut self, sequence: Sequence, bytes: u64) -> bool {
        self.last = sequence;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.bytes_left == 0
    }
}

impl Batch {
    fn run(&mut self, stream: &mut Reader<'_>, to: &[u8], no_headers: bool) -> Rest {
        if let Some(time) = self.since {
            let Some(from) = stream.log.find_time(time) else {
                return stream.pause(to);
            };
            self.since = None;
            self.next = from;
            self.count = Count::new(from);
        }
        let slice = stream.log.slice();
        loop {
            if stream.replies.bytes() > WAITING_BYTES_MAX || stream.log.meter.has_reached(slice) {
                return Rest::More;
            }
            let Some(pending) = self.pending else {
                self.pending = stream.log.count(&mut self.count, &self.filter);
                if self.pending.is_none() {
                    return stream.pause(to);
                }
                continue;
            };
            if self.left == 0 {
                return self.end(stream, to, pending);
            }
            let sequence = match stream.log.next(self.next, &self.filter) {
                Found::Message(sequence) if sequence > self.last && self.sent.last > 0 => {
                    return self.end(stream, to, pending);
                }
                Found::Message(sequence) => sequence,
                Found::More(next) => {
                    self.next = next;
                    return stream.pause(to);
                }
                Found::End if self.sent.last == 0 => {
                    stream.respond_not_found(to, NOT_FOUND);
                    return Rest::Idle;
                }
                Found::End => return self.end(stream, to, pending),
            };
            self.next = sequence;
            let pending = pending.saturating_sub(1);
            let batch = Some((pending, self.sent.last));
            match stream.send(to, sequence, None, no_headers, batch) {
                Outcome::Reading => return Rest::Reading,
                Outcome::Unreadable => {
                    stream.answer(to, UNREADABLE, b"");
                    return Rest::Idle;
                }
                Outcome::Gone | Outcome::Damaged => {}
                Outcome::Sent(bytes) => {
                    self.pending = Some(pending);
                    self.left -= 1;
                    if self.sent.note(sequence, bytes) {
                        self.left = 0;
                    }
                }
            }
            self.next = sequence + 1;
        }
    }

    fn end(&mut self, stream: &mut Reader<'_>, to: &[u8], pending: u64) -> Rest {
        if stream.log.state().last > self.last && !self.is_counted_again {
            // Messages have arrived in the meantime. More may arrive in every slice, so recount
            // only once.
            self.is_counted_again = true;
            self.left = 0;
            self.count = Count::new(self.next);
            self.pending = None;
            return Rest::More;
        }
        let headers = format!(
            "NATS/1.0 204 EOB\r\nNats-Num-Pending: {pending}\r\nNats-Last-Sequence: {}\r\n\r\n",
            self.sent.last
        );
        stream.answer(to, headers.as_bytes(), b"");
        Rest::Idle
    }
}
