//! The progress of a consumer with per-key ordering. A message is *deferred* while it waits behind
//! an earlier one with the same key. A message *lingers* if the stream removes it while a client is
//! still processing it. *Hot path* of such consumers.

use super::Progress;
use super::records::Recorder;
use crate::consumer::cursor::{Cursor, Lookahead};
use crate::consumer::delivery::{BatchOutcome, MessageSource};
use crate::consumer::keys::{KeyLookup, Keys};
use crate::consumer::pending::Unacked;
use crate::consumer::{RunState, SequencePair};
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Sequence, Stored};

/// Maximum number of messages that one batch defers.
const DEFERRED_PER_BATCH: u64 = 1024;
/// Maximum number of lingering messages that expire in one slice (bounded unit of work).
const EXPIRIES_PER_SLICE: usize = 256;

/// The `MessageSource` of a batch with per-key ordering. It yields the deliverable deferred
/// messages, and then new messages whose keys are free. It defers the others as it passes them.
pub(in crate::consumer) struct InOrderSource<'a> {
    keys: &'a mut Keys,
    recorder: &'a mut Recorder,
    log: &'a Log,
    now: MonoTime,
    deferred_cursor: trunkline_log::Cursor<'a>,
    lookahead: Lookahead<'a>,
    /// The key lookup of the peeked message. `None` if that message comes from a key's backlog of
    /// deferred messages.
    lookup: Option<KeyLookup>,
    pub(in crate::consumer) outcome: BatchOutcome,
}

impl InOrderSource<'_> {
    fn advance(&mut self, sequence: Sequence) {
        self.outcome.advanced_count += 1;
        self.outcome.last = sequence;
        self.recorder.mark_dirty(self.now);
    }
}

impl<'a> MessageSource<'a> for InOrderSource<'a> {
    #[inline]
    fn peek(&mut self) -> Option<Stored<'a>> {
        // Deferred messages that have become deliverable go first.
        if let Some(sequence) = self.keys.first_ready() {
            self.lookup = None;
            self.deferred_cursor.seek(sequence);
            let message = self.deferred_cursor.next()?;
            return (message.sequence == sequence).then_some(message);
        }

        while self.outcome.advanced_count < DEFERRED_PER_BATCH {
            let Some(message) = self.lookahead.next() else {
                self.outcome.searched_to = self.lookahead.searched_to();
                break;
            };
            let cost = cost::OPERATION + message.subject.len() / cost::SUBJECT_BYTES;
            self.log.meter.count(cost);

            match self.keys.look_up(message.subject) {
                // A message is not deferred before it is durable.
                KeyLookup::Busy(_)
                    if self.log.position_of(message.sequence) > self.log.durable() =>
                {
                    break;
                }
                KeyLookup::Busy(slot) => self.keys.defer(slot, message.sequence),
                lookup => {
                    self.lookup = Some(lookup);
                    return Some(message);
                }
            }
            self.advance(message.sequence);
        }
        None
    }

    #[inline]
    fn consume(&mut self, sequence: Sequence) {
        match self.lookup {
            Some(lookup) => {
                self.keys.record_delivery(lookup, sequence, self.now);
                self.advance(sequence);
            }
            None => {
                self.keys.deliver_ready(self.now);
                self.outcome.deferred_count += 1;
            }
        }
    }
}

