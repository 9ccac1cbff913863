//! Atomic batches, whose messages are buffered until the last one arrives, and are then stored
//! together or not at all.
//!
//! They are buffered in memory, so a restart ends all open batches. A client may also silently stop
//! sending: after a timeout the batch is abandoned, and an advisory is published.

use super::backlog::QueuedMessage;
use super::{AdmissionContext, NotAccepted};
use crate::advisory::AbandonReason;
use crate::api::{Server, requires_higher_level};
use crate::capacity::BatchPermit;
use crate::errors::{self, ApiError};
use crate::stream::Publication;
use crate::stream::headers::{HeaderName, PublishHeaders, header_value, without_api_level};
use std::collections::{BTreeMap, VecDeque};
use trunkline_protocols::protocol::headers;

/// A stream's open atomic batches, by ID.
#[derive(Debug, Default)]
pub(in crate::stream) struct AtomicBatches {
    open: BTreeMap<Box<[u8]>, Batch>,
    /// The total size of the buffered messages.
    bytes: usize,
    /// No batch times out before this time. `FastBatches` tracks its timeouts in the same way.
    next_timeout: u64,
    /// Abandoned batches whose advisories have not been sent yet.
    abandoned: VecDeque<(String, AbandonReason)>,
}

/// The messages received so far for one batch.
#[derive(Debug)]
pub(in crate::stream) struct Batch {
    _permit: BatchPermit,
    messages: Vec<QueuedMessage>,
    bytes: usize,
    /// When the batch times out, unless another message arrives.
    expires_at: u64,
}

/// Limits on the open batches of a stream, and on the length of a batch ID, as in nats-server. The
/// configuration may override the first.
const MAX_OPEN_BATCHES: u64 = 50;
const ID_BYTES_MAX: usize = 64;

/// Maximum number of queued advisories. They are drained every time the stream runs.
const ABANDONED_MAX: usize = 1024;

impl AtomicBatches {
    fn take(&mut self, id: &[u8]) -> Option<Batch> {
        let batch = self.open.remove(id)?;
        self.bytes -= batch.bytes;
        Some(batch)
    }

    /// Puts a batch back to wait for its next message, and restarts its timeout.
    pub(in crate::stream) fn put_back(
        &mut self,
        id: &[u8],
        mut batch: Batch,
        server: &Server,
        now: u64,
    ) {
        batch.expires_at = server.limits.batch_deadline(now);
        let earliest = self.next_deadline().unwrap_or(u64::MAX);
        self.next_timeout = earliest.min(batch.expires_at);
        self.bytes += batch.bytes;
        self.open.insert(id.into(), batch);
    }

    /// Queues an advisory for an abandoned batch.
    fn abandon(&mut self, id: &[u8], reason: AbandonReason) {
        if self.abandoned.len() < ABANDONED_MAX {
            let id = String::from_utf8_lossy(id).into_owned();
            self.abandoned.push_back((id, reason));
        }
    }

    /// Abandons the batches that have timed out.
    pub(super) fn expire_old(&mut self, now: u64) {
        if self.next_deadline().is_none_or(|next| next > now) {
            return;
        }

        let expired = self.open.extract_if(.., |_, batch| batch.expires_at <= now);
        for (id, batch) in Vec::from_iter(expired) {
            self.bytes -= batch.bytes;
            self.abandon(&id, AbandonReason::Timeout);
        }

        let deadlines = self.open.values().map(|batch| batch.expires_at);
        self.next_timeout = deadlines.min().unwrap_or(0);
    }

    /// Returns the earliest time at which a batch may time out.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        (!self.open.is_empty()).then_some(self.next_timeout)
    }
}

impl Batch {
    pub(in crate::stream) fn add(&mut self, message: &Publication<'_>) {
        let message = QueuedMessage::new(&Publication {
            reply: b"",
            headers: &without_api_level(message.headers),
            ..*message
        });
        self.bytes += message.bytes();
        self.messages.push(message);
    }

    /// Adds the message that commits the batch. If that message is only an end marker, the previous
    /// one gets the commit header instead.
    pub(in crate::stream) fn close(&mut self, message: &Publication<'_>, commit: CommitKind) {
        if commit == CommitKind::Stored {
            self.add(message);
        } else if let Some(last) = self.messages.last_mut() {
            last.headers = headers::with(&last.headers, "Nats-Batch-Commit", b"1");
        }
    }

    /// Undoes `close`, because the committing message must wait and will be retried.
    pub(in crate::stream) fn reopen(&mut self, commit: CommitKind) {
        if commit == CommitKind::Stored {
            let last = self.messages.pop().expect("the batch was closed");
            self.bytes -= last.bytes();
        }
    }

