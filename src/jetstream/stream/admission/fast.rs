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

use super::{Declined, Target};
use crate::api::{Server, needs_higher_level};
use crate::capacity::BatchPermit;
use crate::errors::{self, ApiError};
use crate::failures;
use crate::json;
use crate::stream::Publication;
use crate::stream::headers::PublishHeaders;
use crate::stream::replies::Replies;
use crate::stream::saved::work;
use serde::Serialize;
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
    /// No batch times out before this time.
    next_end: u64,
    /// The IDs of the batches that have changed or ended since they were last saved.
    unsaved: Vec<Box<[u8]>>,
}

/// The progress of one batch.
#[derive(Debug)]
pub(in crate::stream) struct FastBatch {
    _permit: BatchPermit,
    /// The number, within the batch, of the last message received.
    pub(in crate::stream) last: u64,
    /// The stream sequence of the last message stored.
    pub(in crate::stream) stored: Sequence,
    /// The number, within the batch, of the last message acked to the client.
    told: u64,
    /// The number of messages between two acks.
    every: u64,
    every_max: u64,
    gaps_are_fine: bool,
    /// When the batch times out, unless another message arrives.
    ends: u64,
    is_saved: bool,
}

/// A batch as saved in the log: `last_received`, `last_stored`, `last_acked`, `ack_interval`,
/// `max_ack_interval` and `allows_gaps`.
type SavedBatch = (u64, Sequence, u64, u64, u64, bool);

/// The parsed reply subject of a fast batch message.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::stream) struct FastBatchReply<'a> {
    pub(in crate::stream) batch: &'a [u8],
    every: u64,
    gaps_are_fine: bool,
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
pub(in crate::stream) enum Next {
    Open,
    Over,
    /// The batch's only message was a duplicate of the message with this sequence.
    Duplicate(Sequence),
}

/// Sends notices to the client of a batch.
pub(in crate::stream) struct Notifier<'a> {
    pub(in crate::stream) replies: &'a mut Replies,
    pub(in crate::stream) log: &'a Log,
    /// The reply subject, or empty if the stream sends no acks.
    pub(in crate::stream) to: &'a [u8],
}

/// Limits on the open batches of a stream, on the length of a batch ID, and on the ack interval, as
/// in nats-server. The configuration may override the first.
const OPEN_MAX: u64 = 1000;
const ID_BYTES_MAX: usize = 64;
const EVERY_MAX: u64 = 500;

/// The default number of messages between acks.
const EVERY: u64 = 10;

