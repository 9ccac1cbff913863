//! A publish: its checks in nats-server's order, and its acknowledgement. *Hot path.*
//!
//! A client learns of the first mistake only, so the order is a part of the protocol.

use super::checks::SEARCH_STEPS;
use super::checks::{Examination, Origin};
use super::headers::{self, Name, PublishHeaders};
use super::request::TOO_MANY_REQUESTS;
use super::{Publication, Stream};
use super::{counters, fast};
use crate::capacity::Shortage;
use crate::config;
use crate::consumer::Moment;
use crate::errors::{self, ApiError};
use crate::json;
use crate::store::{FileError, MESSAGE_BYTES_MAX, NewMessage, Position, Sequence, Storage};
use serde::Serialize;
use std::borrow::Cow;
use trunkline_configuration::base::bytes::write_decimal;
use trunkline_configuration::subject::Subject;

/// Bytes of the open atomic batches of one account. nats-server has them on the disk.
pub const BATCHES_BYTES_MAX: usize = 64 << 20;

/// Tokens of a stored subject. Each may take a node of 64 bytes. nats-server has no limit.
const STORED_TOKENS_MAX: usize = 256;

/// What the account and the server have left for messages of this stream's storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    pub account: u64,
    pub server: u64,
    /// Whether the index may grow. Displaced messages give no room there: their ids stay.
    pub has_index: bool,
    /// For the messages of this stream's open batches.
    pub batches: usize,
}

impl Quota {
    pub const UNLIMITED: Quota = Quota {
        account: u64::MAX,
        server: u64::MAX,
        has_index: true,
        batches: BATCHES_BYTES_MAX,
    };

    /// What is left when a stream has grown from `before` bytes to `now`.
    pub(super) fn after(&self, before: u64, now: u64) -> Quota {
        let grown = now.saturating_sub(before);
        Quota {
            account: self.account.saturating_sub(grown),
            server: self.server.saturating_sub(grown),
            ..*self
        }
    }
}

impl<'a> Publication<'a> {
    /// The message with the result of a transform, if there is one and it is a subject.
    #[inline]
    pub(super) fn stored_as(&self, subject: Option<&'a [u8]>) -> Publication<'a> {
        Publication {
            subject: subject.and_then(Subject::new).unwrap_or(self.subject),
            ..*self
        }
    }
}

/// What has become of a message that was not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Accepted {
    Stored(Sequence),
    /// A message with the same id was stored before.
    Duplicate(Sequence),
    /// The new value of its counter.
    Counted(Sequence, String),
    /// It waits for the rest of its batch.
    Waiting,
    /// The client has had its answers, or gets none.
    Told,
    /// Nothing has happened yet: the value of a counter is on its way into memory.
    Unread,
    /// It was the last one of a batch, which is stored.
    Batch {
        sequence: Sequence,
        id: String,
        count: u64,
        /// Its only message was stored before.
        is_duplicate: bool,
    },
}

/// The acknowledgement of a refused message.
#[derive(Serialize)]
struct Refusal<'a> {
    error: &'a ApiError,
    stream: &'a str,
    seq: u64,
}

/// Bytes of a message in a file: nats-server's limit.
const FILE_RECORD_BYTES_MAX: usize = 32 << 20;

/// Bytes of messages that wait for the disk.
const WAITING_BYTES_MAX: u64 = 64 << 20;

/// So many may wait whatever waits in other streams: a flood does not stop a quiet stream.
const WAITING_BYTES_MIN: u64 = 64 << 10;

/// nats-server's limit of headers.
pub(super) const HEADERS_BYTES_MAX: usize = u16::MAX as usize;

impl Stream {
    /// Stores a message, and answers the client. What the stream must remove for it may go on in
    /// [`Stream::run`].
    pub fn publish(&mut self, message: &Publication<'_>, room: &Quota, time: Moment) {
        self.time = time;
        if self.is_disk_behind() {
            return self.refuse_busy(message);
        }
        if !self.waiting.letters.is_empty() || !self.publish_now(message, room) {
            self.wait_for_value(message);
        }
    }

    /// Whether so much waits to be written that no message is taken.
    pub(super) fn is_disk_behind(&self) -> bool {
        let waiting = self.log.waiting_bytes();
        waiting > WAITING_BYTES_MIN
            && (waiting > WAITING_BYTES_MAX || self.server.capacity.disk.is_behind())
    }

