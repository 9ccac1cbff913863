//! Deliveries that are encoded directly into an outbox. *Hot path* of stream output.

use super::{Delivered, Outboxes};
use trunkline_base::ids::Slot;

/// The lengths of a delivery.
#[derive(Clone, Copy, Debug)]
pub(in crate::router) struct Lengths {
    /// The message size for the traffic counters.
    pub(in crate::router) size: usize,
    /// An upper bound on the bytes written to the outbox.
    pub(in crate::router) written_max: usize,
}

impl Outboxes {
    /// Appends the delivery that `write` encodes. `write` is not called if the outbox is not
    /// accepting.
    #[inline(always)]
    pub(in crate::router) fn deliver_written(
        &mut self,
        slot: Slot,
        lengths: Lengths,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Delivered {
        let outbox = &mut self.boxes[slot.index()];
        if !outbox.accepts {
            return Delivered::No;
        }
        outbox.traffic.count(lengths.size);
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        // Reserve up front, or the few bytes that follow a large payload would make the buffer
        // double its capacity.
        copied.reserve(lengths.written_max);
        let before = copied.len();
        write(copied);
        let added = copied.len() - before;
        debug_assert!(added <= lengths.written_max);
        outbox.added(added, slot, &mut self.waiting, self.limits.pending);
        outbox.load(self.share)
    }
}
