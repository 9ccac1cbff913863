//! Fast batches, in which the client does not wait for an ack for each message. Instead it gets
//! periodic acks that report the stream's progress, and how many messages it may send until the
//! next one.
//!
//! Each message is stored immediately. Its reply subject describes it: `<prefix>.<batch>.<messages
//! between acks>.<ok or fail>.<number>.<operation>.$FI`. After a gap in the numbers, a batch
//! continues if its mode is `ok`, and ends if its mode is `fail`.
//!
//! A service import replaces the reply subject, and puts the original one in `Nats-Request-Info`.
//!
//! A replicated stream saves each open batch together with its messages, so that the next leader
//! can continue it.

use super::{AdmissionContext, NotAccepted};
use crate::api::{Server, requires_higher_level};
use crate::capacity::BatchPermit;
use crate::errors::{self, ApiError};
use crate::failures;
use crate::json;
use crate::stream::Publication;
use crate::stream::core::Core;
use crate::stream::headers::PublishHeaders;
use crate::stream::replies::Replies;
use crate::stream::saved::work;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use trunkline_base::failures::Outcome;
use trunkline_base::subject::is_imported_reply;
use trunkline_log::{Log, Sequence};
use trunkline_protocols::events::client_info::{ClientInfo, FAST_BATCH_SUFFIX as SUFFIX};

/// A stream's open fast batches, by ID.
#[derive(Debug, Default)]
pub(in crate::stream) struct FastBatches {
    open: BTreeMap<Box<[u8]>, FastBatch>,
    /// No batch times out before this time. `AtomicBatches` tracks its timeouts in the same way.
    next_timeout: u64,
    /// The IDs of the batches that have changed or ended since they were last saved.
    unsaved: Vec<Box<[u8]>>,
}

#[derive(Debug)]
pub(in crate::stream) struct FastBatch {
    _permit: BatchPermit,
    pub(in crate::stream) progress: BatchProgress,
    /// When the batch times out, unless another message arrives.
    expires_at: u64,
    /// `false` while the batch's ID is in `FastBatches::unsaved`, so that it is added only once.
    is_saved: bool,
}

/// The part of a batch that is saved in the log, as a JSON array of these fields in this order.
#[derive(Debug, Default, Deserialize)]
pub(in crate::stream) struct BatchProgress {
    /// The number, within the batch, of the last message received.
    pub(in crate::stream) last_received: u64,
    /// The stream sequence of the last message stored.
    pub(in crate::stream) last_stored: Sequence,
    /// The number, within the batch, of the last message acked to the client.
    last_acked: u64,
    /// The number of messages between two acks.
    ack_interval: u64,
    max_ack_interval: u64,
    allows_gaps: bool,
}

/// The parsed reply subject of a fast batch message.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::stream) struct FastBatchReply<'a> {
    pub(in crate::stream) batch: &'a [u8],
    ack_interval: u64,
    allows_gaps: bool,
    number: u64,
    operation: Operation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Add,
    Commit,
    /// Commits the preceding messages. This message is not stored.
    End,
    /// Requests an ack.
    Ping,
}

/// A notification to the client of an open batch.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum FastBatchNotice<'a> {
    Ack {
        seq: u64,
        msgs: u64,
    },
    /// Message `seq` arrived when `last_seq` was expected.
    Gap {
        last_seq: u64,
        seq: u64,
    },
    Err {
        seq: u64,
        error: &'a ApiError,
    },
}

/// Whether a batch continues.
pub(in crate::stream) enum BatchStatus {
    Open,
    Ended,
    /// The batch's only message was a duplicate of the message with this sequence.
    Duplicate(Sequence),
}

/// Sends notices to the client of a batch.
pub(in crate::stream) struct Notifier<'a> {
    replies: &'a mut Replies,
    log: &'a Log,
    /// The reply subject, or empty if the stream sends no acks.
    reply: &'a [u8],
}

/// Limits on the open batches of a stream, on the length of a batch ID, and on the ack interval, as
/// in nats-server. The configuration may override the first.
const MAX_OPEN_BATCHES: u64 = 1000;
const ID_BYTES_MAX: usize = 64;
const MAX_ACK_INTERVAL: u64 = 500;

/// The default number of messages between acks.
const DEFAULT_ACK_INTERVAL: u64 = 10;

/// Returns the reply subject that describes a fast batch message, or `None` for any other message.
#[inline]
pub(in crate::stream) fn fast_batch_reply<'a>(
    message: &Publication<'a>,
    publish_headers: &PublishHeaders<'_>,
) -> Option<Cow<'a, [u8]>> {
    if message.reply.ends_with(SUFFIX) {
        return Some(Cow::Borrowed(message.reply));
    }
    original_reply(publish_headers.requester?, message.reply).map(Cow::Owned)
}

