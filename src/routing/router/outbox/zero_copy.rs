//! Sends large messages directly from the buffer in which they were received. *Hot path.*
//!
//! An outbox references the receive buffer if the message can be sent in the same turn (one pass of
//! the shard's event loop).
//!
//! Gain: without it, messages of 4 to 30 KiB take up to 7 % more CPU time.
//!
//! Invariant: no outbox references a receive buffer after the turn ([`Outboxes::end_borrowing`]).
//! These buffers are scarce, and a slow consumer must not hold on to them.

use super::{Outbox, Outboxes};
use bytes::Bytes;
use trunkline_base::ids::Slot;

/// The receive buffer that outboxes may borrow from, and the outboxes that have borrowed.
#[derive(Debug, Default)]
pub(super) struct ZeroCopy {
    /// The receive buffer that holds the bytes being processed.
    source: Option<Bytes>,
    borrowers: Vec<Slot>,
}

impl Outboxes {
    /// Sets the receive buffer that holds the bytes processed from now on. With `None`, they may be
    /// anywhere, and are copied.
    pub fn set_receive_buffer(&mut self, buffer: Option<Bytes>) {
        self.zero_copy.source = buffer;
    }

    /// Ends the turn by copying everything that is still borrowed from receive buffers.
    #[inline]
    pub fn end_borrowing(&mut self) {
        while let Some(slot) = self.zero_copy.borrowers.pop() {
            let outbox = &mut self.slots[slot.index()];
            for batch in outbox.full.iter_mut().chain([&mut outbox.open]) {
                batch.copy_borrowed();
            }
        }
    }
}

impl ZeroCopy {
    /// Appends the tail of a large message (its bytes after the subject). The tail stays in its
    /// receive buffer if the outbox can be sent in this turn.
    #[inline(never)]
    pub(super) fn append(&mut self, slot: Slot, outbox: &mut Outbox, tail: &[u8]) {
        let source = match &self.source {
            Some(source) if !outbox.in_flight && contains(source, tail) => source,
            _ => return outbox.open.buffer_mut().extend_from_slice(tail),
        };

        outbox.open.borrow(source.slice_ref(tail));
        if self.borrowers.last() != Some(&slot) {
            self.borrowers.push(slot);
        }
    }
}

fn contains(whole: &[u8], part: &[u8]) -> bool {
    let whole = whole.as_ptr_range();
    let part = part.as_ptr_range();
    whole.start <= part.start && part.end <= whole.end
}

#[cfg(test)]
mod tests {
    use super::super::OutboxLimits;
    use super::*;
    use trunkline_base::limits::SHARED_TAIL_BYTES;

    const SLOT: Slot = Slot(0);

    fn outboxes() -> Outboxes {
        let mut outboxes = Outboxes::new(OutboxLimits {
            pending: 1 << 20,
            may_stall_publishers: false,
        });
        outboxes.open(SLOT);
        outboxes
    }

    fn deliver(outboxes: &mut Outboxes, tail: &[u8]) {
        let _ = outboxes.deliver(SLOT, b"MSG a 1 ", tail, None, tail.len());
    }

    /// The address of the tail of the only message in the outbox.
    fn place(outboxes: &mut Outboxes) -> *const u8 {
        let batch = outboxes.take_batch(SLOT).expect("a message waits");
        let place = batch
            .slices(b"MSG a 1 ".len())
            .next()
            .expect("a tail")
            .as_ptr();
        outboxes.record_sent(SLOT, batch.len());
        outboxes.finish_batch(SLOT, batch);
        place
    }

    #[test]
    fn a_large_message_is_sent_from_its_receive_buffer() {
        let buffer = Bytes::from(vec![b'x'; 2 * SHARED_TAIL_BYTES]);
        let mut outboxes = outboxes();
        outboxes.set_receive_buffer(Some(buffer.clone()));
        deliver(&mut outboxes, &buffer[1..]);
        assert_eq!(place(&mut outboxes), buffer[1..].as_ptr());
        deliver(&mut outboxes, &buffer[1..SHARED_TAIL_BYTES]);
        assert_ne!(place(&mut outboxes), buffer[1..].as_ptr(), "too small");
        let elsewhere = vec![b'x'; SHARED_TAIL_BYTES];
        deliver(&mut outboxes, &elsewhere);
        assert_ne!(place(&mut outboxes), elsewhere.as_ptr());
        outboxes.set_receive_buffer(None);
        deliver(&mut outboxes, &buffer[1..]);
        assert_ne!(place(&mut outboxes), buffer[1..].as_ptr());
    }

    #[test]
    fn nothing_is_in_receive_buffers_after_the_turn() {
        let buffer = Bytes::from(vec![b'x'; SHARED_TAIL_BYTES]);
        let mut outboxes = outboxes();
        outboxes.set_receive_buffer(Some(buffer.clone()));
        // Enough for several batches.
        for _ in 0..100 {
            deliver(&mut outboxes, &buffer);
        }
        let first = outboxes.take_batch(SLOT).expect("messages wait");
        // While a batch is in flight, later ones may have to wait a long time.
        deliver(&mut outboxes, &buffer);
        drop(first);
        outboxes.set_receive_buffer(None);
        assert!(!buffer.is_unique());
        outboxes.end_borrowing();
        assert!(buffer.is_unique());
    }
}
