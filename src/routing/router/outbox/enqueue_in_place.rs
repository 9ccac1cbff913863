//! Deliveries that are encoded directly into an outbox. *Hot path* of stream output.

use super::{Delivered, Outboxes};
use trunkline_base::ids::Slot;

/// The lengths of a delivery.
#[derive(Clone, Copy, Debug)]
pub(in crate::router) struct DeliveryLengths {
    /// The message size for the traffic counters.
    pub(in crate::router) size: usize,
    /// An upper bound on the bytes written to the outbox.
    pub(in crate::router) written_max: usize,
}

impl Outboxes {
    /// Appends the delivery that `write` encodes. `write` is not called if the outbox is not
    /// accepting.
    #[inline(always)]
    pub(in crate::router) fn deliver_in_place(
        &mut self,
        slot: Slot,
        lengths: DeliveryLengths,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Delivered {
        let outbox = &mut self.slots[slot.index()];
        if !outbox.is_accepting {
            return Delivered::Rejected;
        }

        outbox.traffic.count(lengths.size);
        let buffer = outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
        // Reserve up front, or the few bytes that follow a large payload would make the buffer
        // double its capacity.
        buffer.reserve(lengths.written_max);
        let len_before = buffer.len();
        write(buffer);
        let added = buffer.len() - len_before;
        debug_assert!(added <= lengths.written_max);

        outbox.record_added_bytes(added, slot, &mut self.work_lists, self.limits.pending);
        outbox.delivery_status(self.cold_above)
    }
}
