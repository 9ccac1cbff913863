//! The consumer state that survives a restart: the ack floor, the pending and given-up messages,
//! and the keys of per-key ordering. *Hot path.*
//!
//! The fields are private, and every method that changes one also schedules a *record*: a write of
//! the progress to the log. A caller therefore cannot change the progress and forget to persist it.
//!
//! | file | purpose |
//! |---|---|
//! | `settling` | the ways in which a message stops being pending, and the resulting ack floor |
//! | `in_order` | the same for a consumer with per-key ordering |
//! | `ledger` | counts how many messages ended in each way |
//! | `records` | when the progress is written to the log, and how it is restored |

mod in_order;
mod ledger;
mod records;
mod settling;

pub(super) use ledger::{Ending, Ledger, Recount};
pub(super) use records::Record;
pub(super) use settling::{AckedRange, Worker};

use super::cursor::Cursor;
use super::delivery::Sequences;
use super::keys::Keys;
use super::pending::{AckWaits, Pending};
use super::{Moment, SequencePair, SequenceSet};
use records::Recorder;
use trunkline_base::clock::Now;
use trunkline_log::Sequence;

#[derive(Debug)]
pub(super) struct Progress {
    delivered: SequencePair,
    floor: SequencePair,
    pending: Pending,
    waits: AckWaits,
    /// Messages that reached `max_deliver`. A work queue or interest stream keeps them until they
    /// are removed manually.
    given_up: SequenceSet,
    /// Clients may still hold messages before this sequence, delivered before a reset.
    reset_from: Sequence,
    /// `None` unless the consumer uses per-key ordering.
    keys: Option<Box<Keys>>,
    recorder: Recorder,
    ledger: Ledger,
}

/// Accessors.
impl Progress {
    #[inline]
    pub(super) fn delivered(&self) -> SequencePair {
        self.delivered
    }

    #[inline]
    pub(super) fn floor(&self) -> SequencePair {
        self.floor
    }

    #[inline]
    pub(super) fn pending(&self) -> &Pending {
        &self.pending
    }

    #[inline]
    pub(super) fn waits(&self) -> &AckWaits {
        &self.waits
    }

    #[inline]
    pub(super) fn given_up(&self) -> &SequenceSet {
        &self.given_up
    }

    #[inline]
    pub(super) fn reset_from(&self) -> Sequence {
        self.reset_from
    }

    #[inline]
    pub(super) fn keys(&self) -> Option<&Keys> {
        self.keys.as_deref()
    }

    #[inline]
    pub(super) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// For counting undelivered messages. The ledger tracks by itself when it must be saved.
    #[inline]
    pub(super) fn ledger_mut(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.pending.bytes() + self.given_up.bytes() + self.keys().map_or(0, Keys::bytes)
    }
}

/// Construction, reset and reconfiguration.
impl Progress {
    pub(super) fn new(keys: Option<Box<Keys>>, time: Moment) -> Progress {
        Progress {
            delivered: SequencePair::default(),
            floor: SequencePair::default(),
            pending: Pending::default(),
            waits: AckWaits::default(),
            given_up: SequenceSet::default(),
            reset_from: 0,
            keys,
            recorder: Recorder::new(time),
            ledger: Ledger::new(time),
        }
    }

    /// Moves the positions to just before `next`, the start that the cursor has resolved, unless
    /// the log already has a record of them.
    pub(super) fn start_before(&mut self, next: Sequence) {
        if self.recorder.is_new() {
            self.delivered.stream_sequence = next.saturating_sub(1);
            self.floor.stream_sequence = next.saturating_sub(1);
        }
    }

    /// Discards all delivery state, and restarts the cursor at `next`.
    pub(super) fn reset(&mut self, next: Sequence, cursor: &mut Cursor, now: Now) {
        self.pending = Pending::default();
        self.given_up.clear();
        self.reset_from = self.reset_from.max(cursor.next());
        cursor.restart(next);
        self.keys = self
            .keys
            .take()
            .map(|keys| keys.renewed(cursor.lasts_end()));
        self.delivered = SequencePair {
            consumer_sequence: 0,
            stream_sequence: next - 1,
        };
        self.floor = self.delivered;
        self.record_whole(now);
    }

    pub(super) fn set_waits(&mut self, waits: AckWaits) {
        let has_other_steps = waits.steps.len() != self.waits.steps.len();
        self.waits = waits;
        if has_other_steps {
            self.pending.sort(&self.waits);
        }
    }

    /// Handles a filter change. No record lists the messages that the old filter skipped.
    pub(super) fn follow_filter(&mut self, now: Now) {
        if let Some(keys) = &mut self.keys {
            keys.follow_filter();
        }
        self.recorder.changed(now);
    }
}

/// Deliveries and redelivery timers.
impl Progress {
    /// Records one delivery. `deliveries` is the delivery count, or `None` if no ack is expected.
    pub(super) fn record_delivery(
        &mut self,
        sequence: Sequence,
        deliveries: Option<u32>,
        now: Now,
    ) {
        self.advance(1, sequence, now);
        let consumer_sequence = self.delivered.consumer_sequence;
        match deliveries {
            Some(deliveries) => {
                let before = self.pending.len();
                (self.pending).delivered(sequence, consumer_sequence, deliveries, now, &self.waits);
                // The pending set did not grow, so the message was already in it.
                if self.pending.len() == before {
                    self.ledger.delivered_again();
                }
            }
            None => {
                self.ledger.ended(Ending::Acknowledged, 1);
                self.follow_deliveries();
            }
        }
    }

