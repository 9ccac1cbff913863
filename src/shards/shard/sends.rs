//! The way of outgoing bytes from the outboxes to the kernel. *Hot path.*
//!
//! Invariant: at most one batch of a connection is in flight. What the driver reports late, about a
//! connection that no longer exists, only gives the memory back.

use super::Shard;
use bytes::Bytes;
use trunkline_base::budget::{Budget, price};
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_routing::router::SendBatch;

impl Shard {
    pub fn has_dirty(&self) -> bool {
        self.sessions.router.outboxes.dirty_count() > 0
    }

    /// Whether something waits to be pushed or sent.
    pub fn has_output(&self) -> bool {
        self.has_dirty() || self.has_open_parcels()
    }

    /// Bytes that a connection is still owed.
    pub fn pending(&self, id: ConnectionId) -> usize {
        if self.sessions.slots.is_current(id) {
            self.sessions.router.outboxes.pending(id.slot)
        } else {
            0
        }
    }

    /// Sets the budget for the sends of a new turn, in bytes. What is beyond it stays dirty.
    #[inline]
    pub fn grant_sends(&mut self, bytes: usize) {
        self.sessions.router.outboxes.grant(bytes);
    }

    /// Whether the last turn's budget for sends was not enough.
    #[inline]
    pub fn is_behind_with_sends(&self) -> bool {
        self.sessions.router.outboxes.is_behind()
    }

    /// Whether the budget allows to send the rest of the batch in flight. Charges it.
    pub fn charge_rest(&mut self, id: ConnectionId) -> bool {
        !self.sessions.slots.is_current(id) || self.sessions.router.outboxes.charge_rest(id.slot)
    }

    /// The next bytes for [`Shard::receive`] are in this receive buffer. Large messages can be sent
    /// from there, until [`Shard::end_borrowing`].
    pub fn set_receive_buffer(&mut self, buffer: Option<Bytes>) {
        self.sessions.router.outboxes.set_receive_buffer(buffer);
    }

    /// Copies what is still in receive buffers, at the end of the turn.
    #[inline]
    pub fn end_borrowing(&mut self) {
        self.sessions.router.outboxes.end_borrowing();
    }

    /// A connection whose outbox should be sent now, at the end of the turn.
    pub fn next_dirty(&mut self) -> Option<ConnectionId> {
        let slot = self.sessions.router.outboxes.next_dirty()?;
        Some(self.sessions.slots.id_of(slot))
    }

    /// How many connections wait for a send, in this turn or a later one.
    #[inline]
    pub fn dirty_count(&self) -> usize {
        self.sessions.router.outboxes.dirty_count()
    }

    /// A connection whose outbox is worth a send in the middle of a turn.
    pub fn next_heavy(&mut self) -> Option<ConnectionId> {
        loop {
            let slot = self.sessions.router.outboxes.next_heavy()?;
            if !self.sessions.router.outboxes.is_sink(slot) {
                return Some(self.sessions.slots.id_of(slot));
            }
            self.read_heavy_sink(slot);
        }
    }

    /// Lets a session read its sink at the cost of the work that has filled it. So no publisher
    /// outruns the processor, not even one that cannot be paused.
    #[inline(never)]
    fn read_heavy_sink(&mut self, slot: Slot) {
        let router = &mut self.sessions.router;
        let mut budget = router.budget();
        let credit = router.outboxes.take_credit(slot);
        router.grant(Budget::of(credit));
        self.sessions.hand_in(slot);
        let used = self.sessions.router.budget().used_of(credit);
        budget.charge(usize::try_from(used).unwrap_or(0));
        self.sessions.router.grant(budget);
    }

    /// Whether nothing may be sent to a connection now, because messages that its client has caused
    /// wait for room on a lane. Its outbox is dirty again once they have left. Ask before each
    /// [`Shard::take_batch`].
    pub fn holds_back(&mut self, id: ConnectionId) -> bool {
        self.sessions.holds_back(id)
    }

    /// The next batch of a connection, unless one is in flight.
    pub fn take_batch(&mut self, id: ConnectionId) -> Option<SendBatch> {
        if !self.sessions.slots.is_current(id) {
            return None;
        }
        let router = &mut self.sessions.router;
        let batch = router.outboxes.take(id.slot)?;
        // Copied bytes were paid for at their delivery.
        router.charge(batch.spliced_bytes() / price::COPIED);
        Some(batch)
    }

    /// Makes sure that the next batch of a connection is short, even with a large message in it.
    pub fn cut_next_batch(&mut self, id: ConnectionId) {
        if self.sessions.slots.is_current(id) {
            self.sessions.router.outboxes.cut_next(id.slot);
        }
    }

    /// The kernel did not take the whole batch at once. From now on the shard watches its progress.
    pub fn batch_delayed(&mut self) {
        let deadline = self.sessions.settings.write_deadline_min();
        let next = self.sessions.now.after(deadline / 8);
        self.stuck_check_at.get_or_insert(next);
    }

    /// The kernel has taken that many bytes of the batch in flight.
    pub fn batch_progressed(&mut self, id: ConnectionId, bytes: usize) {
        if self.sessions.slots.is_current(id) {
            // A publisher that may go on now does so in `Shard::run_timers`. Between two sends is
            // too late for its announcements: they could no longer leave first.
            self.sessions.router.outboxes.sent(id.slot, bytes);
        }
    }

    /// The batch in flight has been sent, or never will be.
    pub fn batch_finished(&mut self, id: ConnectionId, batch: SendBatch) {
        let outboxes = &mut self.sessions.router.outboxes;
        if self.sessions.slots.is_current(id) {
            outboxes.finished(id.slot, batch);
        } else {
            outboxes.recycle(batch);
        }
    }
}
