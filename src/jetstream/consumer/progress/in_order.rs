//! The progress of a consumer with per-key ordering. A message is *deferred* while it waits behind
//! an earlier one with the same key. A message *lingers* if the stream removes it while a client is
//! still processing it. *Hot path* of such consumers.

use super::Progress;
use super::records::Recorder;
use crate::consumer::cursor::{Ahead, Cursor};
use crate::consumer::delivery::{Outcome, Source};
use crate::consumer::keys::{KeyLookup, Keys};
use crate::consumer::pending::Unacked;
use crate::consumer::{Rest, SequencePair};
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Sequence, Stored};

/// Maximum number of messages that one batch defers.
const DEFERRED_PER_BATCH: u64 = 1024;
/// Maximum number of lingering messages that expire in one slice (bounded unit of work).
const EXPIRIES_PER_SLICE: usize = 256;

/// The `Source` of a batch with per-key ordering. It yields the deliverable deferred messages, and
/// then new messages whose keys are free. It defers the others as it passes them.
pub(in crate::consumer) struct InOrder<'a> {
    keys: &'a mut Keys,
    recorder: &'a mut Recorder,
    log: &'a Log,
    now: Now,
    deferred: trunkline_log::Cursor<'a>,
    ahead: Ahead<'a>,
    /// The key lookup of the peeked message. `None` if that message comes from a key's backlog of
    /// deferred messages.
    turn: Option<KeyLookup>,
    pub(in crate::consumer) outcome: Outcome,
}

impl InOrder<'_> {
    fn pass(&mut self, sequence: Sequence) {
        self.outcome.passed += 1;
        self.outcome.last = sequence;
        self.recorder.changed(self.now);
    }
}

impl<'a> Source<'a> for InOrder<'a> {
    #[inline]
    fn offer(&mut self) -> Option<Stored<'a>> {
        if let Some(sequence) = self.keys.first_ready() {
            self.turn = None;
            self.deferred.seek(sequence);
            return self.deferred.next().filter(|it| it.sequence == sequence);
        }
        while self.outcome.passed < DEFERRED_PER_BATCH {
            let Some(message) = self.ahead.next() else {
                self.outcome.searched_to = self.ahead.searched_to();
                break;
            };
            let work = price::OPERATION + message.subject.len() / price::SUBJECT_BYTES;
            self.log.meter.count(work);
            match self.keys.look_up(message.subject) {
                // A message is not deferred before it is durable.
                KeyLookup::Busy(_)
                    if self.log.position_of(message.sequence) > self.log.durable() =>
                {
                    break;
                }
                KeyLookup::Busy(slot) => self.keys.defer(slot, message.sequence),
                turn => {
                    self.turn = Some(turn);
                    return Some(message);
                }
            }
            self.pass(message.sequence);
        }
        None
    }

    #[inline]
    fn taken(&mut self, sequence: Sequence) {
        match self.turn {
            Some(turn) => {
                self.keys.delivered(turn, sequence, self.now);
                self.pass(sequence);
            }
            None => {
                self.keys.deliver_ready(self.now);
                self.outcome.late += 1;
            }
        }
    }
}