impl Progress {
    /// Returns the source for a delivery batch, or gives `lookahead` back if the consumer has no
    /// per-key ordering.
    #[inline]
    #[expect(clippy::result_large_err, reason = "the other variant holds it too")]
    pub(in crate::consumer) fn in_order_source<'a>(
        &'a mut self,
        lookahead: Lookahead<'a>,
        log: &'a Log,
        now: MonoTime,
    ) -> Result<InOrderSource<'a>, Lookahead<'a>> {
        let Some(keys) = &mut self.keys else {
            return Err(lookahead);
        };
        Ok(InOrderSource {
            keys,
            recorder: &mut self.recorder,
            log,
            now,
            deferred_cursor: log.read_from(0),
            lookahead,
            lookup: None,
            outcome: BatchOutcome::default(),
        })
    }

    /// Does one slice of finding the keys and counting their deferred messages.
    #[cold]
    pub(in crate::consumer) fn prepare_keys(&mut self, cursor: &Cursor, log: &Log) -> RunState {
        let Some(keys) = self.keys.as_mut().filter(|keys| !keys.is_prepared()) else {
            return RunState::Idle;
        };

        let is_pending = |sequence| self.pending.get(sequence).is_some();
        let state = keys.prepare(cursor.filter(), cursor.next(), log, is_pending);
        if state == RunState::Idle {
            self.raise_floor();
        }
        state
    }

    /// Frees the keys of lingering messages that have timed out, and does one slice of the search
    /// for deferred messages.
    pub(in crate::consumer) fn maintain_keys(
        &mut self,
        cursor: &Cursor,
        is_short_of_memory: bool,
        log: &Log,
        now: MonoTime,
    ) -> RunState {
        let Some(keys) = &mut self.keys else {
            return RunState::Idle;
        };
        keys.set_short_of_memory(is_short_of_memory);

        for _ in 0..EXPIRIES_PER_SLICE {
            let Some((_, sequence)) = keys.first_lingering().filter(|(end, _)| *end <= now) else {
                break;
            };
            keys.handle_client_response(sequence, None);
            self.recorder.mark_dirty(now);
        }

        keys.refill(cursor.filter(), cursor.next(), log)
    }

    /// Raises the ack floor after a search has found where the deferred messages start, or after
    /// deliveries have skipped removed messages. A restart computes the same floor, so no record is
    /// needed.
    pub(in crate::consumer) fn raise_floor(&mut self) {
        if self.floor.consumer_sequence > 0 || self.pending.is_empty() {
            self.update_floor();
        }
    }

    /// Defers the cursor's next message if its key is busy. Returns whether it did.
    pub(in crate::consumer) fn defer(
        &mut self,
        sequence: Sequence,
        cursor: &mut Cursor,
        log: &Log,
        now: MonoTime,
    ) -> bool {
        let keys = self.keys.as_mut().expect("the consumer orders keys");
        let KeyLookup::Busy(slot) = keys.look_up_stored(sequence, log) else {
            return false;
        };
        keys.defer(slot, sequence);
        cursor.advance(sequence);
        self.recorder.mark_dirty(now);
        true
    }

    /// Returns the slot of the key in whose backlog a message waits, if any. The message must
    /// precede the cursor and match the filter, and its index entry must be in memory.
    #[inline]
    pub(in crate::consumer) fn deferring_key(
        &mut self,
        sequence: Sequence,
        log: &Log,
    ) -> Option<u32> {
        self.keys.as_mut()?.deferring_key(sequence, log)
    }

    /// Handles the stream's removal of a message that this key defers.
    pub(in crate::consumer) fn remove_deferred(
        &mut self,
        key_slot: u32,
        sequence: Sequence,
        now: MonoTime,
    ) {
        let keys = self.keys.as_mut().expect("a key defers the message");
        keys.remove_deferred(key_slot, sequence);
        self.update_floor();
        self.recorder.mark_dirty(now);
    }

    /// Marks a message's key as busy at its first delivery. Returns whether the message was
    /// deferred.
    pub(in crate::consumer) fn acquire_key(
        &mut self,
        sequence: Sequence,
        log: &Log,
        now: MonoTime,
    ) -> bool {
        let Some(keys) = &mut self.keys else {
            return false;
        };
        let was_deferred = keys.first_ready() == Some(sequence);
        if was_deferred {
            keys.deliver_ready(now);
        } else {
            let lookup = keys.look_up_stored(sequence, log);
            keys.record_delivery(lookup, sequence, now);
        }
        self.recorder.mark_dirty(now);
        was_deferred
    }

    /// Skips a message that was due for its first delivery but cannot be read.
    pub(in crate::consumer) fn skip_unreadable(&mut self, sequence: Sequence, cursor: &mut Cursor) {
        match &mut self.keys {
            Some(keys) if keys.first_ready() == Some(sequence) => {
                keys.skip_ready();
                self.update_floor();
            }
            _ => cursor.advance(sequence),
        }
    }

    /// Handles a worker's response for a lingering message. The message holds its key until
    /// `deadline`. If that is `None`, the key is freed.
    pub(in crate::consumer) fn ack_lingering(
        &mut self,
        sequence: Sequence,
        deadline: Option<MonoTime>,
        now: MonoTime,
    ) {
        if let Some(keys) = &mut self.keys
            && keys.handle_client_response(sequence, deadline)
        {
            self.recorder.mark_dirty(now);
        }
    }

    /// Makes a message linger. It is no longer pending, but its key stays busy, because its worker
    /// may still be processing it.
    pub(super) fn linger(&mut self, entry: &Unacked, now: MonoTime) {
        if let Some(keys) = &mut self.keys
            && let Some(deadline) = entry.ack_deadline(&self.ack_waits)
        {
            keys.linger(entry.sequence, entry.deliveries, deadline);
            // Once the message is removed, a restart cannot derive which key it holds.
            self.recorder.mark_urgent(now);
        }
    }

    /// Computes the ack floor. Messages are delivered out of stream order, so its two sequences may
    /// come from different messages.
    pub(super) fn floor_in_order(&self, keys: &Keys) -> SequencePair {
        let first_pending = self.pending.first().map(|entry| entry.sequence);
        let heads = [first_pending, keys.min_deferred_without_pending()];
        let first = heads.into_iter().flatten().min();
        let first_delivery = self.pending.first_consumer_sequence();

        let below = |first: Option<u64>, last: u64| match first {
            Some(first) => first.saturating_sub(1).min(last),
            None => last,
        };
        SequencePair {
            stream_sequence: below(first, self.delivered.stream_sequence),
            consumer_sequence: below(first_delivery, self.delivered.consumer_sequence),
        }
    }
}