/// Returns the reply subject that describes a fast batch message, or `None` for any other message.
#[inline]
pub(in crate::stream) fn reply_of<'a>(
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
    pub(in crate::stream) fn batch_for(
        &mut self,
        server: &Server,
        message: &Publication<'_>,
        tag: &FastBatchReply<'_>,
    ) -> Result<FastBatch, ApiError> {
        let mut batch = match self.open.remove(tag.batch) {
            Some(batch) => batch,
            None if tag.number != 1 || tag.operation == Operation::Ping => {
                return Err(errors::BATCH_PUBLISH_UNKNOWN_ID);
            }
            None => self
                .begin(server, tag)
                .ok_or(errors::BATCH_PUBLISH_TOO_MANY)?,
        };
        if std::mem::take(&mut batch.is_saved) {
            self.unsaved.push(tag.batch.into());
        }
        if needs_higher_level(message.headers) {
            Err(errors::REQUIRED_API_LEVEL)
        } else {
            Ok(batch)
        }
    }

    /// Starts a batch. Returns `None` if too many are open.
    fn begin(&self, server: &Server, tag: &FastBatchReply<'_>) -> Option<FastBatch> {
        let (per_stream, total) = server.limits.open_batches(OPEN_MAX);
        if self.open.len() as u64 >= per_stream {
            return None;
        }
        Some(FastBatch {
            _permit: server.capacity.fast_batches.open(total)?,
            last: 0,
            stored: 0,
            told: 0,
            // If other batches are open, a new one starts slowly.
            every: if self.open.is_empty() {
                tag.every.min(EVERY_MAX)
            } else {
                1
            },
            every_max: tag.every,
            gaps_are_fine: tag.gaps_are_fine,
            ends: 0,
            is_saved: true,
        })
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
        let Some(it) = self.open.get_mut(id) else {
            return work::remove(log, &name);
        };
        it.is_saved = true;
        if log.is_replicated() {
            let saved: SavedBatch = (
                it.last,
                it.stored,
                it.told,
                it.every,
                it.every_max,
                it.gaps_are_fine,
            );
            work::put(log, &name, &saved);
        }
    }

    /// Reopens the batches of the previous leader.
    pub(in crate::stream) fn restore(&mut self, log: &Log, server: &Server, now: u64) {
        let from = (Bound::Included(work::BATCH_PREFIX), Bound::Unbounded);
        let (_, total) = server.limits.open_batches(OPEN_MAX);
        for (name, _) in log.states().range::<[u8], _>(from) {
            let Some(id) = name.strip_prefix(work::BATCH_PREFIX) else {
                break;
            };
            let saved = work::get::<SavedBatch>(log, name);
            let saved = saved.filter(|(last, _, told, every, ..)| told <= last && *every > 0);
            let Some((saved, permit)) = saved.zip(server.capacity.fast_batches.open(total)) else {
                self.unsaved.push(id.into());
                continue;
            };
            let (last, stored, told, every, every_max, gaps_are_fine) = saved;
            let batch = FastBatch {
                _permit: permit,
                last,
                stored,
                told,
                every,
                every_max,
                gaps_are_fine,
                ends: 0,
                is_saved: true,
            };
            self.put(id, batch, server, now);
        }
    }

    pub(super) fn close_all(&mut self) {
        self.unsaved
            .extend(std::mem::take(&mut self.open).into_keys());
    }

    /// Puts a batch back to wait for its next message, and restarts its timeout.
    pub(in crate::stream) fn put(
        &mut self,
        id: &[u8],
        mut batch: FastBatch,
        server: &Server,
        now: u64,
    ) {
        batch.ends = server.limits.batch_end(now);
        self.next_end = self.next_time().unwrap_or(u64::MAX).min(batch.ends);
        self.open.insert(id.into(), batch);
    }

    /// Drops the batches that have timed out.
    pub(super) fn expire_old(&mut self, now: u64) {
        if self.next_time().is_some_and(|next| next <= now) {
            let old = self.open.extract_if(.., |_, batch| batch.ends <= now);
            self.unsaved.extend(old.map(|(id, _)| id));
            let ends = self.open.values().map(|batch| batch.ends);
            self.next_end = ends.min().unwrap_or(0);
        }
    }

    /// Returns the earliest time at which a batch may time out.
    pub(super) fn next_time(&self) -> Option<u64> {
        (!self.open.is_empty()).then_some(self.next_end)
    }
}

impl<'a> FastBatchReply<'a> {
    fn read(reply: &'a [u8]) -> Option<FastBatchReply<'a>> {
        let mut tokens = reply.strip_suffix(SUFFIX)?.rsplit(|byte| *byte == b'.');
        let mut next = || std::str::from_utf8(tokens.next()?).ok();
        let operation: u8 = next()?.parse().ok()?;
        let number: u64 = next()?.parse().ok()?;
        let gaps_are_fine = match next()? {
            "ok" => true,
            "fail" => false,
            _ => return None,
        };
        let every = match next()?.parse::<i64>() {
            Ok(every @ 1..) => every.unsigned_abs().min(u16::MAX.into()),
            _ => EVERY,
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
            every,
            gaps_are_fine,
            number,
            operation,
        })
    }
}

impl Target<'_> {
    /// Runs the checks that do not depend on the batch's state, and parses `reply`, which comes
    /// from [`reply_of`].
    pub(in crate::stream) fn tag_of<'a>(
        &self,
        message: &Publication<'_>,
        reply: &'a [u8],
        publish_headers: &PublishHeaders<'_>,
    ) -> Result<FastBatchReply<'a>, Declined> {
        let tag = FastBatchReply::read(reply);
        let steers =
            |tag: &FastBatchReply<'_>| matches!(tag.operation, Operation::End | Operation::Ping);
        self.check_batched(message, publish_headers, !tag.as_ref().is_some_and(steers))?;
        if !self.config.allow_batched {
            return Err(errors::BATCH_PUBLISH_DISABLED.into());
        }
        let tag = tag.ok_or(errors::BATCH_PUBLISH_INVALID_PATTERN)?;
        if tag.batch.len() > ID_BYTES_MAX {
            Err(errors::BATCH_PUBLISH_INVALID_ID.into())
        } else {
            Ok(tag)
        }
    }
}

