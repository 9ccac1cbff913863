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
use trunkline_protocols::protocol::mqtt::window::{PushOutcome, Window};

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
        self.slots[slot.index()].dialect = Dialect::Mqtt;
        let windows = &mut self.windows.by_slot;
        windows.resize_with(windows.len().max(slot.index() + 1), || None);
        windows[slot.index()] = Some(Box::new(window));
    }

    /// Runs `action`, which lets a slot's window append to its outbox. Returns `None` if the outbox
    /// accepts no more data, or the slot has no window.
    #[inline]
    pub fn with_window<T>(
        &mut self,
        slot: Slot,
        action: impl FnOnce(&mut Window, &mut Scratch, &mut Vec<u8>) -> T,
    ) -> Option<T> {
        let outbox = self.slots.get_mut(slot.index())?;
        if !outbox.is_accepting {
            return None;
        }
        let window = self.windows.by_slot.get_mut(slot.index())?.as_deref_mut()?;

        window.now = self.now;
        let buffer = outbox.open_buffer(&mut self.spare_buffers, &mut self.memory);
        let len_before = buffer.len();
        let result = action(window, &mut self.windows.scratch, buffer);
        let added = buffer.len() - len_before;

        // What the window holds back counts against the outbox's limit.
        outbox.window_bytes = window.queued_bytes();
        let limit = self.limits.pending.saturating_sub(outbox.window_bytes);
        if added > 0 {
            outbox.record_added_bytes(added, slot, &mut self.work_lists, limit);
            return Some(result);
        }

        if outbox.counted_bytes() + outbox.window_bytes > self.limits.pending {
            outbox.is_accepting = false;
            self.work_lists.overflowed.push(slot);
        }

        // Nothing was appended, so return the unused buffer to the pool.
        if outbox.open.is_empty() {
            let unused = std::mem::take(&mut outbox.open);
            self.recycle(unused);
        }
        Some(result)
    }

    /// Returns a slot's window, even if its outbox accepts no more data.
    pub fn window(&self, slot: Slot) -> Option<&Window> {
        self.windows.by_slot.get(slot.index())?.as_deref()
    }

    /// Counts a message that did not come through the router.
    pub fn count_delivery(&mut self, slot: Slot, size: usize) {
        self.slots[slot.index()].traffic.count(size);
    }

    /// [`Window::push_live`] explains `is_own` and `lacks_copy`.
    #[inline]
    pub(in crate::router) fn deliver_to_window(
        &mut self,
        slot: Slot,
        head: &[u8],
        message: &Message<'_>,
        is_own: bool,
        lacks_copy: impl FnOnce() -> bool,
    ) -> (Delivered, PushOutcome) {
        let outcome = self.with_window(slot, |window, scratch, out| {
            window.push_live(head, message, is_own, lacks_copy, scratch, out)
        });
        let Some(outcome) = outcome else {
            return (Delivered::Rejected, PushOutcome::Skipped);
        };

        let outbox = &mut self.slots[slot.index()];
        if outcome == PushOutcome::Accepted {
            outbox.traffic.count(message.payload().len());
        }
        let cold_above = self.cold_above.saturating_sub(outbox.window_bytes);
        (outbox.delivery_status(cold_above), outcome)
    }
}
