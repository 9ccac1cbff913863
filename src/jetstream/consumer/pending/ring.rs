//! A ring buffer of a consumer's latest first deliveries, in stream order. *Hot path.*
//!
//! A message is *fresh* while it awaits the ack of its first delivery and nothing else has happened
//! to it. Most messages stay fresh until they are acked, and need nothing but their position here.
//! When a message is acked or promoted to a full entry (an `Unacked` in the slab of pending
//! messages), its position remains until it reaches the front.
//!
//! Gain: without the ring, the `stream-consume-ack` benchmark uses 26 % more CPU time.
//!
//! Invariants
//! - Positions are sorted by sequence, and by delivery time.
//! - The front position is fresh, except between [`Ring::vacate`] and [`Ring::trim`].
//! - The ring is small enough that a pass over all positions is short.

use std::collections::VecDeque;
use trunkline_log::Sequence;

/// A position in the ring, which records a message's first delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct RingEntry {
    pub(super) sequence: Sequence,
    pub(super) consumer_sequence: u64,
    /// The delivery time, in nanoseconds on the shard's clock.
    pub(super) delivered_at: i64,
    /// [`FRESH`], [`REMOVED`], or the slot of the entry to which the message was promoted.
    slot: u32,
    /// The number of non-fresh positions directly before this one when it was added.
    gap: u32,
}

/// The state of a position's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RingEntryState {
    Fresh,
    /// Promoted to the entry in this slot.
    Promoted(u32),
    Removed,
}

const FRESH: u32 = u32::MAX;
const REMOVED: u32 = u32::MAX - 1;

/// Limits the ring to one megabyte. Older messages are promoted to full entries to make space.
const MAX_POSITIONS: usize = if cfg!(test) { 1 << 11 } else { 1 << 15 };

/// The capacity that is never released, and not counted as memory usage.
const MIN_CAPACITY: usize = 128;

/// The ring is sparse if it has more than this many positions per fresh one, plus a small
/// allowance.
const SPARSE_RATIO: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Ring {
    entries: VecDeque<RingEntry>,
    fresh_count: usize,
    /// One past the index of the last fresh position.
    fresh_end: usize,
    /// The deliveries before this index are recorded in the log.
    recorded_end: usize,
    /// The number of fresh positions from `recorded_end` on.
    unrecorded_count: usize,
}

impl RingEntry {
    #[inline]
    pub(super) fn state(&self) -> RingEntryState {
        match self.slot {
            FRESH => RingEntryState::Fresh,
            REMOVED => RingEntryState::Removed,
            slot => RingEntryState::Promoted(slot),
        }
    }

    #[inline]
    pub(super) fn is_fresh(&self) -> bool {
        self.slot == FRESH
    }
}

impl Ring {
    /// Returns the number of fresh messages.
    #[inline]
    pub(super) fn fresh_count(&self) -> usize {
        self.fresh_count
    }

    /// Returns the number of fresh messages that are not yet recorded in the log.
    pub(super) fn unrecorded_count(&self) -> usize {
        self.unrecorded_count
    }

    /// Returns the memory used beyond `MIN_CAPACITY` positions.
    pub(super) fn extra_bytes(&self) -> usize {
        self.entries.capacity().saturating_sub(MIN_CAPACITY) * size_of::<RingEntry>()
    }

    #[inline]
    pub(super) fn entries(&self) -> &VecDeque<RingEntry> {
        &self.entries
    }

    pub(super) fn last_fresh(&self) -> Option<&RingEntry> {
        self.entries.get(self.fresh_end.checked_sub(1)?)
    }

    /// Whether the delivery at index `index` is recorded in the log.
    #[inline]
    pub(super) fn is_recorded(&self, index: usize) -> bool {
        index < self.recorded_end
    }

    /// Whether a pending message with this sequence would be in the ring.
    #[inline]
    pub(super) fn covers(&self, sequence: Sequence) -> bool {
        (self.entries.front()).is_some_and(|first| first.sequence <= sequence)
    }

    /// Returns the index of a message's position.
    #[inline]
    pub(super) fn find(&self, sequence: Sequence) -> Option<usize> {
        // If the sequences have no gaps, the distance from the front's sequence is the index.
        let distance = sequence.checked_sub(self.entries.front()?.sequence)?;
        let guess = usize::try_from(distance).unwrap_or(usize::MAX);
        match self.entries.get(guess) {
            Some(entry) if entry.sequence == sequence => Some(guess),
            _ => self.search(sequence),
        }
    }