/// Recovers the original reply subject of a fast batch message that came through a service import.
fn original_reply(requester: &[u8], reply: &[u8]) -> Option<Vec<u8>> {
    if !is_imported_reply(reply) || memchr::memmem::find(requester, SUFFIX).is_none() {
        return None;
    }
    let requester: ClientInfo = serde_json::from_slice(requester).ok()?;
    Some(requester.reply.into_bytes()).filter(|reply| reply.ends_with(SUFFIX))
}

impl FastBatches {
    /// Takes out the batch that a message continues, or starts a new one. An error ends the batch.
    pub(in crate::stream) fn take_or_start(
        &mut self,
        server: &Server,
        message: &Publication<'_>,
        parsed_reply: &FastBatchReply<'_>,
    ) -> Result<FastBatch, ApiError> {
        let mut batch = match self.open.remove(parsed_reply.batch) {
            Some(batch) => batch,
            None if parsed_reply.number != 1 || parsed_reply.operation == Operation::Ping => {
                return Err(errors::BATCH_PUBLISH_UNKNOWN_ID);
            }
            None => self
                .start(server, parsed_reply)
                .ok_or(errors::BATCH_PUBLISH_TOO_MANY)?,
        };

        if std::mem::take(&mut batch.is_saved) {
            self.unsaved.push(parsed_reply.batch.into());
        }
        if requires_higher_level(message.headers) {
            Err(errors::REQUIRED_API_LEVEL)
        } else {
            Ok(batch)
        }
    }

    /// Starts a batch. Returns `None` if too many are open.
    fn start(&self, server: &Server, parsed_reply: &FastBatchReply<'_>) -> Option<FastBatch> {
        let (per_stream, total) = server.limits.open_batches_max(MAX_OPEN_BATCHES);
        if self.open.len() as u64 >= per_stream {
            return None;
        }
        let permit = server.capacity.fast_batches.try_acquire(total)?;

        // If other batches are open, a new one starts slowly.
        let ack_interval = if self.open.is_empty() {
            parsed_reply.ack_interval.min(MAX_ACK_INTERVAL)
        } else {
            1
        };
        let progress = BatchProgress {
            ack_interval,
            max_ack_interval: parsed_reply.ack_interval,
            allows_gaps: parsed_reply.allows_gaps,
            ..BatchProgress::default()
        };
        Some(FastBatch::new(permit, progress))
    }

    /// Writes the changed batches to the log, if it is replicated.
    #[inline]
    pub(in crate::stream) fn save_changes(&mut self, log: &mut Log) {
        while let Some(id) = self.unsaved.pop() {
            self.save(&id, log);
        }
    }

    /// Makes the next [`FastBatches::save_changes`] write all open batches.
    pub(in crate::stream) fn mark_unsaved(&mut self) {
        self.unsaved.extend(self.open.keys().cloned());
    }

    fn save(&mut self, id: &[u8], log: &mut Log) {
        let name = [work::BATCH_PREFIX, id].concat();
        let Some(batch) = self.open.get_mut(id) else {
            return work::remove(log, &name);
        };

        batch.is_saved = true;
        if log.is_replicated() {
            let progress = &batch.progress;
            let saved = (
                progress.last_received,
                progress.last_stored,
                progress.last_acked,
                progress.ack_interval,
                progress.max_ack_interval,
                progress.allows_gaps,
            );
            work::put(log, &name, &saved);
        }
    }

    /// Reopens the batches of the previous leader.
    pub(in crate::stream) fn restore(&mut self, log: &Log, server: &Server, now: u64) {
        let from = (Bound::Included(work::BATCH_PREFIX), Bound::Unbounded);
        let (_, total) = server.limits.open_batches_max(MAX_OPEN_BATCHES);
        for (name, _) in log.states().range::<[u8], _>(from) {
            let Some(id) = name.strip_prefix(work::BATCH_PREFIX) else {
                break;
            };

            // A batch that cannot be reopened counts as ended, so its state is removed.
            if let Some(permit) = server.capacity.fast_batches.try_acquire(total)
                && let Some(progress) = work::get::<BatchProgress>(log, name)
                && progress.last_acked <= progress.last_received
                && progress.ack_interval > 0
            {
                self.put_back(id, FastBatch::new(permit, progress), server, now);
            } else {
                self.unsaved.push(id.into());
            }
        }
    }

    pub(super) fn close_all(&mut self) {
        self.unsaved
            .extend(std::mem::take(&mut self.open).into_keys());
    }

    /// Puts a batch back to wait for its next message, and restarts its timeout.
    pub(in crate::stream) fn put_back(
        &mut self,
        id: &[u8],
        mut batch: FastBatch,
        server: &Server,
        now: u64,
    ) {
        batch.expires_at = server.limits.batch_deadline(now);
        let earliest = self.next_deadline().unwrap_or(u64::MAX);
        self.next_timeout = earliest.min(batch.expires_at);
        self.open.insert(id.into(), batch);
    }

