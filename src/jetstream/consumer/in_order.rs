//! The extra logic of consumers with per-key ordering (docs/decisions/0043). A message's *key* is
//! derived from its subject. A message is *deferred* while it waits behind an earlier message with
//! the same key. *Hot path* of such consumers.
//!
//! Edge cases
//!
//! - Once a message is redelivered to a second worker after the ack wait, the first worker cannot
//!   unblock its key. Its ack settles the message, but the key stays blocked until the second
//!   worker responds or its ack wait expires. The first worker's other responses are ignored.
//! - If a crash loses a delivery that was already recorded, the message is redelivered after its
//!   ack wait.
//! - After a filter change, a blocked key gets all matching messages that follow its in-flight
//!   message. Other keys continue from the cursor.
//! - Resetting the consumer clears its blocked keys.
//! - A pull's `min_pending` is compared with `num_pending` minus `num_deferred`, because a pull
//!   cannot receive a deferred message.
//!
//! The consumer's info has these fields:
//!
//! - `num_deferred` counts the deferred messages, which `num_pending` includes. It is omitted if 0.
//!   A message counts once the consumer has scanned it, which happens only while a client is
//!   requesting messages.
//! - `order_by` has the `pattern`, the number of `blocked_keys` with deferred messages, and up to
//!   ten of them in `longest_blocked`. An entry's `since` is the time of its in-flight message's
//!   first delivery, or of the last restart or leader change.
//! - `ack_floor.stream_seq` is just below the first in-flight or deferred message.
//! - `delivered.stream_seq` is the highest delivered sequence. Earlier ones may still be deferred.
//!
//! Invariants
//! - A message is first delivered only when its key has no other message in flight, and no earlier
//!   one deferred.
//! - Deferred messages that have become deliverable go before new ones, in stream order.
//! - The ack floor is below all pending and deferred messages, and the stream retains both kinds.
//! - A delivery is sent only once its progress record is durable. A crash therefore cannot undo an
//!   ack after the next message of the same key was sent.

use super::ack::Ack;
use super::ack_subject::DeliveryMetadata;
use super::deliver::{RunState, StopReason};
use super::keys::Lingering;
use super::{Consumer, Moment, Removal};
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Sequence};

/// Maximum number of blocked keys listed in a response.
const MAX_LISTED_KEYS: usize = 10;

/// Per-key ordering statistics, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyStats {
    pub deferred: u64,
    /// The number of keys with messages waiting behind one in flight.
    pub blocked: usize,
    pub longest_blocked: Vec<BlockedKey>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedKey {
    /// A filter that matches the key's subjects.
    pub key: String,
    /// The message in flight. `deliveries` is its delivery count, and `since` the wall-clock time
    /// of its first delivery in nanoseconds.
    pub sequence: Sequence,
    pub deliveries: u32,
    pub since: u64,
    pub deferred: u64,
}

impl Consumer {
    /// Whether the consumer uses per-key ordering.
    #[inline]
    pub fn orders_keys(&self) -> bool {
        self.progress.keys().is_some()
    }

    /// Returns the number of deferred messages.
    #[inline]
    pub(super) fn deferred_count(&self) -> u64 {
        self.progress.keys().map_or(0, |keys| keys.deferred())
    }

    /// Returns how many deferred messages can be delivered now.
    #[inline]
    pub(super) fn deliverable_deferred_count(&self) -> u64 {
        self.progress.keys().map_or(0, |keys| keys.deliverable())
    }

    /// Whether any message up to `last` may be deferred.
    #[inline]
    pub(super) fn may_defer_up_to(&self, last: Sequence) -> bool {
        self.progress.keys().is_some_and(|keys| keys.may_defer())
            && self.progress.floor().stream_sequence < last
    }

    /// Whether the messages up to `last` must be removed one by one. That is the case if the
    /// consumer needs their subjects or contents, or if it could not count its losses after a bulk
    /// removal.
    pub fn needs_single_removals(&self, last: Sequence) -> bool {
        self.may_defer_up_to(last)
            || self.orders_keys() && self.pending_up_to(last).next().is_some()
            || !self.can_count_range(last)
    }

