//! Atomic batches: their messages wait until the last one comes, and are stored together or not at
//! all.
//!
//! They wait in memory, so a restart ends the batches that are open. A client may end a batch in
//! silence: after some time without a message it is forgotten.

use super::checked::Checked;
use super::checks::Examination;
use super::checks::SEARCH_STEPS;
use super::headers::{Name, Wishes};
use super::publish::{Accepted, HEADERS_BYTES_MAX, Room};
use super::view::View;
use super::{Publication, Stream};
use crate::jetstream::api::needs_higher_level;
use crate::jetstream::errors::{self, ApiError};
use crate::jetstream::store::Storage;
use crate::protocol::headers;
use crate::subject::Subject;
use std::collections::BTreeMap;

/// The batches of a stream that are open, by their ids.
#[derive(Debug, Default)]
pub(super) struct Batches {
    open: BTreeMap<Box<[u8]>, Batch>,
    /// Bytes of all messages that wait.
    bytes: usize,
}

#[derive(Debug, Default)]
struct Batch {
    letters: Vec<Letter>,
    bytes: usize,
    /// When it is forgotten, if no message comes before.
    ends: u64,
}

/// A message that waits.
#[derive(Debug)]
struct Letter {
    subject: Box<[u8]>,
    headers: Vec<u8>,
    payload: Box<[u8]>,
}

/// The limits are nats-server's.
const MESSAGES_MAX: u64 = 1000;
const OPEN_MAX: usize = 50;
const ID_BYTES_MAX: usize = 64;
const IDLE_NANOS_MAX: u64 = 10_000_000_000;

/// What a message costs beside its content.
const LETTER_BYTES: usize = 100;

impl Batches {
    fn take(&mut self, id: &[u8]) -> Option<Batch> {
        let batch = self.open.remove(id)?;
        self.bytes -= batch.bytes;
        Some(batch)
    }

    fn put(&mut self, id: &[u8], batch: Batch) {
        self.bytes += batch.bytes;
        self.open.insert(id.into(), batch);
    }

    /// Forgets batches without new messages.
    pub(super) fn forget_old(&mut self, now: u64) {
        if !self.open.is_empty() {
            self.open.retain(|_, batch| batch.ends > now);
            self.bytes = self.open.values().map(|batch| batch.bytes).sum();
        }
    }

    /// When the next one is forgotten.
    pub(super) fn next_time(&self) -> Option<u64> {
        self.open.values().map(|batch| batch.ends).min()
    }
}

impl Batch {
    fn add(&mut self, message: &Publication<'_>) {
        let letter = Letter {
            subject: message.subject.as_bytes().into(),
            headers: message.headers.to_vec(),
            payload: message.payload.into(),
        };
        self.bytes +=
            LETTER_BYTES + letter.subject.len() + letter.headers.len() + letter.payload.len();
        self.letters.push(letter);
    }
}

/// What a message says of its batch.
struct Place {
    /// From 1.
    sequence: u64,
    end: End,
}

/// Whether a message ends its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    No,
    Stored,
    /// It only ends the batch, and is not stored.
    Empty,
    Invalid,
}

impl Place {
    fn read(block: &[u8]) -> Result<Place, ApiError> {
        let header = |name: &[u8]| {
            let mut all = headers::iter(block);
            all.find(|(own, _)| *own == name).map(|(_, value)| value)
        };
        let digits = header(b"Nats-Batch-Sequence").unwrap_or_default();
        let digits = std::str::from_utf8(digits).unwrap_or_default();
        let sequence = digits.parse();
        let sequence = sequence.map_err(|_| errors::ATOMIC_PUBLISH_MISSING_SEQUENCE)?;
        let end = match header(b"Nats-Batch-Commit") {
            None => End::No,
            Some(b"1") => End::Stored,
            Some(b"eob") => End::Empty,
            Some(_) => End::Invalid,
        };
        Ok(Place { sequence, end })
    }
}

impl Stream {
    /// Bytes of the messages that wait for the end of their batch.
    pub fn batches_bytes(&self) -> usize {
        self.batches.bytes
    }

