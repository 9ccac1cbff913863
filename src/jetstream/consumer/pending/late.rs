//! Pending messages that were delivered out of stream order. Only consumers with per-key ordering
//! have any. Such a consumer defers a message while an earlier one with the same key is in flight.
//! *Hot path* of those messages.

use std::collections::{BTreeMap, BTreeSet};
use trunkline_log::Sequence;

#[derive(Debug, Default)]
pub(super) struct OutOfOrder {
    /// Maps stream sequences to slots in the slab of pending entries.
    slots: BTreeMap<Sequence, u32>,
    /// The consumer sequence of each message's first delivery, with its slot.
    first_deliveries: BTreeSet<(u64, u32)>,
}

impl OutOfOrder {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    #[inline]
    pub(super) fn slot(&self, sequence: Sequence) -> Option<u32> {
        self.slots.get(&sequence).copied()
    }

    /// Iterates over the slots in stream order.
    pub(super) fn slots(&self) -> impl Iterator<Item = u32> {
        self.slots.values().copied()
    }

    pub(super) fn first_consumer_sequence(&self) -> Option<u64> {
        self.first_deliveries.first().map(|(first, _)| *first)
    }

    pub(super) fn insert(&mut self, sequence: Sequence, consumer_sequence: u64, slot: u32) {
        self.slots.insert(sequence, slot);
        self.first_deliveries.insert((consumer_sequence, slot));
    }

    pub(super) fn remove(&mut self, sequence: Sequence, consumer_sequence: u64, slot: u32) {
        self.slots.remove(&sequence);
        self.first_deliveries.remove(&(consumer_sequence, slot));
    }
}
