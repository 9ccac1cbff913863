//! Decides which outbox is sent next. *Hot path.*
//!
//! A large message for many subscribers is cheap to deliver, because their outboxes share it, but
//! the kernel copies it for each of them. A turn (one pass of the shard's event loop) therefore has
//! a budget for sending shared bytes. If that runs out, the shard is *behind*: outboxes with shared
//! bytes wait in a queue, and each turn sends a quantum from some of them.
//!
//! Two kinds of send are not charged, namely bytes that were copied into an outbox, and mid-turn
//! sends that would all fit into the budget together. The shard's general work budget already
//! limits these, and they are best sent while still in the CPU cache.
//!
//! Invariants
//! - An outbox in the queue counts as dirty (waiting to be sent), and is queued only once.
//! - Queueing never makes a client a slow consumer. Publishers that fill queued outboxes are paused
//!   until the shard has caught up. Messages already in transit may fill an outbox beyond half of
//!   its limit. Those bytes are *excused*: they do not count against the limit. An outbox with more
//!   than [`EXCUSED_BYTES_MAX`] of them is sent regardless of the budget.

use super::{Outbox, Outboxes};
use crate::lanes::{Pause, Sender};
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::Slot;
use trunkline_base::limits::SEND_QUANTUM_BYTES;

/// Maximum excused bytes per outbox: twice what the queue from another shard holds of the largest
/// usual messages. These bytes are shared payloads, so the outboxes do not each need this much
/// memory.
const EXCUSED_BYTES_MAX: usize = 32 << 20;

#[derive(Debug)]
pub(super) struct SendQueue {
    /// The remaining budget for this turn.
    bytes_left: usize,
    /// Whether the budget has run out, or outboxes were queued at the start of this turn.
    is_behind: bool,
    slots: VecDeque<Slot>,
    /// The outbox most recently taken from the queue. `quantum_left` is the remainder of its
    /// quantum.
    current: Option<Slot>,
    quantum_left: usize,
    /// Publishers in a long pause. `paused_until` is when the first of these pauses times out.
    paused: Vec<Sender>,
    paused_until: MonoTime,
}

impl Default for SendQueue {
    /// An unlimited budget, for tests that drive a shard by hand.
    fn default() -> SendQueue {
        SendQueue {
            bytes_left: usize::MAX,
            is_behind: false,
            slots: VecDeque::new(),
            current: None,
            quantum_left: 0,
            paused: Vec::new(),
            paused_until: MonoTime::ZERO,
        }
    }
}

impl SendQueue {
    #[inline]
    fn charge(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.quantum_left = self.quantum_left.saturating_sub(bytes);
        self.is_behind |= self.bytes_left == 0;
    }

    pub(super) fn remove(&mut self, slot: Slot) {
        self.slots.retain(|other| *other != slot);
    }

    /// Whether a publisher is paused until the shard catches up.
    pub(super) fn is_paused(&self, publisher: Sender) -> bool {
        self.paused.contains(&publisher)
    }

    /// The next of the `dirty` outboxes that needs no budget, or else the first of the queue.
    #[cold]
    fn next(
        &mut self,
        dirty: &mut Vec<Slot>,
        outboxes: &[Outbox],
        resumes: &mut Vec<Sender>,
    ) -> Option<Slot> {
        while let Some(slot) = dirty.pop() {
            if !outboxes[slot.index()].needs_budget() {
                return Some(slot);
            }
            if self.current == Some(slot) && self.quantum_left > 0 {
                self.slots.push_front(slot);
            } else {
                self.slots.push_back(slot);
            }
        }

        // With an empty queue, the shard has caught up.
        if self.slots.is_empty() {
            resumes.append(&mut self.paused);
        }
        if self.bytes_left == 0 {
            return None;
        }

        let next = self.slots.pop_front();
        if self.current != next || self.quantum_left == 0 {
            self.current = next;
            self.quantum_left = SEND_QUANTUM_BYTES;
        }
        next
    }
}

impl Outbox {
    /// The number of shared bytes in the next batch.
    #[inline]
    fn next_shared_bytes(&self) -> usize {
        self.next_batch().spliced_bytes()
    }

    /// Whether the next batch is ready to send, but subject to the budget.
    #[inline]
    fn needs_budget(&self) -> bool {
        self.next_shared_bytes() > 0 && !self.in_flight
    }
}

impl Outboxes {
    /// Sets the budget for the sends of a new turn, in bytes.
    #[inline]
    pub fn set_send_budget(&mut self, bytes: usize) {
        let queue = &mut self.send_queue;
        queue.bytes_left = bytes;
        if queue.is_behind {
            queue.is_behind = !queue.slots.is_empty();
            if !queue.is_behind || queue.paused_until <= self.now {
                self.resumes.append(&mut queue.paused);
            }
        }
    }