    fn search(&self, sequence: Sequence) -> Option<usize> {
        if self.entries.back()?.sequence < sequence {
            return None;
        }
        self.entries
            .binary_search_by_key(&sequence, |entry| entry.sequence)
            .ok()
    }

    /// Whether the ring is too full or too sparse for `added` more positions, so that the front
    /// message should be promoted to a full entry. A few old messages would otherwise pin the
    /// positions of everything acked since.
    #[inline]
    pub(super) fn is_crowded(&self, added: usize) -> bool {
        let len = self.entries.len();
        len > 0
            && (len + added > MAX_POSITIONS
                || len > SPARSE_RATIO * self.fresh_count + MIN_CAPACITY / 2)
    }

    /// Appends fresh positions for messages with consecutive sequences.
    #[inline]
    pub(super) fn push(
        &mut self,
        first: Sequence,
        first_consumer_seq: u64,
        count: usize,
        delivered_at: i64,
    ) {
        debug_assert!(
            self.entries.back().is_none_or(|last| last.sequence < first),
            "places are in stream order"
        );
        if count == 0 {
            return;
        }

        let gap = u32::try_from(self.entries.len() - self.fresh_end).unwrap_or(0);
        let entry = |index: usize, gap| RingEntry {
            sequence: first + index as u64,
            consumer_sequence: first_consumer_seq + index as u64,
            delivered_at,
            slot: FRESH,
            gap,
        };
        self.entries.push_back(entry(0, gap));
        if count > 1 {
            self.entries.extend((1..count).map(|index| entry(index, 0)));
        }

        self.fresh_end = self.entries.len();
        self.fresh_count += count;
        self.unrecorded_count += count;
    }

    /// Marks the message at index `index` as promoted to `slot`, or as removed. If it was at the
    /// front, the caller must then call [`Ring::trim`].
    #[inline]
    pub(super) fn vacate(&mut self, index: usize, slot: Option<u32>) {
        let entry_slot = &mut self.entries[index].slot;
        if std::mem::replace(entry_slot, slot.unwrap_or(REMOVED)) != FRESH {
            return;
        }

        self.fresh_count -= 1;
        self.unrecorded_count -= usize::from(index >= self.recorded_end);
        if index + 1 == self.fresh_end {
            // Move `fresh_end` back to the previous fresh position. `gap` skips the positions that
            // an earlier call has already passed, so each is visited only once.
            while let Some(last) = self.last_fresh().filter(|last| !last.is_fresh()) {
                self.fresh_end = (self.fresh_end - 1).saturating_sub(last.gap as usize);
            }
        }
    }

    /// Drops the positions before the first fresh one, and passes the slots of promoted messages to
    /// `on_promoted`.
    #[inline]
    pub(super) fn trim(&mut self, mut on_promoted: impl FnMut(u32)) {
        let mut dropped = 0;
        while let Some(state) = self.entries.front().map(RingEntry::state) {
            match state {
                RingEntryState::Fresh => break,
                RingEntryState::Promoted(slot) => on_promoted(slot),
                RingEntryState::Removed => {}
            }
            self.entries.pop_front();
            dropped += 1;
        }
        self.recorded_end = self.recorded_end.saturating_sub(dropped);
        self.fresh_end = self.fresh_end.saturating_sub(dropped);

        let len = self.entries.len();
        let capacity = self.entries.capacity();
        if len * SPARSE_RATIO < capacity && capacity > MIN_CAPACITY {
            self.entries.shrink_to(MIN_CAPACITY.max(len * 2));
        }
    }

    /// Returns the fresh positions that are not yet recorded in the log, and marks them as
    /// recorded.
    pub(super) fn take_unrecorded(&mut self) -> impl Iterator<Item = &RingEntry> {
        let from = std::mem::replace(&mut self.recorded_end, self.entries.len());
        self.unrecorded_count = 0;
        self.entries.range(from..).filter(|entry| entry.is_fresh())
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            entries,
            fresh_count,
            fresh_end,
            recorded_end,
            unrecorded_count,
        } = self;

        let fresh_from = |index: usize| {
            let entries = entries.iter().skip(index);
            entries.filter(|entry| entry.is_fresh()).count()
        };
        assert!(entries.front().is_none_or(RingEntry::is_fresh));
        assert_eq!(fresh_from(0), *fresh_count);
        assert_eq!(fresh_from(*recorded_end), *unrecorded_count);
        assert_eq!(fresh_from(*fresh_end), 0);
    }
}
