//! Puts deliveries and other bytes into outboxes (the output buffers of connections). *Hot path.*

use super::memory_limit::MemoryAccounting;
use super::{Delivered, Outbox, Outboxes, WorkLists};
use bytes::Bytes;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{BATCH_START_BYTES, OUTBOX_FLUSH_BYTES, SHARED_TAIL_BYTES};
use trunkline_protocols::protocol::message::{COPY_OVERRUN_BYTES_MAX, Message, UniformBatch};

impl Outboxes {
    /// Appends something other than a delivery.
    pub fn write(&mut self, slot: Slot, encode: impl FnOnce(&mut Vec<u8>)) {
        let outbox = &mut self.slots[slot.index()];
        if !outbox.is_accepting {
            // A migrating connection's outbox is marked as not accepting, but still takes these
            // bytes through its gate.
            if self.has_gate(slot) && self.has_gated_capacity(slot) {
                self.open_gate(slot);
                self.write(slot, encode);
                self.close_gate(slot);
            }
            return;
        }

        let buffer = outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
        let len_before = buffer.len();
        encode(buffer);
        let added = buffer.len() - len_before;
        outbox.record_added_bytes(added, slot, &mut self.work_lists, self.limits.pending);
    }

    /// Appends a delivery: its head (the start of the `MSG` line) and its tail (the rest). The tail
    /// is either copied, or shared with other outboxes. `size` is the message size for the traffic
    /// counters.
    ///
    /// Always inlined, along with its callees, because it runs for every delivered message.
    #[inline(always)]
    pub(in crate::router) fn deliver(
        &mut self,
        slot: Slot,
        head: &[u8],
        tail: &[u8],
        shared: Option<&Bytes>,
        size: usize,
    ) -> Delivered {
        let outbox = self.slots.get_mut(slot.index());
        let Some(outbox) = outbox.filter(|outbox| outbox.is_accepting) else {
            return Delivered::Rejected;
        };

        outbox.traffic.count(size);
        let buffer = outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
        buffer.extend_from_slice(head);
        match shared {
            None if tail.len() < SHARED_TAIL_BYTES => buffer.extend_from_slice(tail),
            None => self.zero_copy.append(slot, outbox, tail),
            Some(tail) => outbox.open.splice(tail.clone()),
        }

        let added = head.len() + tail.len();
        outbox.record_added_bytes(added, slot, &mut self.work_lists, self.limits.pending);
        outbox.delivery_status(self.cold_above)
    }

    /// Appends a delivery that must be re-encoded for this connection, so that the publisher's
    /// bytes cannot be reused.
    pub(in crate::router) fn deliver_rewritten(
        &mut self,
        slot: Slot,
        head: &[u8],
        message: &Message<'_>,
    ) -> Delivered {
        let outbox = &mut self.slots[slot.index()];
        if !outbox.is_accepting {
            return Delivered::Rejected;
        }

        let dialect = outbox.dialect;
        let buffer = outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
        let len_before = buffer.len();
        let size = dialect.write(head, message, buffer);
        let added = buffer.len() - len_before;

        outbox.traffic.count(size);
        outbox.record_added_bytes(added, slot, &mut self.work_lists, self.limits.pending);
        outbox.delivery_status(self.cold_above)
    }

    /// Whether an outbox can accept `bytes` more and stay within its limit.
    pub(in crate::router) fn has_capacity(&self, slot: Slot, bytes: usize) -> bool {
        let outbox = self.slots.get(slot.index());
        outbox.is_some_and(|outbox| {
            outbox.is_accepting && outbox.pending + bytes <= self.limits.pending
        })
    }

    /// Appends as many deliveries with the same head as the outbox accepts, and returns their
    /// number. `rendered` is the output of [`UniformBatch::write_with_head`] for that head, if it
    /// is shared with other outboxes.
    pub(in crate::router) fn deliver_uniform(
        &mut self,
        slot: Slot,
        head: &[u8],
        uniform: &UniformBatch<'_>,
        rendered: Option<&[u8]>,
    ) -> (usize, Delivered) {
        let limit = self.limits.pending;
        let outbox = &mut self.slots[slot.index()];
        let message_bytes = head.len() + uniform.first.tail.len();
        if !outbox.is_accepting {
            return (0, Delivered::Rejected);
        }

        let mut uniform = *uniform;
        if outbox.counted_bytes() + message_bytes * uniform.count > limit {
            // Include one message more than fits, which makes the client a slow consumer.
            let count = limit.saturating_sub(outbox.counted_bytes()) / message_bytes + 1;
            uniform = uniform.take(count.min(uniform.count));
        }
        outbox
            .traffic
            .count_many(uniform.count, uniform.first.size());

        // Fill one batch after the other.
        let mut remaining = uniform;
        loop {
            outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
            let batch = &mut outbox.open;
            let count = batch.items_to_fill(message_bytes).min(remaining.count);
            batch.reserve(message_bytes * count + COPY_OVERRUN_BYTES_MAX);
            let buffer = batch.buffer_mut();
            if let Some(encoded) = rendered {
                let start = message_bytes * (uniform.count - remaining.count);
                buffer.extend_from_slice(&encoded[start..][..message_bytes * count]);
            } else {
                remaining.take(count).write_with_head(head, buffer);
            }

            if count == remaining.count {
                break;
            }
            remaining = remaining.skip(count);
        }

        let added = message_bytes * uniform.count;
        outbox.record_added_bytes(added, slot, &mut self.work_lists, limit);
        (uniform.count, outbox.delivery_status(self.cold_above))
    }
}

impl Outbox {
    /// Returns the open batch's buffer, starting a new batch if it is full.
    #[inline(always)]
    pub(super) fn open_buffer(
        &mut self,
        spare: &mut Vec<Vec<u8>>,
        memory: &mut MemoryAccounting,
    ) -> &mut Vec<u8> {
        if self.open.is_full() || self.open.has_no_buffer() {
            self.start_batch(spare, memory);
        }
        self.open.buffer_mut()
    }

    #[inline(never)]
    fn start_batch(&mut self, spare: &mut Vec<Vec<u8>>, memory: &mut MemoryAccounting) {
        if self.open.is_full() {
            memory.queued += self.open.len() as u64;
            self.full.push_back(std::mem::take(&mut self.open));
        }
        let buffer = spare
            .pop()
            .unwrap_or_else(|| Vec::with_capacity(BATCH_START_BYTES));
        self.open.set_buffer(buffer);
    }

    /// The result for a delivery that the outbox has just accepted.
    #[inline(always)]
    pub(super) fn delivery_status(&self, cold_above: usize) -> Delivered {
        if self.pending > cold_above {
            Delivered::OverShare
        } else {
            Delivered::Accepted
        }
    }

    /// Counts bytes that have been put into the open batch.
    #[inline(always)]
    pub(super) fn record_added_bytes(
        &mut self,
        bytes: usize,
        slot: Slot,
        work_lists: &mut WorkLists,
        pending_max: usize,
    ) {
        self.pending += bytes;
        if !self.in_flight {
            self.mark_dirty(slot, work_lists);
            if self.pending >= OUTBOX_FLUSH_BYTES && !self.is_heavy {
                self.is_heavy = true;
                work_lists.heavy.push(slot);
            }
        }

        if self.pending > pending_max && self.counted_bytes() > pending_max && self.is_accepting {
            self.is_accepting = false;
            work_lists.overflowed.push(slot);
        }
    }
}