impl Progress {
    /// Returns the source for a delivery batch, or gives `ahead` back if the consumer has no
    /// per-key ordering.
    #[inline]
    #[expect(clippy::result_large_err, reason = "the other variant holds it too")]
    pub(in crate::consumer) fn in_order<'a>(
        &'a mut self,
        ahead: Ahead<'a>,
        log: &'a Log,
        now: Now,
    ) -> Result<InOrder<'a>, Ahead<'a>> {
        let Some(keys) = &mut self.keys else {
            return Err(ahead);
        };
        Ok(InOrder {
            keys,
            recorder: &mut self.recorder,
            log,
            now,
            deferred: log.read_from(0),
            ahead,
            turn: None,
            outcome: Outcome::default(),
        })
    }

    /// Does one slice of finding the keys and counting their deferred messages.
    #[cold]
    pub(in crate::consumer) fn prepare_keys(&mut self, cursor: &Cursor, log: &Log) -> Rest {
        let Some(keys) = self.keys.as_mut().filter(|keys| !keys.is_prepared()) else {
            return Rest::Idle;
        };
        let is_pending = |sequence| self.pending.get(sequence).is_some();
        let rest = keys.prepare(cursor.filter(), cursor.next(), log, is_pending);
        if rest == Rest::Idle {
            self.raise_floor();
        }
        rest
    }

    /// Frees the keys of lingering messages that have timed out, and does one slice of the search
    /// for deferred messages.
    pub(in crate::consumer) fn maintain_keys(
        &mut self,
        cursor: &Cursor,
        is_short_of_memory: bool,
        log: &Log,
        now: Now,
    ) -> Rest {
        let Some(keys) = &mut self.keys else {
            return Rest::Idle;
        };
        keys.set_short_of_memory(is_short_of_memory);
        for _ in 0..EXPIRIES_PER_SLICE {
            let Some((_, sequence)) = keys.first_lingering().filter(|(end, _)| *end <= now) else {
                break;
            };
            keys.answered(sequence, None);
            self.recorder.changed(now);
        }
        keys.refill(cursor.filter(), cursor.next(), log)
    }

    /// Raises the ack floor after a search has found where the deferred messages start, or after
    /// deliveries have skipped removed messages. A restart computes the same floor, so no record is
    /// needed.
    pub(in crate::consumer) fn raise_floor(&mut self) {
        if self.floor.consumer_sequence > 0 || self.pending.is_empty() {
            self.move_floor();
        }
    }

    /// Defers the cursor's next message if its key is busy. Returns whether it did.
    pub(in crate::consumer) fn defer(
        &mut self,
        sequence: Sequence,
        cursor: &mut Cursor,
        log: &Log,
        now: Now,
    ) -> bool {
        let keys = self.keys.as_mut().expect("the consumer orders keys");
        let KeyLookup::Busy(slot) = keys.look_up_stored(sequence, log) else {
            return false;
        };
        keys.defer(slot, sequence);
        cursor.pass(sequence);
        self.recorder.changed(now);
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
        self.keys.as_mut()?.deferring(sequence, log)
    }

    /// Handles the stream's removal of a message that this key defers.
    pub(in crate::consumer) fn remove_deferred(&mut self, key: u32, sequence: Sequence, now: Now) {
        let keys = self.keys.as_mut().expect("a key defers the message");
        keys.remove_deferred(key, sequence);
        self.move_floor();
        self.recorder.changed(now);
    }

    /// Marks a message's key as busy at its first delivery. Returns whether the message was
    /// deferred.
    pub(in crate::consumer) fn hold_key(
        &mut self,
        sequence: Sequence,
        log: &Log,
        now: Now,
    ) -> bool {
        let Some(keys) = &mut self.keys else {
            return false;
        };
        let was_deferred = keys.first_ready() == Some(sequence);
        if was_deferred {
            keys.deliver_ready(now);
        } else {
            let turn = keys.look_up_stored(sequence, log);
            keys.delivered(turn, sequence, now);
        }
        self.recorder.changed(now);
        was_deferred
    }

    /// Skips a message that was due for its first delivery but cannot be read.
    pub(in crate::consumer) fn pass_over(&mut self, sequence: Sequence, cursor: &mut Cursor) {
        match &mut self.keys {
            Some(keys) if keys.first_ready() == Some(sequence) => {
                keys.skip_ready();
                self.move_floor();
            }
            _ => cursor.pass(sequence),
        }
    }

    /// Handles a worker's response for a lingering message. The message holds its key until
    /// `deadline`. If that is `None`, the key is freed.
    pub(in crate::consumer) fn answer_for_lingering(
        &mut self,
        sequence: Sequence,
        ends_at: Option<Now>,
        now: Now,
    ) {
        if (self.keys.as_mut()).is_some_and(|keys| keys.answered(sequence, ends_at)) {
            self.recorder.changed(now);
        }
    }

    /// Makes a message linger. It is no longer pending, but its key stays busy, because its worker
    /// may still be processing it.
    pub(super) fn hold_key_for_worker(&mut self, entry: &Unacked, now: Now) {
        if let Some(keys) = &mut self.keys
            && let Some(ends_at) = entry.ack_deadline(&self.waits)
        {
            keys.linger(entry.sequence, entry.deliveries, ends_at);
            // Once the message is removed, a restart cannot derive which key it holds.
            self.recorder.changed_urgently(now);
        }
    }

    /// Computes the ack floor. Messages are delivered out of stream order, so its two sequences may
    /// come from different messages.
    pub(super) fn floor_in_order(&self, keys: &Keys) -> SequencePair {
        let pending = self.pending.first().map(|entry| entry.sequence);
        let first = [pending, keys.first_unpinned()].into_iter().flatten().min();
        let below = |first: Option<u64>, last: u64| match first {
            Some(first) => first.saturating_sub(1).min(last),
            None => last,
        };
        SequencePair {
            stream_sequence: below(first, self.delivered.stream_sequence),
            consumer_sequence: below(
                self.pending.first_consumer_sequence(),
                self.delivered.consumer_sequence,
            ),
        }
    }
}
