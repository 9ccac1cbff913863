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

pub(super) use ledger::{Disposition, Ledger, RecountReason};
pub(super) use records::Record;
pub(super) use settling::{AckedRange, WorkerState};

use super::cursor::Cursor;
use super::delivery::Sequences;
use super::keys::Keys;
use super::pending::{AckWaits, Pending};
use super::{Moment, SequencePair, SequenceSet};
use records::Recorder;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

#[derive(Debug)]
pub(super) struct Progress {
    delivered: SequencePair,
    floor: SequencePair,
    pending: Pending,
    ack_waits: AckWaits,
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
    pub(super) fn ack_waits(&self) -> &AckWaits {
        &self.ack_waits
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
            ack_waits: AckWaits::default(),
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
        if self.recorder.has_no_record() {
            self.delivered.stream_sequence = next.saturating_sub(1);
            self.floor.stream_sequence = next.saturating_sub(1);
        }
    }

    /// Discards all delivery state, and restarts the cursor at `next`.
    pub(super) fn reset(&mut self, next: Sequence, cursor: &mut Cursor, now: MonoTime) {
        self.pending = Pending::default();
        self.given_up.clear();
        self.reset_from = self.reset_from.max(cursor.next());
        cursor.reset(next);
        self.keys = self
            .keys
            .take()
            .map(|keys| keys.cleared(cursor.last_per_subject_end()));

        self.delivered = SequencePair {
            consumer_sequence: 0,
            stream_sequence: next - 1,
        };
        self.floor = self.delivered;
        self.request_full_record(now);
    }

    pub(super) fn set_ack_waits(&mut self, ack_waits: AckWaits) {
        let step_count_changed = ack_waits.backoff.len() != self.ack_waits.backoff.len();
        self.ack_waits = ack_waits;
        if step_count_changed {
            self.pending.rebuild_ack_queues(&self.ack_waits);
        }
    }

    /// Handles a filter change. No record lists the messages that the old filter skipped.
    pub(super) fn handle_filter_change(&mut self, now: MonoTime) {
        if let Some(keys) = &mut self.keys {
            keys.handle_filter_change();
        }
        self.recorder.mark_dirty(now);
    }
}

/// Deliveries and redelivery timers.
impl Progress {
    /// Records one delivery. `deliveries` is the delivery count, or `None` if no ack is expected.
    pub(super) fn record_delivery(
        &mut self,
        sequence: Sequence,
        deliveries: Option<u32>,
        now: MonoTime,
    ) {
        self.advance_delivered(1, sequence, now);
        let Some(deliveries) = deliveries else {
            self.ledger.record_ended(Disposition::Acknowledged, 1);
            return self.advance_floor_if_idle();
        };

        let consumer_seq = self.delivered.consumer_sequence;
        let pending = &mut self.pending;
        let len_before = pending.len();
        pending.record_delivery(sequence, consumer_seq, deliveries, now, &self.ack_waits);
        // The pending set did not grow, so the message was already in it.
        if pending.len() == len_before {
            self.ledger.record_redelivery();
        }
    }

    /// Records a first delivery that happened before the restart, which the ledger does not count.
    pub(super) fn recover_delivery(&mut self, sequence: Sequence, now: MonoTime) {
        self.record_delivery(sequence, Some(1), now);
        self.ledger.uncount_delivery();
    }

    /// Records the delivery of a copy of a message that a newer one has displaced from the stream.
    /// The message counts as removed, and needs no ack.
    pub(super) fn record_copy_delivery(&mut self, sequence: Sequence, now: MonoTime) {
        self.advance_delivered(1, sequence, now);
        self.advance_floor_if_idle();
    }

    #[inline]
    fn advance_floor_if_idle(&mut self) {
        if self.pending.is_empty() {
            self.floor = self.delivered;
        }
    }

    /// Records a batch of first deliveries that need acks. The first `deferred_count` of them had
    /// been deferred by per-key ordering, so they may be out of stream order.
    #[inline]
    pub(super) fn record_batch(
        &mut self,
        sequences: &Sequences,
        count: u64,
        deferred_count: u64,
        now: MonoTime,
    ) {
        let mut consumer_sequence = self.delivered.consumer_sequence + 1;
        let deferred_end = consumer_sequence + deferred_count;
        self.advance_delivered(count, sequences.last(), now);

        let pending = &mut self.pending;
        for mut range in sequences.ranges() {
            while consumer_sequence < deferred_end
                && let Some(sequence) = range.next()
            {
                pending.record_delivery(sequence, consumer_sequence, 1, now, &self.ack_waits);
                consumer_sequence += 1;
            }

            let length = range.end - range.start;
            if length > 0 {
                pending.record_delivery_range(range.start, consumer_sequence, length, now);
            }
            consumer_sequence += length;
        }
    }

    /// Records a batch of deliveries that need no acks, ending with the message `last`.
    #[inline]
    pub(super) fn record_batch_without_acks(&mut self, count: u64, last: Sequence, now: MonoTime) {
        self.advance_delivered(count, last, now);
        self.ledger.record_ended(Disposition::Acknowledged, count);
        self.advance_floor_if_idle();
    }

    #[inline]
    fn advance_delivered(&mut self, count: u64, last: Sequence, now: MonoTime) {
        self.ledger.record_deliveries(count);
        self.delivered.consumer_sequence += count;
        self.delivered.stream_sequence = self.delivered.stream_sequence.max(last);
        self.recorder.mark_dirty(now);
    }

    /// Schedules a message for redelivery at `until`.
    pub(super) fn delay(&mut self, sequence: Sequence, until: MonoTime, now: MonoTime) {
        self.pending.delay(sequence, until);
        self.recorder.mark_dirty(now);
    }

    /// Restarts a message's ack wait.
    pub(super) fn renew_ack_wait(&mut self, sequence: Sequence, now: MonoTime) {
        if self.pending.renew_ack_wait(sequence, now, &self.ack_waits) {
            self.recorder.mark_dirty(now);
        }
    }

    /// Queues a message for redelivery. This needs no record: after a restart, the message is
    /// redelivered when its ack wait expires.
    pub(super) fn queue_redelivery(&mut self, sequence: Sequence) {
        self.pending.queue_redelivery(sequence);
    }

    /// Queues the first `max` pending messages for redelivery, also without a record.
    pub(super) fn redeliver_first(&mut self, max: usize) {
        self.pending.redeliver_first(max);
    }

    /// Undoes a delivery that reached no client, so that it does not count. This needs a record:
    /// otherwise, if it was the last allowed delivery, the next leader would give up on the
    /// message.
    pub(super) fn undo_delivery(&mut self, sequence: Sequence, now: MonoTime) {
        self.pending.undo_delivery(sequence);
        self.recorder.mark_urgent(now);
    }

    /// Makes the next record include which messages are queued for redelivery.
    pub(super) fn record_due_messages(&mut self, now: MonoTime) {
        if self.pending.has_redeliveries() {
            self.pending.convert_redeliveries_to_delays(now);
            self.recorder.mark_dirty(now);
        }
    }

    pub(super) fn check_invariants(&self) {
        let Progress {
            delivered,
            floor,
            pending,
            // Any timeouts are valid.
            ack_waits: _,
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
