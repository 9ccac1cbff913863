//! The ways in which a message stops being pending (is *settled*), and the resulting ack floor.
//! *Hot path.*

use super::{Disposition, Progress};
use crate::consumer::SequencePair;
use crate::consumer::pending::Unacked;
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

/// Whether the worker that holds a message has finished with it when it stops being pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consumer) enum WorkerState {
    Done,
    /// With per-key ordering, the message keeps its key busy until the worker responds or the ack
    /// wait expires.
    MayBeWorking,
}

/// A range of consecutive messages that acks have removed from the pending set.
#[derive(Debug)]
#[must_use = "the floor and the log hear of the messages in `Progress::settle_range`"]
pub(in crate::consumer) struct AckedRange {
    first: Sequence,
    last: Sequence,
    /// Whether their deliveries are recorded in the log.
    are_recorded: bool,
}

impl AckedRange {
    /// Extends this range if `next` directly follows it. Otherwise replaces it with `next`, and
    /// returns the old range.
    #[inline]
    pub(in crate::consumer) fn join(&mut self, next: AckedRange) -> Option<AckedRange> {
        if self.last + 1 == next.first && self.are_recorded == next.are_recorded {
            self.last = next.last;
            return None;
        }
        Some(std::mem::replace(self, next))
    }
}

impl Progress {
    /// Removes a message from the pending set, if it is there.
    pub(in crate::consumer) fn settle(
        &mut self,
        sequence: Sequence,
        disposition: Disposition,
        worker: WorkerState,
        now: MonoTime,
    ) -> Option<Unacked> {
        let entry = self.pending.remove(sequence)?;
        self.ledger.record_ended(disposition, 1);
        if worker == WorkerState::MayBeWorking {
            self.linger(&entry, now);
        }
        self.record_settled(sequence, sequence, entry.was_ever_recorded, now);
        self.update_floor_if_keyed();
        Some(entry)
    }

    /// The first half of [`Progress::settle`], for batched acks.
    #[inline]
    pub(in crate::consumer) fn take_acked(
        &mut self,
        sequence: Sequence,
    ) -> Option<(Unacked, AckedRange)> {
        let entry = self.pending.remove(sequence)?;
        let range = AckedRange {
            first: sequence,
            last: sequence,
            are_recorded: entry.was_ever_recorded,
        };
        Some((entry, range))
    }

    /// The second half of `settle`. Returns the first and last sequence of the range. With per-key
    /// ordering, moving the floor takes several searches, so the floor only moves for the last
    /// range of a batch (`is_last`).
    #[inline]
    pub(in crate::consumer) fn settle_range(
        &mut self,
        range: AckedRange,
        is_last: bool,
        now: MonoTime,
    ) -> (Sequence, Sequence) {
        let count = range.last - range.first + 1;
        self.ledger.record_ended(Disposition::Acknowledged, count);
        self.record_settled(range.first, range.last, range.are_recorded, now);

        if self.given_up.overlaps(range.first, range.last) {
            for sequence in range.first..=range.last {
                self.forget_given_up(sequence, now);
            }
        }
        if is_last {
            self.update_floor_if_keyed();
        }
        (range.first, range.last)
    }

    /// Raises the ack floor to a cumulatively acked message. [`Progress::drop_first_settled`] then
    /// removes the messages that this settles. `acked_consumer_seq` is the consumer sequence that
    /// was acked, or 0.
    pub(in crate::consumer) fn settle_through(
        &mut self,
        sequence: Sequence,
        acked_consumer_seq: u64,
        now: MonoTime,
    ) {
        self.forget_given_up_through(sequence, now);
        if sequence > self.floor.stream_sequence {
            let entry = self.pending.get(sequence);
            let first_delivery = entry.map_or(0, |entry| entry.consumer_sequence);
            let acked_consumer_seq = acked_consumer_seq.min(self.delivered.consumer_sequence);
            let acked = acked_consumer_seq.max(first_delivery);
            self.floor = SequencePair {
                consumer_sequence: acked.max(self.floor.consumer_sequence),
                stream_sequence: sequence,
            };
            self.recorder.mark_dirty(now);
        }
    }

    /// Returns the first pending message, if a cumulative ack has settled it.
    #[inline]
    pub(super) fn first_settled(&self) -> Option<Sequence> {
        let first = self.pending.first()?.sequence;
        (first <= self.floor.stream_sequence).then_some(first)
    }