    /// Returns `false` if the message must wait for the value of a counter.
    pub(super) fn publish_now(&mut self, message: &Publication<'_>, room: &Quota) -> bool {
        let result = self.accept(message, room, Origin::Client);
        if matches!(result, Ok(Accepted::Unread)) {
            return false;
        }
        self.acknowledge(message.reply, result);
        true
    }

    /// Ends a publish, and tells the client what has become of its message.
    pub(super) fn acknowledge(&mut self, reply: &[u8], result: Result<Accepted, ApiError>) {
        self.waiting.forget_values();
        if reply.is_empty() || self.config.no_ack || matches!(result, Ok(Accepted::Told)) {
            return;
        }
        let is_stored = match &result {
            Ok(accepted) => *accepted != Accepted::Waiting,
            Err(_) => self.log.fault().is_none(),
        };
        let (answers, rests_on) = match is_stored {
            true => (&mut self.answers, self.log.end()),
            false => (&mut self.reads, Position::default()),
        };
        let (ack_start, name) = (&self.ack_start, &self.config.name);
        let acknowledge = |bytes: &mut Vec<u8>, sequence, end: &[u8]| {
            bytes.extend_from_slice(ack_start);
            write_decimal(sequence, bytes);
            bytes.extend_from_slice(end);
        };
        answers.write(rests_on, reply, b"", |bytes| match result {
            Ok(Accepted::Stored(sequence)) => acknowledge(bytes, sequence, b"}"),
            Ok(Accepted::Duplicate(sequence)) => {
                acknowledge(bytes, sequence, b",\"duplicate\": true}");
            }
            Ok(Accepted::Counted(sequence, value)) => {
                acknowledge(
                    bytes,
                    sequence,
                    format!(",\"val\":\"{value}\"}}").as_bytes(),
                );
            }
            Ok(Accepted::Waiting | Accepted::Told | Accepted::Unread) => {}
            Ok(Accepted::Batch {
                sequence,
                id,
                count,
                is_duplicate,
            }) => {
                let duplicate = if is_duplicate {
                    ",\"duplicate\": true"
                } else {
                    ""
                };
                let id = String::from_utf8_lossy(&json::write(&id)).into_owned();
                let end = format!("{duplicate},\"batch\":{id},\"count\":{count}}}");
                acknowledge(bytes, sequence, end.as_bytes());
            }
            Err(error) => bytes.extend_from_slice(&json::write(&Refusal {
                error: &error,
                stream: name,
                seq: 0,
            })),
        });
    }

    /// Refuses a message because too many wait for the stream. A client reads the status or the
    /// payload, so the answer has both.
    pub fn refuse_busy(&mut self, message: &Publication<'_>) {
        if message.reply.is_empty() {
            return;
        }
        let refusal = Refusal {
            error: &errors::STREAM_TOO_MANY_REQUESTS,
            stream: &self.config.name,
            seq: 0,
        };
        let payload = json::write(&refusal);
        self.inform(message.reply, TOO_MANY_REQUESTS, &payload);
    }

    pub(super) fn accept(
        &mut self,
        message: &Publication<'_>,
        room: &Quota,
        origin: Origin,
    ) -> Result<Accepted, ApiError> {
        let stored = match origin {
            Origin::Marker => None,
            _ => self.transformed(message.subject),
        };
        self.accept_transformed(&message.stored_as(stored.as_deref()), room, origin)
    }

    /// The subject that a message is stored under, if it is another one.
    #[inline]
    pub(super) fn transformed(&mut self, subject: Subject<'_>) -> Option<Vec<u8>> {
        self.log.meter.count(self.rewrites.price(subject));
        self.rewrites.stored(subject, &mut self.names)
    }