    /// Takes a message of a batch. An error ends the batch.
    pub(super) fn take_batched(
        &mut self,
        message: &Publication<'_>,
        id: &[u8],
        room: &Room,
    ) -> Result<Accepted, ApiError> {
        self.check_batched(message, room)?;
        if !self.config.allow_atomic {
            return Err(errors::ATOMIC_PUBLISH_DISABLED);
        }
        if id.len() > ID_BYTES_MAX {
            return Err(errors::ATOMIC_PUBLISH_INVALID_ID);
        }
        let Place { sequence, end } = Place::read(message.headers)?;
        let known = self.batches.take(id);
        let size = sequence.saturating_sub(u64::from(end == End::Empty));
        let is_too_large = size > MESSAGES_MAX;
        let too_large = || Err(errors::ATOMIC_PUBLISH_TOO_LARGE.with(MESSAGES_MAX));
        let Some(mut batch) = known.or_else(|| (sequence == 1).then(Batch::default)) else {
            return match is_too_large {
                true => too_large(),
                false => Err(errors::ATOMIC_PUBLISH_INCOMPLETE),
            };
        };
        if batch.letters.is_empty() && self.batches.open.len() >= OPEN_MAX {
            return Err(errors::ATOMIC_PUBLISH_TOO_MANY);
        }
        if end == End::Invalid {
            return Err(errors::ATOMIC_PUBLISH_INVALID_COMMIT);
        }
        if needs_higher_level(message.headers) {
            return Err(errors::REQUIRED_API_LEVEL);
        }
        let is_next = batch.letters.len() as u64 + 1 == sequence;
        if !is_next || (sequence == 1 && end == End::Empty) {
            return Err(errors::ATOMIC_PUBLISH_INCOMPLETE);
        }
        if is_too_large {
            return too_large();
        }
        if end != End::Empty {
            batch.add(message);
        } else if let Some(last) = batch.letters.last_mut() {
            last.headers = headers::with(&last.headers, "Nats-Batch-Commit", b"1");
        }
        if end != End::No {
            return self.store_batch(&batch, id, room);
        }
        if self.batches.bytes + batch.bytes > room.batches {
            return Err(errors::ATOMIC_PUBLISH_TOO_MANY);
        }
        batch.ends = self.time.wall + IDLE_NANOS_MAX;
        self.batches.put(id, batch);
        Ok(Accepted::Waiting)
    }

    /// What is checked of a message before its place in the batch.
    pub(super) fn check_batched(
        &self,
        message: &Publication<'_>,
        room: &Room,
    ) -> Result<(), ApiError> {
        if self.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        if message.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM);
        }
        let bytes = message.headers.len() + message.payload.len();
        self.check_server(bytes as u64, room)?;
        if bytes as u64 > room.account {
            return Err(errors::ACCOUNT_RESOURCES_EXCEEDED);
        }
        match usize::try_from(self.config.max_msg_size) {
            Ok(max) if bytes > max => Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM),
            _ => Ok(()),
        }
    }

    /// Checks a message beside those of `view`, and adds it to them.
    pub(super) fn examine_batched<'a>(
        &self,
        message: &Publication<'a>,
        wishes: &'a Wishes<'a>,
        view: &mut View,
        time: u64,
    ) -> Result<Checked<'a>, ApiError> {
        let examination = Examination {
            message,
            wishes,
            config: &self.config,
            log: &self.log,
            schedules: &self.schedules,
            search_end: *view
                .search_end
                .get_or_insert_with(|| self.log.meter.after(SEARCH_STEPS)),
        };
        let (id, window) = (wishes.get(Name::Id), self.config.duplicate_window);
        let first = id.and_then(|id| self.ids.find(id, window, self.time.wall));
        let (rollup, has_schedule) = view.check(&examination, first.is_some())?;
        let checked = self.checked(message, wishes, rollup, has_schedule);
        let storage = Storage::from(self.config.storage);
        view.add(&checked.message(time), storage, has_schedule);
        view.check_room(&examination, rollup.is_some())?;
        Ok(checked)
    }

    /// Checks all messages, then stores all of them. The log writes them in one wave, so a crash
    /// does not leave a part.
    fn store_batch(&mut self, batch: &Batch, id: &[u8], room: &Room) -> Result<Accepted, ApiError> {
        let letters = batch.letters.iter();
        let wishes: Vec<Wishes<'_>> = letters.map(|letter| Wishes::of(&letter.headers)).collect();
        let time = self.time.wall.max(self.state().last_time);
        let (mut view, mut all) = (View::default(), Vec::new());
        for (letter, wishes) in batch.letters.iter().zip(&wishes) {
            let Some(subject) = Subject::new(&letter.subject) else {
                return Err(errors::ATOMIC_PUBLISH_INCOMPLETE);
            };
            let message = Publication {
                subject,
                reply: b"",
                headers: &letter.headers,
                payload: &letter.payload,
            };
            if wishes.has(Name::ExpectedLastId) {
                let header = "Nats-Expected-Last-Msg-Id";
                return Err(errors::ATOMIC_PUBLISH_UNSUPPORTED_HEADER.with(header));
            }
            all.push(self.examine_batched(&message, wishes, &mut view, time)?);
        }
        self.check_server(view.bytes, room)?;
        if view.bytes > room.account {
            return Err(errors::ACCOUNT_RESOURCES_EXCEEDED);
        }
        let mut sequence = 0;
        for checked in &all {
            sequence = self.store(checked, &checked.message(time));
        }
        Ok(Accepted::Batch {
            sequence,
            id: String::from_utf8_lossy(id).into_owned(),
            count: all.len() as u64,
        })
    }
}