impl FastBatches {
    /// Advances a batch to a new message. Returns `None` if the message should be stored, after
    /// which the caller must call [`FastBatches::settle`].
    pub(in crate::stream) fn advance(
        &self,
        batch: &mut FastBatch,
        tag: &FastBatchReply<'_>,
        client: &mut Notifier<'_>,
    ) -> Option<Next> {
        let next = batch.last + 1;
        let gap = |seq| FastBatchNotice::Gap {
            last_seq: next,
            seq,
        };
        if tag.operation == Operation::Ping {
            if tag.number >= next {
                client.notify(&gap(tag.number + 1));
                if !batch.gaps_are_fine {
                    return Some(Next::Over);
                }
                batch.last = tag.number;
                if self.ack_progress_if_due(batch, client) {
                    return Some(Next::Open);
                }
            }
            client.acknowledge(batch);
            return Some(Next::Open);
        }
        if tag.number != next {
            client.notify(&gap(tag.number));
            if !(batch.gaps_are_fine && tag.number > next) {
                return Some(Next::Over);
            }
        }
        if tag.operation == Operation::End {
            batch.last = tag.number - 1;
            return Some(Next::Over);
        }
        batch.last = tag.number;
        if tag.number == 1 && tag.operation != Operation::Commit {
            client.acknowledge(batch);
        }
        None
    }

    /// Handles the result of storing a message. `original` is the sequence of a stored message with
    /// the same ID.
    pub(in crate::stream) fn settle(
        &self,
        batch: &mut FastBatch,
        tag: &FastBatchReply<'_>,
        stored: Result<Sequence, ApiError>,
        original: Option<Sequence>,
        client: &mut Notifier<'_>,
    ) -> Result<Next, ApiError> {
        let is_commit = tag.operation == Operation::Commit;
        // The first message of a batch that allows no gaps. Its outcome is reported like that of a
        // plain publish.
        let is_strict_first = batch.last == 1 && !batch.gaps_are_fine;
        match stored {
            Ok(sequence) => batch.stored = sequence,
            Err(error) if error == errors::ATOMIC_PUBLISH_DUPLICATE => {
                if let Some(first) = original.filter(|_| is_commit && is_strict_first) {
                    return Ok(Next::Duplicate(first));
                }
            }
            Err(error) if is_strict_first => return Err(error),
            Err(error) => {
                let failure = failures::of_error(Outcome::RefusedPublish, &error);
                client.replies.failures.add(failure);
                let seq = tag.number;
                client.notify(&FastBatchNotice::Err { seq, error: &error });
                if !batch.gaps_are_fine || is_commit {
                    batch.last -= 1;
                    return Ok(Next::Over);
                }
            }
        }
        if is_commit {
            return Ok(Next::Over);
        }
        self.ack_progress_if_due(batch, client);
        Ok(Next::Open)
    }

    /// Sends a progress ack if one is due. Returns whether it did.
    fn ack_progress_if_due(&self, batch: &mut FastBatch, client: &mut Notifier<'_>) -> bool {
        let steps = (batch.last - batch.told) / batch.every;
        if steps == 0 {
            return false;
        }
        batch.told += steps * batch.every;
        // All open batches share one budget of messages in flight.
        let open = self.open.len() as u64 + 1;
        let max = (EVERY_MAX / open).max(1).min(batch.every_max);
        batch.every = if batch.every < max {
            (2 * batch.every).min(max)
        } else {
            (batch.every / 2).max(max)
        };
        client.acknowledge(batch);
        true
    }
}

impl Notifier<'_> {
    fn acknowledge(&mut self, batch: &FastBatch) {
        self.notify(&FastBatchNotice::Ack {
            seq: batch.told,
            msgs: batch.every,
        });
    }

    fn notify(&mut self, notice: &FastBatchNotice<'_>) {
        if !self.to.is_empty() {
            self.replies
                .answer(self.log, self.to, b"", &json::write(notice));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_subject_says_what_a_message_is() {
        let tag = |rest: &str| {
            let reply = format!("_INBOX.x.{rest}.$FI");
            FastBatchReply::read(reply.as_bytes()).map(|tag| {
                (
                    String::from_utf8_lossy(tag.batch).into_owned(),
                    tag.every,
                    tag.gaps_are_fine,
                    tag.number,
                    tag.operation,
                )
            })
        };
        let batch = || "b".to_owned();
        let add = Operation::Add;
        assert_eq!(tag("b.5.ok.1.0"), Some((batch(), 5, true, 1, add)));
        assert_eq!(tag("b.0.fail.2.1"), Some((batch(), 10, false, 2, add)));
        assert_eq!(tag("b.99999.ok.9.1"), Some((batch(), 65535, true, 9, add)));
        let commit = Operation::Commit;
        assert_eq!(tag("b.5.ok.1.2"), Some((batch(), 5, true, 1, commit)));
        for wrong in [
            "b.5.ok.2.0",
            "b.5.ok.1.1",
            "b.5.ok.1.3",
            "b.5.ok.0.4",
            "b.5.ok.1.5",
            "b.5.maybe.1.0",
            "b.5.ok.x.0",
        ] {
            assert_eq!(tag(wrong), None, "{wrong}");
        }
    }
}
