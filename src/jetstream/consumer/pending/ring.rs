//! A ring buffer of a consumer's latest first deliveries, in stream order. *Hot path.*
//!
//! A message is *fresh* while it awaits the ack of its first delivery and nothing else has happened
//! to it. Most messages stay fresh until they are acked, and need nothing but their position here.
//! When a message is acked or promoted to a full entry (an `Unacked` in the slab of pending
//! messages), its position remains until it reaches the front.
//!
//! Without the ring, the `stream-consume-ack` benchmark uses 26 % more CPU time.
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
    pub(super) since: i64,
    /// [`FRESH`], [`GONE`], or the slot of the entry to which the message was promoted.
    holds: u32,
    /// The number of non-fresh positions directly before this one when it was added.
    gap: u32,
}

/// The state of a position's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RingEntryState {
    Fresh,
    /// Promoted to the entry in this slot.
    Moved(u32),
    Gone,
}

const FRESH: u32 = u32::MAX;
const GONE: u32 = u32::MAX - 1;

/// Limits the ring to one megabyte. Older messages are promoted to full entries to make space.
const PLACES_MAX: usize = if cfg!(test) { 1 << 11 } else { 1 << 15 };

/// The capacity that is never released, and not counted as memory usage.
const PLACES_KEPT: usize = 128;

/// The ring is sparse if it has more than this many positions per fresh one, plus a small
/// allowance.
const SPARSE: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Ring {
    places: VecDeque<RingEntry>,
    fresh: usize,
    /// One past the index of the last fresh position.
    fresh_end: usize,
    /// The deliveries before this index are recorded in the log.
    noted: usize,
    /// The number of fresh positions from `noted` on.
    news: usize,
}

impl RingEntry {
    #[inline]
    pub(super) fn holds(&self) -> RingEntryState {
        match self.holds {
            FRESH => RingEntryState::Fresh,
            GONE => RingEntryState::Gone,
            slot => RingEntryState::Moved(slot),
        }
    }

    #[inline]
    pub(super) fn is_fresh(&self) -> bool {
        self.holds == FRESH
    }
}

impl Ring {
    /// Returns the number of fresh messages.
    #[inline]
    pub(super) fn fresh(&self) -> usize {
        self.fresh
    }

    /// Returns the number of fresh messages that are not yet recorded in the log.
    pub(super) fn news(&self) -> usize {
        self.news
    }

    /// Returns the memory used beyond `PLACES_KEPT` positions.
    pub(super) fn further_bytes(&self) -> usize {
        self.places.capacity().saturating_sub(PLACES_KEPT) * size_of::<RingEntry>()
    }

    #[inline]
    pub(super) fn places(&self) -> &VecDeque<RingEntry> {
        &self.places
    }

    pub(super) fn last_fresh(&self) -> Option<&RingEntry> {
        self.places.get(self.fresh_end.checked_sub(1)?)
    }

    /// Whether the delivery at index `at` is recorded in the log.
    #[inline]
    pub(super) fn is_noted(&self, at: usize) -> bool {
        at < self.noted
    }

    /// Whether a pending message with this sequence would be in the ring.
    #[inline]
    pub(super) fn covers(&self, sequence: Sequence) -> bool {
        (self.places.front()).is_some_and(|first| first.sequence <= sequence)
    }

    /// Returns the index of a message's position.
    #[inline]
    pub(super) fn find(&self, sequence: Sequence) -> Option<usize> {
        // If the sequences have no gaps, the distance from the front's sequence is the index.
        let distance = sequence.checked_sub(self.places.front()?.sequence)?;
        let guess = usize::try_from(distance).unwrap_or(usize::MAX);
        match self.places.get(guess) {
            Some(place) if place.sequence == sequence => Some(guess),
            _ => self.search(sequence),
        }
    }

    fn search(&self, sequence: Sequence) -> Option<usize> {
        if self.places.back()?.sequence < sequence {
            return None;
        }
        let found = (self.places).binary_search_by_key(&sequence, |place| place.sequence);
        found.ok()
    }

