//! Hands outgoing bytes from the outboxes to the driver. *Hot path.*
//!
//! An outbox holds a connection's unsent bytes, and is *dirty* while it needs a send. The driver is
//! the code that performs the I/O. Invariant: at most one batch per connection is in flight. A late
//! report from the driver about a connection that no longer exists only frees the memory.

use super::{Shard, slow};
use bytes::Bytes;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_routing::router::SendBatch;

impl Shard {
    pub fn has_dirty(&self) -> bool {
        self.common.router.outboxes.dirty_count() > 0
    }

    /// Whether anything is waiting to be pushed to another shard or sent to a connection.
    pub fn has_output(&self) -> bool {
        self.has_dirty() || self.has_open_parcels()
    }

    /// Number of bytes that have yet to be sent to a connection.
    pub fn pending(&self, id: ConnectionId) -> usize {
        if self.connections.sessions.is_current(id) {
            self.common.router.outboxes.pending(id.slot)
        } else {
            0
        }
    }

    /// Sets the send budget of a new turn, in bytes. Outboxes beyond it stay dirty.
    #[inline]
    pub fn set_send_budget(&mut self, bytes: usize) {
        self.common.router.outboxes.set_send_budget(bytes);
    }

    /// Whether the last turn's send budget was insufficient.
    #[inline]
    pub fn is_behind_with_sends(&self) -> bool {
        self.common.router.outboxes.is_behind()
    }

    /// Charges the rest of the batch in flight to the send budget. Returns whether the budget
    /// allows sending it.
    pub fn charge_rest(&mut self, id: ConnectionId) -> bool {
        !self.connections.sessions.is_current(id)
            || self.common.router.outboxes.charge_unsent(id.slot)
    }

    /// Sets the receive buffer that holds the next bytes for [`Shard::receive`]. Large messages can
    /// be sent directly from it, until [`Shard::end_borrowing`].
    pub fn set_receive_buffer(&mut self, buffer: Option<Bytes>) {
        self.common.router.outboxes.set_receive_buffer(buffer);
    }

    /// Copies any outgoing bytes that still borrow from receive buffers. Call this at the end of
    /// the turn.
    #[inline]
    pub fn end_borrowing(&mut self) {
        self.common.router.outboxes.end_borrowing();
    }

    /// The next connection whose outbox should be sent at the end of the turn.
    pub fn next_dirty(&mut self) -> Option<ConnectionId> {
        let slot = self.common.router.outboxes.next_dirty()?;
        Some(self.common.slots.id_of(slot))
    }

    /// Number of connections that are waiting for a send, in this turn or a later one.
    #[inline]
    pub fn dirty_count(&self) -> usize {
        self.common.router.outboxes.dirty_count()
    }

    /// The next connection whose outbox is full enough to be sent in the middle of a turn.
    pub fn next_heavy(&mut self) -> Option<ConnectionId> {
        loop {
            let slot = self.common.router.outboxes.next_heavy()?;
            if !self.common.router.outboxes.is_sink(slot) {
                return Some(self.common.slots.id_of(slot));
            }
            self.read_heavy_sink(slot);
        }
    }

    /// Lets the owner of a sink (an input queue) read it, using budget credited by the work that
    /// filled the sink. No publisher can therefore outrun the reader, not even one that cannot be
    /// paused.
    #[inline(never)]
    fn read_heavy_sink(&mut self, slot: Slot) {
        let router = &mut self.common.router;
        let mut budget = router.budget();
        let credit = router.outboxes.take_credit(slot);
        router.set_budget(Budget::with_steps(credit));

        self.read_sink(slot);

        // Charge the turn's budget for the credit that was used.
        let used = self.common.router.budget().used_out_of(credit);
        budget.charge(usize::try_from(used).unwrap_or(0));
        self.common.router.set_budget(budget);
    }

    /// Whether nothing may be sent to a connection now, because messages that its client caused are
    /// waiting for space on a lane (a queue to another shard). Its outbox becomes dirty again once
    /// they have been pushed. Call this before each [`Shard::take_batch`].
    pub fn must_defer_send(&mut self, id: ConnectionId) -> bool {
        self.connections.must_defer_send(&self.common, id)
    }

    /// Has [`Shard::next_dirty`] return a connection again, whose send the driver has skipped.
    pub fn retry_send(&mut self, id: ConnectionId) {
        if self.connections.sessions.is_current(id) {
            self.common.router.outboxes.mark_dirty_if_pending(id.slot);
        }
    }

    /// Takes a connection's next batch, unless one is in flight.
    pub fn take_batch(&mut self, id: ConnectionId) -> Option<SendBatch> {
        if !self.connections.sessions.is_current(id) {
            return None;
        }

        let router = &mut self.common.router;
        let batch = router.outboxes.take_batch(id.slot)?;
        // Copied bytes were charged when they were delivered.
        router.charge(batch.spliced_bytes() / cost::COPIED_BYTES_PER_STEP);
        Some(batch)
    }

    /// Ensures that a connection's next batch is short, even if it contains a large message.
    pub fn split_next_batch(&mut self, id: ConnectionId) {
        if self.connections.sessions.is_current(id) {
            self.common.router.outboxes.split_next_batch(id.slot);
        }
    }

    /// Reports that the kernel did not accept a whole batch at once. The shard starts checking for
    /// stuck sends.
    pub fn batch_delayed(&mut self) {
        self.stuck_check_at
            .get_or_insert_with(|| slow::next_stuck_check(&self.common));
    }

    /// Reports that the kernel accepted `bytes` of the batch in flight.
    pub fn batch_progressed(&mut self, id: ConnectionId, bytes: usize) {
        if self.connections.sessions.is_current(id) {
            // A publisher that this unblocks is resumed in `Shard::run_timers`. Resuming it between
            // two sends would be too late for its announcements, which must be pushed first.
            self.common.router.outboxes.record_sent(id.slot, bytes);
        }
    }

    /// Reports that the batch in flight was sent, or never will be.
    pub fn batch_finished(&mut self, id: ConnectionId, batch: SendBatch) {
        let outboxes = &mut self.common.router.outboxes;
        if self.connections.sessions.is_current(id) {
            outboxes.finish_batch(id.slot, batch);
        } else {
            outboxes.recycle(batch);
        }
    }
}
