//! Hands the batches of an outbox (a connection's output buffer) to the I/O runtime, and accounts
//! for the bytes that the runtime sends. *Hot path.*

use super::{CREDIT_MAX, Outboxes};
use crate::router::send_batch::SendBatch;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{BATCH_BYTES, SPARE_BATCHES_MAX};

impl Outboxes {
    /// Takes the next batch to send, if there is one and none is in flight. The runtime returns it
    /// through [`Outboxes::finish_batch`].
    pub fn take_batch(&mut self, slot: Slot) -> Option<SendBatch> {
        let outbox = self.slots.get_mut(slot.index())?;
        outbox.is_heavy = false;
        if outbox.in_flight || outbox.pending == 0 {
            return None;
        }

        let batch = outbox.take_next_batch();
        assert!(!batch.is_empty(), "pending bytes are in a batch");
        outbox.in_flight = true;
        outbox.unsent = batch.len();
        outbox.progress_at = self.now;

        if outbox.messages_taken != outbox.traffic.messages {
            outbox.messages_taken = outbox.traffic.messages;
            outbox.delivered_at = Some(self.now);
        }
        Some(batch)
    }

    /// Splits the next batch into batches of the usual size, if a large message has made it long.
    pub fn split_next_batch(&mut self, slot: Slot) {
        let outbox = &mut self.slots[slot.index()];
        if outbox.next_batch().len() <= 2 * BATCH_BYTES {
            return;
        }

        for mut chunk in outbox.take_next_batch().chunks().into_iter().rev() {
            // A chunk may end in the middle of a message, so it must be sent as it is.
            chunk.is_fixed = true;
            outbox.full.push_front(chunk);
        }
    }

    /// Records that the kernel accepted `bytes` of the batch in flight.
    pub fn record_sent(&mut self, slot: Slot, bytes: usize) {
        let outbox = &mut self.slots[slot.index()];
        outbox.pending -= bytes;
        outbox.unsent -= bytes;
        outbox.excused = outbox.excused.min(outbox.pending);
        outbox.progress_at = self.now;
        outbox.credit = (outbox.credit + bytes).min(CREDIT_MAX);

        if !outbox.paused_publishers.is_empty()
            && outbox.pending + outbox.window_bytes <= outbox.resume_below
        {
            self.resumes.append(&mut outbox.paused_publishers);
        }
    }

    /// Takes back the batch that was in flight, which allows the next one to be sent.
    pub fn finish_batch(&mut self, slot: Slot, batch: SendBatch) {
        let outbox = &mut self.slots[slot.index()];
        assert!(outbox.in_flight, "a batch comes back once");
        outbox.in_flight = false;

        // The rest of an abandoned batch will never be sent.
        outbox.pending -= std::mem::take(&mut outbox.unsent);

        if outbox.pending > 0 {
            outbox.mark_dirty(slot, &mut self.work_lists);
            if outbox.excused > 0 {
                self.refill(slot);
            }
        }
        self.recycle(batch);
    }

    /// Keeps a batch's buffer for reuse.
    pub fn recycle(&mut self, batch: SendBatch) {
        let buffer = batch.into_buffer();
        // A buffer that has grown for a large message is not kept.
        if self.spare_buffers.len() < SPARE_BATCHES_MAX && buffer.capacity() <= BATCH_BYTES * 2 {
            self.spare_buffers.push(buffer);
        }
    }

    /// Marks an outbox as dirty (ready to send) again, if it has pending bytes.
    pub fn mark_dirty_if_pending(&mut self, slot: Slot) {
        let outbox = &mut self.slots[slot.index()];
        if outbox.pending > 0 {
            outbox.mark_dirty(slot, &mut self.work_lists);
        }
    }

    /// When the batch in flight last made progress. `None` if no batch is in flight.
    pub fn stuck_since(&self, slot: Slot) -> Option<MonoTime> {
        let outbox = &self.slots[slot.index()];
        outbox.in_flight.then_some(outbox.progress_at)
    }
}
