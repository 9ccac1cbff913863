//! Hands the batches of an outbox (a connection's output buffer) to the I/O runtime, and accounts
//! for the bytes that the runtime sends. *Hot path.*

use super::{CREDIT_MAX, Outboxes};
use crate::router::send_batch::SendBatch;
use trunkline_base::clock::Now;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{BATCH_BYTES, BATCHES_SPARE};

impl Outboxes {
    /// Takes the next batch to send, if there is one and none is in flight. The runtime returns it
    /// through [`Outboxes::finished`].
    pub fn take(&mut self, slot: Slot) -> Option<SendBatch> {
        let outbox = self.boxes.get_mut(slot.index())?;
        outbox.is_heavy = false;
        if outbox.in_flight || outbox.pending == 0 {
            return None;
        }
        let batch = outbox
            .full
            .pop_front()
            .unwrap_or_else(|| std::mem::take(&mut outbox.open));
        assert!(!batch.is_empty(), "pending bytes are in a batch");
        outbox.in_flight = true;
        outbox.unsent = batch.len();
        outbox.progress = self.now;
        if outbox.messages_taken != outbox.traffic.messages {
            outbox.messages_taken = outbox.traffic.messages;
            outbox.delivered_at = Some(self.now);
        }
        Some(batch)
    }

    /// Splits the next batch into batches of the usual size, if a large message has made it long.
    pub fn split_next_batch(&mut self, slot: Slot) {
        let outbox = &mut self.boxes[slot.index()];
        if outbox.next_batch().len() <= 2 * BATCH_BYTES {
            return;
        }
        let long = outbox.full.pop_front();
        let long = long.unwrap_or_else(|| std::mem::take(&mut outbox.open));
        for mut piece in long.pieces().into_iter().rev() {
            // A chunk may end in the middle of a message, so it must be sent as it is.
            piece.is_fixed = true;
            outbox.full.push_front(piece);
        }
    }

    /// Records that the kernel accepted `bytes` of the batch in flight.
    pub fn sent(&mut self, slot: Slot, bytes: usize) {
        let outbox = &mut self.boxes[slot.index()];
        outbox.pending -= bytes;
        outbox.unsent -= bytes;
        outbox.excused = outbox.excused.min(outbox.pending);
        outbox.progress = self.now;
        outbox.credit = (outbox.credit + bytes).min(CREDIT_MAX);
        if !outbox.feeders.is_empty() && outbox.pending + outbox.held <= outbox.resume_below {
            self.resumes.append(&mut outbox.feeders);
        }
    }

    /// Takes back the batch that was in flight, which allows the next one to be sent.
    pub fn finished(&mut self, slot: Slot, batch: SendBatch) {
        let outbox = &mut self.boxes[slot.index()];
        assert!(outbox.in_flight, "a batch comes back once");
        outbox.in_flight = false;
        // The rest of an abandoned batch will never be sent.
        outbox.pending -= std::mem::take(&mut outbox.unsent);
        if outbox.pending > 0 {
            outbox.wait_for_send(slot, &mut self.waiting);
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
        if self.spare.len() < BATCHES_SPARE && buffer.capacity() <= BATCH_BYTES * 2 {
            self.spare.push(buffer);
        }
    }

    /// Marks an outbox as dirty (ready to send) again, if it has pending bytes.
    pub fn put_back(&mut self, slot: Slot) {
        let outbox = &mut self.boxes[slot.index()];
        if outbox.pending > 0 {
            outbox.wait_for_send(slot, &mut self.waiting);
        }
    }

    /// When the batch in flight last made progress. `None` if no batch is in flight.
    pub fn stuck_since(&self, slot: Slot) -> Option<Now> {
        let outbox = &self.boxes[slot.index()];
        outbox.in_flight.then_some(outbox.progress)
    }
}
