//! The outboxes of MQTT clients. Each has a [`Window`] in front of it, which queues the messages
//! that cannot be sent yet. *Hot path* of MQTT.
//!
//! Invariant: the messages queued in a window count towards both thresholds of its outbox: the
//! share, above which publishers are paused, and the limit, above which it overflows.

use super::{Delivered, Outboxes};
use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::Message;
use trunkline_protocols::protocol::mqtt::delivery::Scratch;
use trunkline_protocols::protocol::mqtt::window::{Taken, Window};

#[derive(Debug, Default)]
pub(super) struct Windows {
    by_slot: Vec<Option<Box<Window>>>,
    scratch: Scratch,
}

impl Windows {
    pub(super) fn close(&mut self, slot: Slot) {
        self.by_slot.get_mut(slot.index()).and_then(Option::take);
    }
}

impl Outboxes {
    /// Switches a slot to MQTT, so that deliveries are encoded as MQTT packets.
    pub fn open_window(&mut self, slot: Slot, window: Window) {
        self.boxes[slot.index()].dialect = Dialect::Mqtt;
        let all = &mut self.windows.by_slot;
        all.resize_with(all.len().max(slot.index() + 1), || None);
        all[slot.index()] = Some(Box::new(window));
    }

    /// Runs `action`, which lets a slot's window append to its outbox. Returns `None` if the outbox
    /// accepts no more data, or the slot has no window.
    #[inline]
    pub fn with_window<T>(
        &mut self,
        slot: Slot,
        act: impl FnOnce(&mut Window, &mut Scratch, &mut Vec<u8>) -> T,
    ) -> Option<T> {
        let outbox = self
            .boxes
            .get_mut(slot.index())
            .filter(|outbox| outbox.accepts)?;
        let window = self.windows.by_slot.get_mut(slot.index())?.as_deref_mut()?;
        window.now = self.now;
        let copied = outbox.room(&mut self.spare, &mut self.pressure);
        let before = copied.len();
        let result = act(window, &mut self.windows.scratch, copied);
        let added = copied.len() - before;
        outbox.held = window.waiting_bytes();
        let limit = self.limits.pending.saturating_sub(outbox.held);
        if added > 0 {
            outbox.added(added, slot, &mut self.waiting, limit);
            return Some(result);
        }
        if outbox.counted() + outbox.held > self.limits.pending {
            outbox.accepts = false;
            self.waiting.overflowed.push(slot);
        }
        // Nothing was appended, so return the unused buffer to the pool.
        if outbox.open.is_empty() {
            let unused = std::mem::take(&mut outbox.open);
            self.recycle(unused);
        }
        Some(result)
    }

    /// Counts a message that did not come through the router.
    pub fn count_delivery(&mut self, slot: Slot, size: usize) {
        self.boxes[slot.index()].traffic.count(size);
    }

    /// [`Window::push_live`] explains `is_own` and `lacks_copy`.
    #[inline]
    pub(in crate::router) fn deliver_to_window(
        &mut self,
        slot: Slot,
        delivery: (&[u8], &Message<'_>),
        is_own: bool,
        lacks_copy: impl FnOnce() -> bool,
    ) -> (Delivered, Taken) {
        let take = |window: &mut Window, scratch: &mut _, into: &mut _| {
            window.push_live(delivery, is_own, lacks_copy, scratch, into)
        };
        let Some(taken) = self.with_window(slot, take) else {
            return (Delivered::No, Taken::Skipped);
        };
        let outbox = &mut self.boxes[slot.index()];
        if taken == Taken::Yes {
            outbox.traffic.count(delivery.1.payload().len());
        }
        (outbox.load(self.share.saturating_sub(outbox.held)), taken)
    }
}
