//! Atomic batches: their messages wait until the last one comes, and are stored together or not at
//! all.
//!
//! They wait in memory, so a restart ends the batches that are open. A client may end a batch in
//! silence: after some time without a message it is given up, and an advisory says so.

use super::backlog::QueuedMessage;
use super::{Declined, Target};
use crate::advisory::Abandonment;
use crate::api::{Server, needs_higher_level};
use crate::capacity::BatchPermit;
use crate::errors::{self, ApiError};
use crate::stream::Publication;
use crate::stream::headers::{Name, PublishHeaders, without_level};
use std::collections::{BTreeMap, VecDeque};
use trunkline_protocols::protocol::headers;

/// The batches of a stream that are open, by their ids.
#[derive(Debug, Default)]
pub(in crate::stream) struct AtomicBatches {
    open: BTreeMap<Box<[u8]>, Batch>,
    /// Bytes of all messages that wait.
    bytes: usize,
    /// No batch is given up before.
    next_end: u64,
    /// Batches that are given up, until their advisories are sent.
    abandoned: VecDeque<(String, Abandonment)>,
}

/// The messages of one batch so far.
#[derive(Debug)]
pub(in crate::stream) struct Batch {
    _permit: BatchPermit,
    messages: Vec<QueuedMessage>,
    bytes: usize,
    /// When it is forgotten, if no message comes before.
    ends: u64,
}

/// The limits are nats-server's. The configuration may have another one for open batches.
const OPEN_MAX: u64 = 50;
const ID_BYTES_MAX: usize = 64;

/// Advisories that wait. The host takes them each time that it runs the stream.
const ABANDONED_MAX: usize = 1024;

impl AtomicBatches {
    fn take(&mut self, id: &[u8]) -> Option<Batch> {
        let batch = self.open.remove(id)?;
        self.bytes -= batch.bytes;
        Some(batch)
    }

    /// Keeps a batch open for its next message.
    pub(in crate::stream) fn put(
        &mut self,
        id: &[u8],
        mut batch: Batch,
        server: &Server,
        now: u64,
    ) {
        batch.ends = server.limits.batch_end(now);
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
    pub(in crate::stream) fn add(&mut self, message: &Publication<'_>) {
        let message = QueuedMessage::new(&Publication {
            reply: b"",
            headers: &without_level(message.headers),
            ..*message
        });
        self.bytes += message.bytes();
        self.messages.push(message);
    }

    /// Adds the message that ends the batch.
    pub(in crate::stream) fn close(&mut self, message: &Publication<'_>, end: End) {
        if end == End::Stored {
            self.add(message);
        } else if let Some(last) = self.messages.last_mut() {
            last.headers = headers::with(&last.headers, "Nats-Batch-Commit", b"1");
        }
    }

    /// The message that ends the batch must wait, and will come again.
    pub(in crate::stream) fn reopen(&mut self, end: End) {
        if end == End::Stored {
            let last = self.messages.pop().expect("the batch was closed");
            self.bytes -= last.bytes();
        }
    }

    pub(in crate::stream) fn messages(&self) -> impl Iterator<Item = Publication<'_>> {
        self.messages.iter().map(QueuedMessage::publication)
    }

    /// The headers of each message.
    pub(in crate::stream) fn headers(&self) -> Vec<PublishHeaders<'_>> {
        let blocks = self.messages.iter().map(|message| &message.headers);
        blocks.map(|block| PublishHeaders::of(block)).collect()
    }

    pub(in crate::stream) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// What a message says of its batch.
pub(in crate::stream) struct BatchPosition {
    /// From 1.
    sequence: u64,
    pub(in crate::stream) end: End,
}

/// Whether a message ends its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stream) enum End {
    No,
    Stored,
    /// It only ends the batch, and is not stored.
    Empty,
    Invalid,
}

impl BatchPosition {
    fn read(block: &[u8]) -> Result<BatchPosition, ApiError> {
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
        Ok(BatchPosition { sequence, end })
    }
}

impl AtomicBatches {
    /// Bytes of the messages that wait for the end of their batch.
    pub(in crate::stream) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The next batch that was given up: its id, and why.
    pub(in crate::stream) fn next_abandoned(&mut self) -> Option<(String, Abandonment)> {
        let next = self.abandoned.pop_front();
        if next.is_none() {
            self.abandoned.shrink_to_fit();
        }
        next
    }

    /// Takes out the batch that a message goes on with, or begins one. An error ends the batch.
    pub(in crate::stream) fn batch_for(
        &mut self,
        server: &Server,
        message: &Publication<'_>,
        id: &[u8],
        &BatchPosition { sequence, end }: &BatchPosition,
    ) -> Result<Batch, ApiError> {
        let messages_max = server.limits.batch_messages();
        let is_too_large = sequence.saturating_sub(u64::from(end == End::Empty)) > messages_max;
        let too_large = || errors::ATOMIC_PUBLISH_TOO_LARGE.with(messages_max);
        let batch = match self.take(id) {
            Some(batch) => batch,
            None if sequence == 1 => self.begin(server).ok_or(errors::ATOMIC_PUBLISH_TOO_MANY)?,
            None if is_too_large => return Err(too_large()),
            None => return Err(errors::ATOMIC_PUBLISH_INCOMPLETE),
        };
        let is_next = batch.messages.len() as u64 + 1 == sequence;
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
        self.abandon(id, reason);
        Err(error)
    }

    /// `None` if too many are open.
    fn begin(&self, server: &Server) -> Option<Batch> {
        let (per_stream, total) = server.limits.open_batches(OPEN_MAX);
        if self.open.len() as u64 >= per_stream {
            return None;
        }
        Some(Batch {
            _permit: server.capacity.atomic_batches.open(total)?,
            messages: Vec::new(),
            bytes: 0,
            ends: 0,
        })
    }
}

impl Target<'_> {
    /// What is checked of a message before its batch is looked at.
    pub(in crate::stream) fn position_in_batch(
        &self,
        message: &Publication<'_>,
        publish_headers: &PublishHeaders<'_>,
    ) -> Result<BatchPosition, Declined> {
        let position = BatchPosition::read(message.headers);
        let is_stored = !position
            .as_ref()
            .is_ok_and(|position| position.end == End::Empty);
        self.check_batched(message, publish_headers, is_stored)?;
        if !self.config.allow_atomic {
            return Err(errors::ATOMIC_PUBLISH_DISABLED.into());
        }
        if publish_headers.get(Name::BatchId).unwrap_or_default().len() > ID_BYTES_MAX {
            return Err(errors::ATOMIC_PUBLISH_INVALID_ID.into());
        }
        Ok(position?)
    }
}
