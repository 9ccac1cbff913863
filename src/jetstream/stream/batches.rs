//! Atomic batches: their messages wait until the last one comes, and are stored together or not at
//! all.
//!
//! They wait in memory, so a restart ends the batches that are open. A client may end a batch in
//! silence: after some time without a message it is given up, and an advisory says so.

use super::checked::Checked;
use super::checks::{Examination, Origin, Rollup, SEARCH_STEPS};
use super::counters;
use super::displaced::Arrival;
use super::headers::{Name, PublishHeaders, without_level};
use super::publish::{Accepted, HEADERS_BYTES_MAX, Quota};
use super::view::View;
use super::{Publication, Stream};
use crate::advisory::Abandonment;
use crate::api::needs_higher_level;
use crate::capacity::BatchPermit;
use crate::errors::{self, ApiError};
use crate::store::Storage;
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use trunkline_configuration::subject::Subject;
use trunkline_protocols::protocol::headers;

/// The batches of a stream that are open, by their ids.
#[derive(Debug, Default)]
pub(super) struct Batches {
    open: BTreeMap<Box<[u8]>, Batch>,
    /// Bytes of all messages that wait.
    bytes: usize,
    /// No batch is given up before.
    next_end: u64,
    /// Batches that are given up, until their advisories are sent.
    abandoned: VecDeque<(String, Abandonment)>,
}

#[derive(Debug)]
struct Batch {
    _permit: BatchPermit,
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

/// The limits are nats-server's. The configuration may have another one for open batches.
const OPEN_MAX: u64 = 50;
const ID_BYTES_MAX: usize = 64;

/// Advisories that wait. The home takes them each time that it runs the stream.
const ABANDONED_MAX: usize = 1024;

/// What a message costs beside its content.
const LETTER_BYTES: usize = 100;

impl Batches {
    fn take(&mut self, id: &[u8]) -> Option<Batch> {
        let batch = self.open.remove(id)?;
        self.bytes -= batch.bytes;
        Some(batch)
    }

    fn put(&mut self, id: &[u8], batch: Batch) {
        self.next_end = self.next_time().unwrap_or(u64::MAX).min(batch.ends);
        self.bytes += batch.bytes;
        self.open.insert(id.into(), batch);
    }

    /// Notes a batch for an advisory.
    fn abandon(&mut self, id: &[u8], reason: Abandonment) {
        if self.abandoned.len() < ABANDONED_MAX {
            let id = String::from_utf8_lossy(id).into_owned();
            self.abandoned.push_back((id, reason));
        }
    }

    /// Gives up batches without new messages.
    pub(super) fn forget_old(&mut self, now: u64) {
        if self.next_time().is_none_or(|next| next > now) {
            return;
        }
        let old = self.open.iter().filter(|(_, batch)| batch.ends <= now);
        for id in old.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.take(&id);
            self.abandon(&id, Abandonment::Timeout);
        }
        let ends = self.open.values().map(|batch| batch.ends);
        self.next_end = ends.min().unwrap_or(0);
    }

    /// When a batch may have to be given up.
    pub(super) fn next_time(&self) -> Option<u64> {
        (!self.open.is_empty()).then_some(self.next_end)
    }
}