    /// Drops the batches that have timed out.
    pub(super) fn expire_old(&mut self, now: u64) {
        if self.next_deadline().is_some_and(|next| next <= now) {
            let expired = self.open.extract_if(.., |_, batch| batch.expires_at <= now);
            self.unsaved.extend(expired.map(|(id, _)| id));
            let deadlines = self.open.values().map(|batch| batch.expires_at);
            self.next_timeout = deadlines.min().unwrap_or(0);
        }
    }

    /// Returns the earliest time at which a batch may time out.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        (!self.open.is_empty()).then_some(self.next_timeout)
    }
}

impl FastBatch {
    fn new(permit: BatchPermit, progress: BatchProgress) -> FastBatch {
        FastBatch {
            _permit: permit,
            progress,
            expires_at: 0,
            is_saved: true,
        }
    }
}

impl<'a> FastBatchReply<'a> {
    fn parse(reply: &'a [u8]) -> Option<FastBatchReply<'a>> {
        let mut tokens = reply.strip_suffix(SUFFIX)?.rsplit(|byte| *byte == b'.');
        let mut next = || std::str::from_utf8(tokens.next()?).ok();
        let operation: u8 = next()?.parse().ok()?;
        let number: u64 = next()?.parse().ok()?;
        let allows_gaps = match next()? {
            "ok" => true,
            "fail" => false,
            _ => return None,
        };
        let ack_interval = match next()?.parse::<i64>() {
            Ok(ack_interval @ 1..) => ack_interval.unsigned_abs().min(u16::MAX.into()),
            _ => DEFAULT_ACK_INTERVAL,
        };

        // The operation codes are 0 for start, 1 for append, 2 for commit, 3 for end and 4 for
        // ping. Only message 1 can start a batch.
        let operation = match (operation, number) {
            (_, 0 | u64::MAX) => return None,
            (0, 1) | (1, 2..) => Operation::Add,
            (2, _) => Operation::Commit,
            (3, 2..) => Operation::End,
            (4, _) => Operation::Ping,
            _ => return None,
        };
        Some(FastBatchReply {
            batch: next()?.as_bytes(),
            ack_interval,
            allows_gaps,
            number,
            operation,
        })
    }
}

impl AdmissionContext<'_> {
    /// Runs the checks that do not depend on the batch's state, and parses `reply`, which comes
    /// from [`fast_batch_reply`].
    pub(in crate::stream) fn check_fast_reply<'a>(
        &self,
        message: &Publication<'_>,
        reply: &'a [u8],
        publish_headers: &PublishHeaders<'_>,
    ) -> Result<FastBatchReply<'a>, NotAccepted> {
        let parsed_reply = FastBatchReply::parse(reply);
        let operation = parsed_reply.as_ref().map(|parsed| parsed.operation);
        let is_control = matches!(operation, Some(Operation::End | Operation::Ping));
        self.check_batched(message, publish_headers, !is_control)?;

        if !self.config.allow_batched {
            return Err(errors::BATCH_PUBLISH_DISABLED.into());
        }
        let parsed_reply = parsed_reply.ok_or(errors::BATCH_PUBLISH_INVALID_PATTERN)?;
        if parsed_reply.batch.len() > ID_BYTES_MAX {
            Err(errors::BATCH_PUBLISH_INVALID_ID.into())
        } else {
            Ok(parsed_reply)
        }
    }
}

impl FastBatches {
    /// Advances a batch to a new message. Returns `None` if the message should be stored, after
    /// which the caller must call [`FastBatches::handle_store_result`].
    pub(in crate::stream) fn advance(
        &self,
        batch: &mut BatchProgress,
        parsed_reply: &FastBatchReply<'_>,
        client: &mut Notifier<'_>,
    ) -> Option<BatchStatus> {
        let next = batch.last_received + 1;
        let gap = |seq| FastBatchNotice::Gap {
            last_seq: next,
            seq,
        };

        if parsed_reply.operation == Operation::Ping {
            if parsed_reply.number >= next {
                client.notify(&gap(parsed_reply.number + 1));
                if !batch.allows_gaps {
                    return Some(BatchStatus::Ended);
                }
                batch.last_received = parsed_reply.number;
                if self.ack_progress_if_due(batch, client) {
                    return Some(BatchStatus::Open);
                }
            }
            client.acknowledge(batch);
            return Some(BatchStatus::Open);
        }

        if parsed_reply.number != next {
            client.notify(&gap(parsed_reply.number));
            if !(batch.allows_gaps && parsed_reply.number > next) {
                return Some(BatchStatus::Ended);
            }
        }

        if parsed_reply.operation == Operation::End {
            batch.last_received = parsed_reply.number - 1;
            return Some(BatchStatus::Ended);
        }

        batch.last_received = parsed_reply.number;
        if parsed_reply.number == 1 && parsed_reply.operation != Operation::Commit {
            client.acknowledge(batch);
        }
        None
    }