    /// [`Stream::accept`] for a message that has the subject that it is stored under.
    pub(super) fn accept_transformed(
        &mut self,
        message: &Publication<'_>,
        room: &Quota,
        origin: Origin,
    ) -> Result<Accepted, ApiError> {
        let is_long = message.subject.as_bytes().len() > STORED_TOKENS_MAX;
        if is_long && message.subject.tokens().nth(STORED_TOKENS_MAX).is_some() {
            let text = format_args!("subject has more than {STORED_TOKENS_MAX} tokens");
            return Err(errors::STREAM_STORE_FAILED.with(text));
        }
        if self.config.allow_msg_counter && !self.load_value(message.subject.as_bytes()) {
            return Ok(Accepted::Unread);
        }
        // Batches have checks of their own, of which this is the first.
        let publish_headers = PublishHeaders::of(message.headers);
        let now = self.time.wall;
        if origin.is_client() {
            if let Some(reply) = fast::reply_of(message, &publish_headers) {
                return self.take_fast(message, &reply, &publish_headers, room, origin);
            }
            if publish_headers.has(Name::BatchId) {
                return self.take_batched(message, &publish_headers, room, origin);
            }
        }
        let bytes_max = match self.config.storage {
            config::Storage::File => FILE_RECORD_BYTES_MAX,
            config::Storage::Memory => MESSAGE_BYTES_MAX,
        };
        if message.headers.len() + message.payload.len() > bytes_max {
            return Err(errors::STREAM_STORE_FAILED.with("message too large"));
        }
        if self.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        // What the server has added to a message through an import does not count.
        let own = publish_headers
            .requester
            .map(|_| headers::stored(message.headers, &publish_headers).len());
        self.check_size(own.unwrap_or(message.headers.len()) + message.payload.len())?;
        let examination = Examination {
            message,
            publish_headers: &publish_headers,
            config: &self.config,
            log: &self.log,
            schedules: &self.schedules,
            search_end: self.log.meter.after(SEARCH_STEPS),
        };
        let has_schedule = origin.is_client() && examination.check()?;
        let id = publish_headers.get(Name::Id);
        let window = self.config.duplicate_window;
        if let Some(first) = id.and_then(|id| self.ids.find(id, window, now)) {
            return Ok(Accepted::Duplicate(first));
        }
        if publish_headers
            .get(Name::ExpectedLastId)
            .is_some_and(|last| last != self.last_id)
        {
            let last = String::from_utf8_lossy(&self.last_id);
            return Err(errors::STREAM_WRONG_LAST_MSG_ID.with(last));
        }
        let rollup = examination.rollup(origin)?;
        let value = self.counted(message.subject.as_bytes(), &publish_headers, None)?;
        let value = value.map(|value| value.text());
        let mut checked = self.checked(message, &publish_headers, rollup, has_schedule);
        if let Some(value) = &value {
            checked.payload = Cow::Owned(counters::payload(value, &self.log.meter));
        }
        let new = checked.message(now.max(self.state().last_time));
        self.check_stored_size(&new)?;
        if new.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM);
        }
        let arrival = checked.arrival(Storage::from(self.config.storage));
        self.admit(arrival.as_slice(), room)?;
        if let Some(arrival) = arrival {
            if checked.lifetime.is_none() {
                return Err(errors::MESSAGE_TTL_INVALID);
            }
            self.check_room(&new, arrival.bytes, rollup.is_some())?;
        }
        if origin == Origin::Trace {
            return Ok(Accepted::Told);
        }
        let sequence = self.store(&checked, &new);
        Ok(match value {
            Some(value) => Accepted::Counted(sequence, value),
            None => Accepted::Stored(sequence),
        })
    }

    /// Refuses a message with too many bytes of headers and payload.
    #[inline]
    pub(super) fn check_size(&self, bytes: usize) -> Result<(), ApiError> {
        match usize::try_from(self.config.max_msg_size) {
            Ok(max) if bytes > max => Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM),
            _ => Ok(()),
        }
    }

    /// The same for a message as it is stored. The value of a counter may outgrow what clients
    /// take.
    #[inline]
    pub(super) fn check_stored_size(&self, new: &NewMessage<'_>) -> Result<(), ApiError> {
        let bytes = new.headers.len() + new.payload.len();
        if self.config.allow_msg_counter && bytes > self.server.max_payload {
            return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
        }
        self.check_size(bytes)
    }

    /// Refuses messages that the disk or the index cannot take, whatever they displace.
    pub(super) fn check_server(&self, counted: u64, room: &Quota) -> Result<(), ApiError> {
        match self.log.fault() {
            Some(FileError::Failed) => {
                Err(errors::STREAM_STORE_FAILED.with("the files cannot be written"))
            }
            Some(FileError::Full) => Err(errors::INSUFFICIENT_RESOURCES),
            None if !self.has_disk_for(counted) => Err(errors::INSUFFICIENT_RESOURCES),
            None if !room.has_index => {
                self.shortages.note(Shortage::Server);
                Err(errors::INSUFFICIENT_RESOURCES)
            }
            None => Ok(()),
        }
    }
}
