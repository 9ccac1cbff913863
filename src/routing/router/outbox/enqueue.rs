//! Puts deliveries and other bytes into outboxes (the output buffers of connections). *Hot path.*

use super::memory_limit::MemoryLimit;
use super::{Delivered, Outbox, Outboxes, Waiting};
use bytes::Bytes;
use trunkline_base::ids::Slot;
use trunkline_base::limits::{BATCH_START_BYTES, OUTBOX_FLUSH_BYTES, SHARED_TAIL_BYTES};
use trunkline_protocols::protocol::message::{COPY_OVERRUN_BYTES_MAX, Message, UniformBatch};

impl Outboxes {
    /// Appends something other than a delivery.
    pub fn write(&mut self, slot: Slot, say: impl FnOnce(&mut Vec<u8>)) {
        let outbox = &mut self.boxes[slot.index()];
        if !outbox.accepts {
            // A migrating connection's outbox is marked as not accepting, but still takes these
            // bytes through its gate.
            if self.has_gate(slot) && self.has_room_behind_gate(slot) {
                self.open_gate(slot);
                self.write(slot, say);
                self.shut_gate(slot);
            }
            return;
        }
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        let before = copied.len();
        say(copied);
        let added = copied.len() - before;
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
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
        let Some(outbox) = self
            .boxes
            .get_mut(slot.index())
            .filter(|outbox| outbox.accepts)
        else {
            return Delivered::No;
        };
        outbox.traffic.count(size);
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        match shared {
            None if tail.len() < SHARED_TAIL_BYTES => {
                copied.extend_from_slice(head);
                copied.extend_from_slice(tail);
            }
            None => {
                copied.extend_from_slice(head);
                self.borrowing.put(slot, outbox, tail);
            }
            Some(tail) => {
                copied.extend_from_slice(head);
                outbox.open.splice(tail.clone());
            }
        }
        let added = head.len() + tail.len();
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
        outbox.load(self.share)
    }

    /// Appends a delivery that must be re-encoded for this connection, so that the publisher's
    /// bytes cannot be reused.
    pub(in crate::router) fn deliver_rewritten(
        &mut self,
        slot: Slot,
        head: &[u8],
        message: &Message<'_>,
    ) -> Delivered {
        let outbox = &mut self.boxes[slot.index()];
        if !outbox.accepts {
            return Delivered::No;
        }
        let dialect = outbox.dialect;
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        let before = copied.len();
        let size = dialect.write(head, message, copied);
        let added = copied.len() - before;
        outbox.traffic.count(size);
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
        outbox.load(self.share)
    }

    /// Whether an outbox can accept `bytes` more and stay within its limit.
    pub(in crate::router) fn has_room(&self, slot: Slot, bytes: usize) -> bool {
        let outbox = self.boxes.get(slot.index());
        outbox.is_some_and(|outbox| outbox.accepts && outbox.pending + bytes <= self.limits.pending)
    }

    /// Appends as many deliveries with the same head as the outbox accepts, and returns their
    /// number. `rendered` is the output of [`UniformBatch::write_behind`] for that head, if it is
    /// shared with other outboxes.
    pub(in crate::router) fn deliver_uniform(
        &mut self,
        slot: Slot,
        head: &[u8],
        uniform: &UniformBatch<'_>,
        rendered: Option<&[u8]>,
    ) -> (usize, Delivered) {
        let limit = self.limits.pending;
        let outbox = &mut self.boxes[slot.index()];
        let each = head.len() + uniform.first.tail.len();
        if !outbox.accepts {
            return (0, Delivered::No);
        }
        let mut uniform = *uniform;
        if outbox.counted() + each * uniform.count > limit {
            // Include one message more than fits, which makes the client a slow consumer.
            let count = limit.saturating_sub(outbox.counted()) / each + 1;
            uniform = uniform.beginning(count.min(uniform.count));
        }
        outbox
            .traffic
            .count_many(uniform.count, uniform.first.size());
        let mut left = uniform;
        loop {
            outbox.room(&mut self.spare, &mut self.pressure);
            let count = outbox.open.room_for(each).min(left.count);
            outbox.open.reserve(each * count + COPY_OVERRUN_BYTES_MAX);
            let copied = outbox.open.copied();
            if let Some(text) = rendered {
                let start = each * (uniform.count - left.count);
                copied.extend_from_slice(&text[start..][..each * count]);
            } else {
                left.beginning(count).write_behind(head, copied);
            }
            if count == left.count {
                break;
            }
            left = left.behind(count);
        }
        outbox.added(each * uniform.count, slot, &mut self.waiting, limit);
        (uniform.count, outbox.load(self.share))
    }
}

impl Outbox {
    /// Returns the open batch's buffer, starting a new batch if it is full.
    #[inline(always)]
    pub(super) fn room(
        &mut self,
        spare: &mut Vec<Vec<u8>>,
        pressure: &mut MemoryLimit,
    ) -> &mut Vec<u8> {
        if self.open.is_full() || self.open.has_no_buffer() {
            self.begin_batch(spare, pressure);
        }
        self.open.copied()
    }

    #[inline(never)]
    fn begin_batch(&mut self, spare: &mut Vec<Vec<u8>>, pressure: &mut MemoryLimit) {
        if self.open.is_full() {
            pressure.queued += self.open.len() as u64;
            self.full.push_back(std::mem::take(&mut self.open));
        }
        let buffer = spare.pop();
        let buffer = buffer.unwrap_or_else(|| Vec::with_capacity(BATCH_START_BYTES));
        self.open.begin_with(buffer);
    }

    /// The result for a delivery that the outbox has just accepted.
    #[inline(always)]
    pub(super) fn load(&self, share: usize) -> Delivered {
        if self.pending > share {
            Delivered::OverShare
        } else {
            Delivered::Yes
        }
    }

    /// Counts bytes that have been put into the open batch.
    #[inline(always)]
    pub(super) fn added(
        &mut self,
        bytes: usize,
        slot: Slot,
        waiting: &mut Waiting,
        pending_max: usize,
    ) {
        self.pending += bytes;
        if !self.in_flight {
            self.wait_for_send(slot, waiting);
            if self.pending >= OUTBOX_FLUSH_BYTES && !self.is_heavy {
                self.is_heavy = true;
                waiting.heavy.push(slot);
            }
        }
        if self.pending > pending_max && self.counted() > pending_max && self.accepts {
            self.accepts = false;
            waiting.overflowed.push(slot);
        }
    }
}
