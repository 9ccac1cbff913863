//! Outboxes whose only writer does its own flow control, such as a replica link. *Hot path.*

use super::Outboxes;
use bytes::Bytes;
use trunkline_base::ids::Slot;

impl Outboxes {
    /// Appends the bytes that `encode` writes, and then `shared` without a copy. The outbox never
    /// overflows.
    #[inline]
    pub fn write_paced(
        &mut self,
        slot: Slot,
        encode: impl FnOnce(&mut Vec<u8>),
        shared: Option<Bytes>,
    ) {
        let outbox = &mut self.slots[slot.index()];
        if !outbox.is_accepting {
            return;
        }

        let buffer = outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
        let len_before = buffer.len();
        encode(buffer);
        let mut added = buffer.len() - len_before;
        if let Some(shared) = shared {
            added += shared.len();
            outbox.open.splice(shared);
        }

        outbox.record_added_bytes(added, slot, &mut self.work_lists, usize::MAX);
    }
}