    /// Whether a message is deferred. The message must match the filter and its index entry must be
    /// in memory.
    #[inline]
    pub fn is_deferred(&mut self, sequence: Sequence, log: &Log) -> bool {
        self.deferring_key(sequence, log).is_some()
    }

    #[inline]
    fn deferring_key(&mut self, sequence: Sequence, log: &Log) -> Option<u32> {
        if !self.may_defer_up_to(sequence) || sequence >= self.cursor.next() {
            return None;
        }
        self.progress.deferring_key(sequence, log)
    }

    /// Updates the deferred messages before the stream removes a matching, indexed message.
    /// [`Consumer::handle_removal`] must follow.
    #[inline]
    pub fn before_removal(
        &mut self,
        sequence: Sequence,
        removal: Removal,
        log: &Log,
        time: Moment,
    ) {
        if let Some(key) = self.deferring_key(sequence, log) {
            self.progress.remove_deferred(key, sequence, time.now);
            self.count_undelivered(removal.cause(), time);
        }
    }

    /// Whether a queued delivery of this message must be sent even if the message is removed. With
    /// per-key ordering, its key stays busy until a client responds. A delivery that is held for a
    /// commit has used up its pull request, which would get neither a message nor a status.
    #[inline]
    pub fn has_in_flight(&self, sequence: Sequence, has_held_deliveries: bool) -> bool {
        (has_held_deliveries || self.orders_keys())
            && self.progress.pending().get(sequence).is_some()
    }

    /// Returns the next undelivered message whose key is free.
    pub(super) fn next_in_order(
        &mut self,
        now: MonoTime,
        log: &Log,
    ) -> Result<Sequence, StopReason> {
        let slice_end = log.slice_end();
        loop {
            if let Some(sequence) = self.progress.keys().and_then(|keys| keys.first_ready()) {
                return Ok(sequence);
            }
            if log.meter.has_reached(slice_end) {
                return Err(StopReason::Yield(RunState::MoreWork));
            }

            let sequence = self.next_from_cursor(log)?;
            if !log.is_indexed(sequence) {
                return Err(StopReason::Yield(RunState::Reading));
            }
            if !self.progress.defer(sequence, &mut self.cursor, log, now) {
                return Ok(sequence);
            }
        }
    }

    /// Applies an ack to a lingering message, if it refers to one. A lingering message was removed
    /// from the stream while a client was still processing it. Only an ack for the message's last
    /// delivery counts.
    #[inline]
    pub(super) fn ack_lingering(
        &mut self,
        numbers: &DeliveryMetadata,
        ack: &Ack<'_>,
        now: MonoTime,
    ) {
        let sequence = numbers.stream_sequence;
        let lingering = self
            .progress
            .keys()
            .and_then(|keys| keys.lingering(sequence));
        let Some(Lingering { deliveries, until }) = lingering else {
            return;
        };
        if numbers.deliveries < u64::from(deliveries) {
            return;
        }

        // A deadline keeps the message lingering until then. `None` frees its key.
        let deadline = match ack {
            Ack::Other => return,
            Ack::InProgress => Some(until.max(now.after(self.progress.ack_waits().ack_wait))),
            Ack::Disconnected => {
                let grace = self.redelivery.grace;
                Some(grace.map_or(until, |grace| until.min(now.after(grace))))
            }
            Ack::Done | Ack::Nak(_) | Ack::Next(_) | Ack::Terminate(_) => None,
        };
        self.progress.ack_lingering(sequence, deadline, now);
    }

    /// Returns `None` unless the consumer uses per-key ordering.
    pub fn key_stats(&self, time: Moment) -> Option<KeyStats> {
        let keys = self.progress.keys()?;
        let (blocked, longest) = keys.blocked();
        let longest = longest.take(MAX_LISTED_KEYS).map(|key| {
            let entry = self.progress.pending().get(key.sequence);
            BlockedKey {
                key: key.key,
                sequence: key.sequence,
                deliveries: entry.map_or(1, |entry| entry.deliveries),
                since: time.wall_time_of(key.since),
                deferred: key.deferred,
            }
        });
        Some(KeyStats {
            deferred: keys.deferred(),
            blocked,
            longest_blocked: longest.collect(),
        })
    }
}