    /// Whether the shard is behind: the budget ran out, or outboxes were still queued at the last
    /// [`Outboxes::set_send_budget`].
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.send_queue.is_behind
    }

    /// Charges the rest of the batch in flight to the budget. Returns `false` if the budget was
    /// already exhausted.
    pub fn charge_unsent(&mut self, slot: Slot) -> bool {
        let may_send = self.send_queue.bytes_left > 0;
        self.send_queue.charge(self.slots[slot.index()].unsent);
        may_send
    }

    /// A slot whose outbox should be sent at the end of the turn.
    #[inline]
    pub fn next_dirty(&mut self) -> Option<Slot> {
        let dirty = &mut self.work_lists.dirty;
        let slot = if self.send_queue.is_behind {
            self.send_queue
                .next(dirty, &self.slots, &mut self.resumes)?
        } else {
            dirty.pop()?
        };

        let outbox = &mut self.slots[slot.index()];
        outbox.is_dirty = false;
        self.send_queue.charge(outbox.next_shared_bytes());
        Some(slot)
    }

    /// The number of outboxes waiting to be sent, in this turn or a later one.
    #[inline]
    pub fn dirty_count(&self) -> usize {
        self.work_lists.dirty.len() + self.send_queue.slots.len()
    }

    /// A slot whose outbox holds enough for a send in the middle of the turn.
    #[inline]
    pub fn next_heavy(&mut self) -> Option<Slot> {
        loop {
            let slot = self.work_lists.heavy.pop()?;
            let queue = &mut self.send_queue;
            let outbox = &mut self.slots[slot.index()];
            let bytes_beyond_half = outbox.pending.saturating_sub(self.limits.pending / 2);
            if !outbox.needs_budget() || bytes_beyond_half > EXCUSED_BYTES_MAX {
                return Some(slot);
            }

            // Estimate the total for this message. The other heavy outboxes (those due for a
            // mid-turn send) probably hold the same messages.
            let total_shared = outbox.next_shared_bytes() * (1 + self.work_lists.heavy.len());
            queue.is_behind |= total_shared > queue.bytes_left;
            if !queue.is_behind {
                return Some(slot);
            }

            // Leave the outbox for the send queue.
            outbox.is_heavy = false;
            outbox.excused = outbox.excused.max(bytes_beyond_half);
        }
    }

    /// Pauses a publisher until the shard catches up, if the outbox is waiting for the shard rather
    /// than for its client. Returns whether that is the case.
    pub(super) fn pause_while_behind(&mut self, slot: Slot, publisher: Sender) -> bool {
        let queue = &mut self.send_queue;
        let outbox = &self.slots[slot.index()];
        let waits_for_shard = queue.is_behind && outbox.needs_budget();
        if waits_for_shard && !self.pauses.contains(&(publisher, Pause::Long)) {
            self.pauses.push_back((publisher, Pause::Long));
            if queue.paused.is_empty() {
                queue.paused_until = self.now.after(Pause::Long.duration());
            }
            if queue.paused.last() != Some(&publisher) {
                queue.paused.push(publisher);
            }
        }
        waits_for_shard
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Delivered, OutboxLimits};
    use super::*;
    use bytes::Bytes;
    use trunkline_base::ids::{ConnectionId, ShardId};
    use trunkline_base::limits::{BATCH_BYTES, OUTBOX_SHARE_BYTES};

    const LARGE: usize = OUTBOX_SHARE_BYTES + 1;
    const LIMIT: usize = 8 * LARGE;
    const PUBLISHER: Sender = Sender::new(
        ShardId(1),
        ConnectionId {
            slot: Slot(9),
            generation: 0,
        },
    );

    /// Five outboxes with a large message each, and an empty one.
    fn filled() -> Outboxes {
        let mut outboxes = Outboxes::new(OutboxLimits {
            pending: LIMIT,
            may_stall_publishers: true,
        });
        (0..6).for_each(|slot| outboxes.open(Slot(slot)));
        for slot in 0..5 {
            deliver(&mut outboxes, slot, LARGE);
        }
        outboxes
    }

    fn deliver(outboxes: &mut Outboxes, slot: u32, bytes: usize) -> Delivered {
        let tail = Bytes::from(vec![b'x'; bytes]);
        outboxes.deliver(Slot(slot), b"", &tail, Some(&tail), bytes)
    }

    /// A turn with a budget for two large messages. Returns the slots that were sent.
    fn turn(outboxes: &mut Outboxes) -> Vec<u32> {
        outboxes.set_send_budget(2 * LARGE);
        let mut slots = Vec::new();
        while let Some(slot) = outboxes.next_heavy().or_else(|| outboxes.next_dirty()) {
            if let Some(batch) = outboxes.take_batch(slot) {
                outboxes.record_sent(slot, batch.len());
                outboxes.finish_batch(slot, batch);
                slots.push(slot.0);
            }
        }
        slots
    }

    #[test]
    fn shared_bytes_take_turns_and_copied_ones_do_not_wait() {
        let mut outboxes = filled();
        assert_eq!(turn(&mut outboxes), [4, 3]);
        deliver(&mut outboxes, 4, 1);
        outboxes.write(Slot(5), |into| into.resize(LARGE, b'x'));
        assert_eq!(turn(&mut outboxes), [5, 2, 1]);
        assert_eq!(turn(&mut outboxes), [0, 4]);
        assert_eq!(outboxes.dirty_count(), 0);
    }

    #[test]
    fn sends_in_the_middle_of_a_turn_are_free_if_they_fit() {
        for (bytes, wanted) in [(5 * LARGE, Some(Slot(4))), (5 * LARGE - 1, None)] {
            let mut outboxes = filled();
            outboxes.set_send_budget(bytes);
            assert_eq!(outboxes.next_heavy(), wanted);
            assert_eq!(outboxes.send_queue.bytes_left, bytes);
        }
    }

    #[test]
    fn a_helping_of_small_batches_is_as_large_as_one_of_large_batches() {
        let mut outboxes = filled();
        turn(&mut outboxes);
        let batches = SEND_QUANTUM_BYTES / BATCH_BYTES;
        for _ in 0..=batches {
            deliver(&mut outboxes, 5, BATCH_BYTES);
        }
        assert_eq!(turn(&mut outboxes), [2, 1]);
        deliver(&mut outboxes, 4, 1);
        let slots = [turn(&mut outboxes), turn(&mut outboxes)].concat();
        assert_eq!(slots, [&[0][..], &vec![5; batches], &[4, 5]].concat());
    }

    #[test]
    fn a_publisher_waits_until_the_shard_has_caught_up() {
        let mut outboxes = filled();
        turn(&mut outboxes);
        assert_eq!(deliver(&mut outboxes, 0, 1), Delivered::OverShare);
        outboxes.apply_backpressure(Slot(0), PUBLISHER);
        assert_eq!(outboxes.next_pause(), Some((PUBLISHER, Pause::Long)));
        turn(&mut outboxes);
        assert_eq!(outboxes.next_resume(), None);
        turn(&mut outboxes);
        assert_eq!(outboxes.next_resume(), Some(PUBLISHER));
    }

    #[test]
    fn a_client_that_does_not_read_causes_no_long_pause() {
        let mut outboxes = filled();
        turn(&mut outboxes);
        let _in_flight = outboxes.take_batch(Slot(0));
        outboxes.apply_backpressure(Slot(0), PUBLISHER);
        assert_eq!(outboxes.next_pause(), Some((PUBLISHER, Pause::Short)));
        assert!(!outboxes.charge_unsent(Slot(0)));
        outboxes.set_send_budget(1);
        assert!(outboxes.charge_unsent(Slot(0)));
    }

    /// Fills the first outbox to three times its limit while it is queued.
    fn far_behind() -> Outboxes {
        let mut outboxes = filled();
        turn(&mut outboxes);
        while outboxes.pending(Slot(0)) < 3 * LIMIT {
            deliver(&mut outboxes, 0, LARGE);
            assert_eq!(outboxes.next_heavy(), None);
        }
        outboxes
    }

    #[test]
    fn what_piles_up_in_the_queue_makes_neither_a_long_turn_nor_a_slow_consumer() {
        let mut outboxes = far_behind();
        while outboxes.dirty_count() > 0 {
            assert!(turn(&mut outboxes).len() <= 2);
        }
        assert_eq!(outboxes.pending(Slot(0)), 0);
        assert_eq!(outboxes.next_overflowed(), None);
        deliver(&mut outboxes, 0, LIMIT + 1);
        assert_eq!(outboxes.next_overflowed(), Some(Slot(0)), "as before");
    }

    #[test]
    fn a_client_that_does_not_read_is_excused_no_further() {
        let mut outboxes = far_behind();
        let _in_flight = outboxes.take_batch(Slot(0));
        deliver(&mut outboxes, 0, LIMIT / 2);
        assert_eq!(outboxes.next_heavy(), None);
        assert_eq!(outboxes.next_overflowed(), None);
        deliver(&mut outboxes, 0, 1);
        assert_eq!(outboxes.next_overflowed(), Some(Slot(0)));
    }

    #[test]
    fn an_outbox_with_too_much_to_excuse_does_not_wait() {
        let mut outboxes = far_behind();
        while outboxes.next_heavy().is_none() {
            assert!(outboxes.pending(Slot(0)) <= LIMIT / 2 + EXCUSED_BYTES_MAX);
            deliver(&mut outboxes, 0, LARGE);
        }
        assert!(outboxes.pending(Slot(0)) > LIMIT / 2 + EXCUSED_BYTES_MAX);
        assert_eq!(outboxes.next_overflowed(), None);
    }

    #[test]
    fn a_closed_outbox_leaves_the_queue() {
        let mut outboxes = filled();
        turn(&mut outboxes);
        outboxes.close(Slot(1));
        assert_eq!(turn(&mut outboxes), [2, 0]);
        assert_eq!(outboxes.dirty_count(), 0);
    }
}