    /// Removes the message that `first_settled` returns. This needs no record of its own, because
    /// the saved ack floor implies it.
    #[inline]
    pub(in crate::consumer) fn drop_first_settled(&mut self) -> Option<Sequence> {
        let first = self.first_settled()?;
        let entry = self
            .pending
            .remove(first)
            .expect("`first_settled` returns a pending message");
        self.ledger.record_ended(Disposition::Acknowledged, 1);
        self.floor.consumer_sequence = entry.consumer_sequence.max(self.floor.consumer_sequence);
        Some(first)
    }

    /// Marks a message that reached `max_deliver` as given up, so that a work queue or interest
    /// stream does not silently drop it. Returns its delivery count if it was pending.
    pub(in crate::consumer) fn give_up(
        &mut self,
        sequence: Sequence,
        now: MonoTime,
    ) -> Option<u64> {
        let entry = self.settle(sequence, Disposition::GivenUp, WorkerState::Done, now)?;
        self.given_up.insert(sequence);
        self.recorder.record_given_up(sequence, now);
        Some(entry.deliveries.into())
    }

    /// Removes a message from the given-up set. Returns whether it was there.
    pub(in crate::consumer) fn forget_given_up(
        &mut self,
        sequence: Sequence,
        now: MonoTime,
    ) -> bool {
        let was_given_up = !self.given_up.is_empty() && self.given_up.remove(sequence);
        if was_given_up {
            self.recorder.record_forgotten(sequence, sequence, now);
        }
        was_given_up
    }

    /// Removes all messages up to `last` from the given-up set.
    pub(in crate::consumer) fn forget_given_up_through(&mut self, last: Sequence, now: MonoTime) {
        if let Some(first) = self.given_up.first().filter(|first| *first <= last) {
            self.given_up.remove_range(first, last);
            self.recorder.record_forgotten(first, last, now);
        }
    }

    /// Handles a purge that left no message before `first`, with the cursor at `next`. The purged
    /// messages count as delivered and acknowledged.
    pub(in crate::consumer) fn handle_purge(
        &mut self,
        first: Sequence,
        next: Sequence,
        now: MonoTime,
    ) {
        let old_positions = (self.delivered, self.floor);
        let may_defer = self.keys.as_ref().is_some_and(|keys| keys.may_defer());
        let next = if may_defer { first } else { next };
        self.delivered.stream_sequence = next.saturating_sub(1).max(self.delivered.stream_sequence);

        if self.keys.is_some() {
            self.update_floor();
        } else if let Some(pending) = self.pending.first() {
            let floor = &mut self.floor.stream_sequence;
            *floor = first.min(pending.sequence).saturating_sub(1).max(*floor);
        } else {
            self.floor = self.delivered;
        }

        if (self.delivered, self.floor) != old_positions {
            self.recorder.mark_dirty(now);
        }
    }

    /// Updates the ack floor and the next record after these messages have left the pending set.
    /// Call [`Progress::update_floor_if_keyed`] after the last range.
    #[inline]
    fn record_settled(
        &mut self,
        first: Sequence,
        last: Sequence,
        are_recorded: bool,
        now: MonoTime,
    ) {
        if let Some(keys) = &mut self.keys {
            (first..=last).for_each(|sequence| keys.handle_settled(sequence));
            if are_recorded {
                self.recorder.record_settled_unordered(first, last);
            }
        } else {
            if (self.pending.first()).is_none_or(|oldest| first < oldest.sequence) {
                self.update_floor();
            }
            if are_recorded && last > self.floor.stream_sequence {
                self.recorder.record_settled(first, last);
            }
        }
        self.recorder.mark_dirty(now);
    }

    #[inline]
    fn update_floor_if_keyed(&mut self) {
        if self.keys.is_some() {
            self.update_floor();
        }
    }

    /// Moves the floor to just below the first pending message, or the first one that per-key
    /// ordering has deferred.
    pub(super) fn update_floor(&mut self) {
        if let Some(keys) = &self.keys {
            self.floor = self.floor_in_order(keys);
            return;
        }

        self.floor = match self.pending.first() {
            // A cumulative ack has settled this message, and it is about to be removed.
            Some(first) if first.sequence <= self.floor.stream_sequence => return,
            Some(first) => SequencePair {
                consumer_sequence: first.consumer_sequence - 1,
                stream_sequence: first.sequence - 1,
            },
            None => self.delivered,
        };
    }
}