    /// Whether the ring is too full or too sparse for `added` more positions, so that the front
    /// message should be promoted to a full entry. A few old messages would otherwise pin the
    /// positions of everything acked since.
    #[inline]
    pub(super) fn is_crowded(&self, added: usize) -> bool {
        let len = self.places.len();
        len > 0 && (len + added > PLACES_MAX || len > SPARSE * self.fresh + PLACES_KEPT / 2)
    }

    /// Appends fresh positions for messages with consecutive sequences.
    #[inline]
    pub(super) fn push(&mut self, first: Sequence, consumer_first: u64, count: usize, since: i64) {
        debug_assert!(
            self.places.back().is_none_or(|last| last.sequence < first),
            "places are in stream order"
        );
        if count == 0 {
            return;
        }
        let gap = u32::try_from(self.places.len() - self.fresh_end).unwrap_or(0);
        let place = |at: usize, gap| RingEntry {
            sequence: first + at as u64,
            consumer_sequence: consumer_first + at as u64,
            since,
            holds: FRESH,
            gap,
        };
        self.places.push_back(place(0, gap));
        if count > 1 {
            self.places.extend((1..count).map(|at| place(at, 0)));
        }
        self.fresh_end = self.places.len();
        self.fresh += count;
        self.news += count;
    }

    /// Marks the message at index `at` as promoted to `slot`, or as removed. If it was at the
    /// front, the caller must then call [`Ring::trim`].
    #[inline]
    pub(super) fn vacate(&mut self, at: usize, slot: Option<u32>) {
        let holds = &mut self.places[at].holds;
        if std::mem::replace(holds, slot.unwrap_or(GONE)) != FRESH {
            return;
        }
        self.fresh -= 1;
        self.news -= usize::from(at >= self.noted);
        if at + 1 == self.fresh_end {
            // Move `fresh_end` back to the previous fresh position. `gap` skips the positions that
            // an earlier call has already passed, so each is visited only once.
            while let Some(last) = self.last_fresh().filter(|last| !last.is_fresh()) {
                self.fresh_end = (self.fresh_end - 1).saturating_sub(last.gap as usize);
            }
        }
    }

    /// Drops the positions before the first fresh one, and passes the slots of promoted messages to
    /// `moved`.
    #[inline]
    pub(super) fn trim(&mut self, mut moved: impl FnMut(u32)) {
        let mut dropped = 0;
        while let Some(holds) = self.places.front().map(RingEntry::holds) {
            match holds {
                RingEntryState::Fresh => break,
                RingEntryState::Moved(slot) => moved(slot),
                RingEntryState::Gone => {}
            }
            self.places.pop_front();
            dropped += 1;
        }
        self.noted = self.noted.saturating_sub(dropped);
        self.fresh_end = self.fresh_end.saturating_sub(dropped);
        let len = self.places.len();
        let capacity = self.places.capacity();
        if len * SPARSE < capacity && capacity > PLACES_KEPT {
            self.places.shrink_to(PLACES_KEPT.max(len * 2));
        }
    }

    /// Returns the fresh positions that are not yet recorded in the log, and marks them as
    /// recorded.
    pub(super) fn take_unrecorded(&mut self) -> impl Iterator<Item = &RingEntry> {
        let from = std::mem::replace(&mut self.noted, self.places.len());
        self.news = 0;
        self.places.range(from..).filter(|place| place.is_fresh())
    }

    pub(super) fn check_invariants(&self) {
        let Self {
            places,
            fresh,
            fresh_end,
            noted,
            news,
        } = self;
        let fresh_from = |at: usize| {
            places
                .iter()
                .skip(at)
                .filter(|it| it.holds == FRESH)
                .count()
        };
        assert!(places.front().is_none_or(|first| first.holds == FRESH));
        assert_eq!([0, *noted, *fresh_end].map(fresh_from), [*fresh, *news, 0]);
    }
}