    /// Records a first delivery that happened before the restart, which the ledger does not count.
    pub(super) fn recall_delivery(&mut self, sequence: Sequence, now: Now) {
        self.record_delivery(sequence, Some(1), now);
        self.ledger.delivered_before_start();
    }

    /// Records the delivery of a copy of a message that a newer one has displaced from the stream.
    /// The message counts as removed, and needs no ack.
    pub(super) fn note_copy(&mut self, sequence: Sequence, now: Now) {
        self.advance(1, sequence, now);
        self.follow_deliveries();
    }

    #[inline]
    fn follow_deliveries(&mut self) {
        if self.pending.is_empty() {
            self.floor = self.delivered;
        }
    }

    /// Records a batch of first deliveries that need acks. The first `deferred_count` of them had
    /// been deferred by per-key ordering, so they may be out of stream order.
    #[inline]
    pub(super) fn record_batch(&mut self, sequences: &Sequences, count: u64, late: u64, now: Now) {
        let mut consumer_sequence = self.delivered.consumer_sequence + 1;
        let late_end = consumer_sequence + late;
        self.advance(count, sequences.last(), now);
        for mut range in sequences.ranges() {
            while consumer_sequence < late_end
                && let Some(sequence) = range.next()
            {
                (self.pending).delivered(sequence, consumer_sequence, 1, now, &self.waits);
                consumer_sequence += 1;
            }
            let length = range.end - range.start;
            if length > 0 {
                (self.pending).delivered_range(range.start, consumer_sequence, length, now);
            }
            consumer_sequence += length;
        }
    }

    /// Records a batch of deliveries that need no acks, ending with the message `last`.
    #[inline]
    pub(super) fn record_batch_without_acks(&mut self, count: u64, last: Sequence, now: Now) {
        self.advance(count, last, now);
        self.ledger.ended(Ending::Acknowledged, count);
        self.follow_deliveries();
    }

    #[inline]
    fn advance(&mut self, count: u64, last: Sequence, now: Now) {
        self.ledger.delivered(count);
        self.delivered.consumer_sequence += count;
        self.delivered.stream_sequence = self.delivered.stream_sequence.max(last);
        self.recorder.changed(now);
    }

    /// Schedules a message for redelivery at `until`.
    pub(super) fn delay(&mut self, sequence: Sequence, until: Now, now: Now) {
        self.pending.delay(sequence, until);
        self.recorder.changed(now);
    }

    /// Restarts a message's ack wait.
    pub(super) fn renew_wait(&mut self, sequence: Sequence, now: Now) {
        if self.pending.progress(sequence, now, &self.waits) {
            self.recorder.changed(now);
        }
    }

    /// Queues a message for redelivery. This needs no record: after a restart, the message is
    /// redelivered when its ack wait expires.
    pub(super) fn queue_redelivery(&mut self, sequence: Sequence) {
        self.pending.queue_redelivery(sequence);
    }

    /// Queues the first `max` pending messages for redelivery, also without a record.
    pub(super) fn deliver_first_again(&mut self, max: usize) {
        self.pending.deliver_first_again(max);
    }

    /// Undoes a delivery that reached no client, so that it does not count. This needs a record:
    /// otherwise, if it was the last allowed delivery, the next leader would give up on the
    /// message.
    pub(super) fn undo_delivery(&mut self, sequence: Sequence, now: Now) {
        self.pending.undelivered(sequence);
        self.recorder.changed_urgently(now);
    }

    /// Makes the next record include which messages are queued for redelivery.
    pub(super) fn record_due_messages(&mut self, now: Now) {
        if self.pending.has_redeliveries() {
            self.pending.convert_redeliveries_to_delays(now);
            self.recorder.changed(now);
        }
    }

    pub(super) fn check_invariants(&self) {
        let Progress {
            delivered,
            floor,
            pending,
            // Any timeouts are valid.
            waits: _,
            given_up,
            // The stream may have had any sequence before a reset.
            reset_from: _,
            keys,
            recorder,
            // Checked by the consumer, which knows the number of undelivered messages.
            ledger: _,
        } = self;
        pending.check_invariants();
        recorder.check_invariants(pending);
        assert!(
            floor.consumer_sequence <= delivered.consumer_sequence,
            "the ack floor passes no delivery"
        );
        for message in pending.iter() {
            assert!(
                floor.stream_sequence < message.sequence,
                "the ack floor passes no pending message"
            );
            assert!(message.consumer_sequence <= delivered.consumer_sequence);
        }
        let last_given_up = given_up.ranges().last().map_or(0, |(_, last)| last);
        assert!(
            last_given_up <= delivered.stream_sequence,
            "only a delivered message is given up"
        );
        if let Some(keys) = keys {
            keys.check_invariants(|sequence| pending.get(sequence).is_some());
        }
    }
}
