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
        say: impl FnOnce(&mut Vec<u8>),
        shared: Option<Bytes>,
    ) {
        let outbox = &mut self.boxes[slot.index()];
        if !outbox.accepts {
            return;
        }
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        let before = copied.len();
        say(copied);
        let mut added = copied.len() - before;
        if let Some(shared) = shared {
            added += shared.len();
            outbox.open.splice(shared);
        }
        outbox.added(added, slot, &mut self.waiting, usize::MAX);
    }
}