impl Batch {
    fn add(&mut self, message: &Publication<'_>) {
        let letter = Letter {
            subject: message.subject.as_bytes().into(),
            headers: without_level(message.headers).into_owned(),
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

    /// The next batch that was given up: its id, and why.
    pub fn next_abandoned_batch(&mut self) -> Option<(String, Abandonment)> {
        let next = self.batches.abandoned.pop_front();
        if next.is_none() {
            self.batches.abandoned.shrink_to_fit();
        }
        next
    }

    /// Takes a message of a batch. An error ends the batch.
    pub(super) fn take_batched(
        &mut self,
        message: &Publication<'_>,
        publish_headers: &PublishHeaders<'_>,
        room: &Quota,
        origin: Origin,
    ) -> Result<Accepted, ApiError> {
        let id = publish_headers.get(Name::BatchId).unwrap_or_default();
        let place = Place::read(message.headers);
        let is_stored = !place.as_ref().is_ok_and(|place| place.end == End::Empty);
        self.check_batched(message, publish_headers, is_stored, room)?;
        if !self.config.allow_atomic {
            return Err(errors::ATOMIC_PUBLISH_DISABLED);
        }
        if id.len() > ID_BYTES_MAX {
            return Err(errors::ATOMIC_PUBLISH_INVALID_ID);
        }
        let place = place?;
        if origin == Origin::Trace {
            return Ok(Accepted::Told);
        }
        let (mut batch, end) = (self.batch_for(message, id, &place)?, place.end);
        if end != End::No && self.config.allow_msg_counter {
            let subjects = batch.letters.iter().map(|letter| &*letter.subject);
            if !self.load_values(subjects)? {
                batch.ends = self.server.limits.batch_end(self.time.wall);
                self.batches.put(id, batch);
                return Ok(Accepted::Unread);
            }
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
        batch.ends = self.server.limits.batch_end(self.time.wall);
        self.batches.put(id, batch);
        Ok(Accepted::Waiting)
    }

    /// Takes out the batch that a message goes on with, or begins one.
    fn batch_for(
        &mut self,
        message: &Publication<'_>,
        id: &[u8],
        &Place { sequence, end }: &Place,
    ) -> Result<Batch, ApiError> {
        let messages_max = self.server.limits.batch_messages();
        let is_too_large = sequence.saturating_sub(u64::from(end == End::Empty)) > messages_max;
        let too_large = || errors::ATOMIC_PUBLISH_TOO_LARGE.with(messages_max);
        let batch = match self.batches.take(id) {
            Some(batch) => batch,
            None if sequence == 1 => self.new_batch().ok_or(errors::ATOMIC_PUBLISH_TOO_MANY)?,
            None if is_too_large => return Err(too_large()),
            None => return Err(errors::ATOMIC_PUBLISH_INCOMPLETE),
        };
        let is_next = batch.letters.len() as u64 + 1 == sequence;
        let (reason, error) = if end == End::Invalid {
            return Err(errors::ATOMIC_PUBLISH_INVALID_COMMIT);
        } else if needs_higher_level(message.headers) {
            (Abandonment::Unsupported, errors::REQUIRED_API_LEVEL)
        } else if !is_next || (sequence == 1 && end == End::Empty) {
            (Abandonment::Incomplete, errors::ATOMIC_PUBLISH_INCOMPLETE)
        } else if is_too_large {
            (Abandonment::Large, too_large())
        } else {
            return Ok(batch);
        };
        self.batches.abandon(id, reason);
        Err(error)
    }

    /// `None` if too many are open.
    fn new_batch(&self) -> Option<Batch> {
        let (per_stream, total) = self.server.limits.open_batches(OPEN_MAX);
        if self.batches.open.len() as u64 >= per_stream {
            return None;
        }
        Some(Batch {
            _permit: self.server.capacity.atomic_batches.open(total)?,
            letters: Vec::new(),
            bytes: 0,
            ends: 0,
        })
    }

    /// What is checked of a message before its place in the batch. One that only steers its batch
    /// is not stored.
    pub(super) fn check_batched(
        &self,
        message: &Publication<'_>,
        publish_headers: &PublishHeaders<'_>,
        is_stored: bool,
        room: &Quota,
    ) -> Result<(), ApiError> {
        if self.config.sealed {
            return Err(errors::STREAM_SEALED);
        }
        if message.headers.len() > HEADERS_BYTES_MAX {
            return Err(errors::STREAM_HEADER_EXCEEDS_MAXIMUM);
        }
        let bytes = message.headers.len() + message.payload.len();
        // The later checks refuse a rollup that is not valid.
        let rollup = publish_headers.get(Name::Rollup).map(|value| {
            match value.eq_ignore_ascii_case(b"all") {
                true => Rollup::All,
                false => Rollup::Subject,
            }
        });
        let arrival = is_stored.then(|| Arrival {
            subject: message.subject.as_bytes(),
            bytes: message.payload.len() as u64,
            rollup: rollup.or_else(|| {
                publish_headers
                    .has(Name::Schedule)
                    .then_some(Rollup::Subject)
            }),
            ends: publish_headers.ended_schedule(),
        });
        self.admit(arrival.as_slice(), room)?;
        self.check_size(bytes)
    }

    /// Checks a message beside those of `view`, and adds it to them.
    pub(super) fn examine_batched<'a>(
        &self,
        message: &Publication<'a>,
        publish_headers: &'a PublishHeaders<'a>,
        view: &mut View,
        time: u64,
    ) -> Result<Checked<'a>, ApiError> {
        let examination = Examination {
            message,
            publish_headers,
            config: &self.config,
            log: &self.log,
            schedules: &self.schedules,
            search_end: *view
                .search_end
                .get_or_insert_with(|| self.log.meter.after(SEARCH_STEPS)),
        };
        let (id, window) = (publish_headers.get(Name::Id), self.config.duplicate_window);
        let first = id.and_then(|id| self.ids.find(id, window, self.time.wall));
        let (rollup, has_schedule) = view.check(&examination, first.is_some())?;
        let subject = message.subject.as_bytes();
        let value = self.counted(subject, publish_headers, view.value(subject))?;
        let mut checked = self.checked(message, publish_headers, rollup, has_schedule);
        if let Some(value) = &value {
            checked.payload = Cow::Owned(counters::payload(&value.text(), &self.log.meter));
            self.check_stored_size(&checked.message(time))?;
        }
        let storage = Storage::from(self.config.storage);
        view.add(&checked.message(time), storage, has_schedule, value);
        view.check_room(&examination, rollup.is_some())?;
        Ok(checked)
    }

    /// Checks all messages, then stores all of them. The log writes them in one wave, so a crash
    /// does not leave a part.
    fn store_batch(
        &mut self,
        batch: &Batch,
        id: &[u8],
        room: &Quota,
    ) -> Result<Accepted, ApiError> {
        let letters = batch.letters.iter();
        let publish_headers: Vec<PublishHeaders<'_>> = letters
            .map(|letter| PublishHeaders::of(&letter.headers))
            .collect();
        let time = self.time.wall.max(self.state().last_time);
        let (mut view, mut all) = (View::default(), Vec::new());
        for (letter, publish_headers) in batch.letters.iter().zip(&publish_headers) {
            let Some(subject) = Subject::new(&letter.subject) else {
                return Err(errors::ATOMIC_PUBLISH_INCOMPLETE);
            };
            let message = Publication {
                subject,
                reply: b"",
                headers: &letter.headers,
                payload: &letter.payload,
            };
            if publish_headers.has(Name::ExpectedLastId) {
                let header = "Nats-Expected-Last-Msg-Id";
                return Err(errors::ATOMIC_PUBLISH_UNSUPPORTED_HEADER.with(header));
            }
            all.push(self.examine_batched(&message, publish_headers, &mut view, time)?);
            if view.bytes > (batch.bytes + counters::BATCH_BYTES_MAX) as u64 {
                return Err(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM);
            }
        }
        let storage = Storage::from(self.config.storage);
        let arrivals = all.iter().filter_map(|checked| checked.arrival(storage));
        self.admit(&arrivals.collect::<Vec<_>>(), room)?;
        let mut sequence = 0;
        for checked in &all {
            sequence = self.store(checked, &checked.message(time));
        }
        Ok(Accepted::Batch {
            sequence,
            id: String::from_utf8_lossy(id).into_owned(),
            count: all.len() as u64,
            is_duplicate: false,
        })
    }
}