    pub(in crate::stream) fn messages(&self) -> impl Iterator<Item = Publication<'_>> {
        self.messages.iter().map(QueuedMessage::publication)
    }

    /// Returns the parsed headers of each message.
    pub(in crate::stream) fn headers(&self) -> Vec<PublishHeaders<'_>> {
        let blocks = self.messages.iter().map(|message| &message.headers);
        blocks.map(|block| PublishHeaders::parse(block)).collect()
    }

    pub(in crate::stream) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A message's position in its batch, from its headers.
pub(in crate::stream) struct BatchPosition {
    /// The message's number within the batch, starting at 1.
    sequence: u64,
    pub(in crate::stream) commit: CommitKind,
}

/// Whether a message commits its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stream) enum CommitKind {
    None,
    /// The message commits the batch, and is stored as its last message.
    Stored,
    /// The message only commits the batch, and is not stored.
    EndMarker,
    Invalid,
}

impl BatchPosition {
    fn parse(block: &[u8]) -> Result<BatchPosition, ApiError> {
        let sequence = header_value(block, "Nats-Batch-Sequence")
            .and_then(|digits| str::from_utf8(digits).ok()?.parse().ok())
            .ok_or(errors::ATOMIC_PUBLISH_MISSING_SEQUENCE)?;
        let commit = match header_value(block, "Nats-Batch-Commit") {
            None => CommitKind::None,
            Some(b"1") => CommitKind::Stored,
            Some(b"eob") => CommitKind::EndMarker,
            Some(_) => CommitKind::Invalid,
        };
        Ok(BatchPosition { sequence, commit })
    }
}

impl AtomicBatches {
    /// Returns the total size of the buffered messages.
    pub(in crate::stream) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the next abandoned batch's ID and reason.
    pub(in crate::stream) fn next_abandoned(&mut self) -> Option<(String, AbandonReason)> {
        let next = self.abandoned.pop_front();
        if next.is_none() {
            self.abandoned.shrink_to_fit();
        }
        next
    }

    /// Takes out the batch that a message continues, or starts a new one. An error ends the batch.
    pub(in crate::stream) fn take_or_start(
        &mut self,
        server: &Server,
        message: &Publication<'_>,
        id: &[u8],
        position: &BatchPosition,
    ) -> Result<Batch, ApiError> {
        let BatchPosition { sequence, commit } = *position;
        let messages_max = server.limits.batch_messages_max();
        let is_too_large =
            sequence.saturating_sub(u64::from(commit == CommitKind::EndMarker)) > messages_max;
        let too_large = || errors::ATOMIC_PUBLISH_TOO_LARGE.with(messages_max);

        let batch = match self.take(id) {
            Some(batch) => batch,
            None if sequence == 1 => self.start(server).ok_or(errors::ATOMIC_PUBLISH_TOO_MANY)?,
            None if is_too_large => return Err(too_large()),
            None => return Err(errors::ATOMIC_PUBLISH_INCOMPLETE),
        };
        if commit == CommitKind::Invalid {
            return Err(errors::ATOMIC_PUBLISH_INVALID_COMMIT);
        }

        // The remaining errors also publish an advisory.
        let is_next = batch.messages.len() as u64 + 1 == sequence;
        let (reason, error) = if requires_higher_level(message.headers) {
            (AbandonReason::Unsupported, errors::REQUIRED_API_LEVEL)
        } else if !is_next || (sequence == 1 && commit == CommitKind::EndMarker) {
            (AbandonReason::Incomplete, errors::ATOMIC_PUBLISH_INCOMPLETE)
        } else if is_too_large {
            (AbandonReason::Large, too_large())
        } else {
            return Ok(batch);
        };
        self.abandon(id, reason);
        Err(error)
    }

    /// Starts a batch. Returns `None` if too many are open.
    fn start(&self, server: &Server) -> Option<Batch> {
        let (per_stream, total) = server.limits.open_batches_max(MAX_OPEN_BATCHES);
        if self.open.len() as u64 >= per_stream {
            return None;
        }
        Some(Batch {
            _permit: server.capacity.atomic_batches.try_acquire(total)?,
            messages: Vec::new(),
            bytes: 0,
            expires_at: 0,
        })
    }
}

impl AdmissionContext<'_> {
    /// Runs the checks that do not depend on the batch's state, and returns the message's position.
    pub(in crate::stream) fn position_in_batch(
        &self,
        message: &Publication<'_>,
        publish_headers: &PublishHeaders<'_>,
    ) -> Result<BatchPosition, NotAccepted> {
        let position = BatchPosition::parse(message.headers);
        let is_control = matches!(&position, Ok(parsed) if parsed.commit == CommitKind::EndMarker);
        self.check_batched(message, publish_headers, !is_control)?;

        if !self.config.allow_atomic {
            return Err(errors::ATOMIC_PUBLISH_DISABLED.into());
        }
        let id = publish_headers.get(HeaderName::BatchId).unwrap_or_default();
        if id.len() > ID_BYTES_MAX {
            return Err(errors::ATOMIC_PUBLISH_INVALID_ID.into());
        }
        Ok(position?)
    }
}