    /// Handles the result of storing a message. `original` is the sequence of a stored message with
    /// the same ID.
    pub(in crate::stream) fn handle_store_result(
        &self,
        batch: &mut BatchProgress,
        parsed_reply: &FastBatchReply<'_>,
        result: Result<Sequence, ApiError>,
        original: Option<Sequence>,
        client: &mut Notifier<'_>,
    ) -> Result<BatchStatus, ApiError> {
        let is_commit = parsed_reply.operation == Operation::Commit;
        // The first message of a batch that allows no gaps. Its outcome is reported like that of a
        // plain publish.
        let is_strict_first = batch.last_received == 1 && !batch.allows_gaps;
        match result {
            Ok(sequence) => batch.last_stored = sequence,
            Err(error) if error == errors::ATOMIC_PUBLISH_DUPLICATE => {
                if is_commit
                    && is_strict_first
                    && let Some(original_sequence) = original
                {
                    return Ok(BatchStatus::Duplicate(original_sequence));
                }
            }
            Err(error) if is_strict_first => return Err(error),
            Err(error) => {
                let failure = failures::from_error(Outcome::RejectedPublish, &error);
                client.replies.failures.add(failure);
                let seq = parsed_reply.number;
                client.notify(&FastBatchNotice::Err { seq, error: &error });
                if !batch.allows_gaps || is_commit {
                    batch.last_received -= 1;
                    return Ok(BatchStatus::Ended);
                }
            }
        }

        if is_commit {
            return Ok(BatchStatus::Ended);
        }
        self.ack_progress_if_due(batch, client);
        Ok(BatchStatus::Open)
    }

    /// Sends a progress ack if one is due. Returns whether it did.
    fn ack_progress_if_due(&self, batch: &mut BatchProgress, client: &mut Notifier<'_>) -> bool {
        let intervals = (batch.last_received - batch.last_acked) / batch.ack_interval;
        if intervals == 0 {
            return false;
        }

        batch.last_acked += intervals * batch.ack_interval;

        // All open batches share one budget of messages in flight.
        let open_count = self.open.len() as u64 + 1;
        let max = (MAX_ACK_INTERVAL / open_count)
            .max(1)
            .min(batch.max_ack_interval);
        batch.ack_interval = if batch.ack_interval < max {
            (2 * batch.ack_interval).min(max)
        } else {
            (batch.ack_interval / 2).max(max)
        };
        client.acknowledge(batch);
        true
    }
}

impl<'a> Notifier<'a> {
    pub(in crate::stream) fn new(core: &'a mut Core, reply: &'a [u8]) -> Notifier<'a> {
        Notifier {
            replies: &mut core.replies,
            log: &core.log,
            reply: if core.config.no_ack { b"" } else { reply },
        }
    }

    fn acknowledge(&mut self, batch: &BatchProgress) {
        self.notify(&FastBatchNotice::Ack {
            seq: batch.last_acked,
            msgs: batch.ack_interval,
        });
    }

    fn notify(&mut self, notice: &FastBatchNotice<'_>) {
        if !self.reply.is_empty() {
            self.replies
                .respond(self.log, self.reply, b"", &json::write(notice));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_subject_says_what_a_message_is() {
        let parsed_reply = |rest: &str| {
            let reply = format!("_INBOX.x.{rest}.$FI");
            FastBatchReply::parse(reply.as_bytes()).map(|parsed_reply| {
                (
                    String::from_utf8_lossy(parsed_reply.batch).into_owned(),
                    parsed_reply.ack_interval,
                    parsed_reply.allows_gaps,
                    parsed_reply.number,
                    parsed_reply.operation,
                )
            })
        };
        let batch = || "b".to_owned();
        let add = Operation::Add;
        assert_eq!(parsed_reply("b.5.ok.1.0"), Some((batch(), 5, true, 1, add)));
        assert_eq!(
            parsed_reply("b.0.fail.2.1"),
            Some((batch(), 10, false, 2, add))
        );
        assert_eq!(
            parsed_reply("b.99999.ok.9.1"),
            Some((batch(), 65535, true, 9, add))
        );
        let commit = Operation::Commit;
        assert_eq!(
            parsed_reply("b.5.ok.1.2"),
            Some((batch(), 5, true, 1, commit))
        );
        for wrong in [
            "b.5.ok.2.0",
            "b.5.ok.1.1",
            "b.5.ok.1.3",
            "b.5.ok.0.4",
            "b.5.ok.1.5",
            "b.5.maybe.1.0",
            "b.5.ok.x.0",
        ] {
            assert_eq!(parsed_reply(wrong), None, "{wrong}");
        }
    }
}
