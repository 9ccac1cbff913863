//! The latest first deliveries of a consumer, side by side in stream order. *Hot path.*
//!
//! A message is *fresh* while it waits for the ack of its first delivery and nothing else has
//! happened to it. Most messages are never anything else, and need no more than their place here.
//! A place stays when its message is acknowledged or moves to an entry, until it is the first one.
//!
//! Gain: `stream-consume-ack` takes 26 % more processor time without it.
//!
//! Invariants
//! - Places ascend by sequence, and by the time of the delivery.
//! - The first place is fresh, except between [`Ring::vacate`] and [`Ring::trim`].
//! - The places are few enough that a pass over all of them is short.

use std::collections::VecDeque;
use trunkline_log::Sequence;

/// The first delivery of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) sequence: Sequence,
    pub(super) consumer_sequence: u64,
    /// When it was delivered, in nanoseconds on the shard's clock.
    pub(super) since: i64,
    /// [`FRESH`], [`GONE`], or the slot of the entry that the message has moved to.
    holds: u32,
    /// So many places just before it were not fresh when it was added.
    gap: u32,
}

/// Where the message of a place is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holds {
    Fresh,
    /// In the entry with this slot.
    Moved(u32),
    Gone,
}

const FRESH: u32 = u32::MAX;
const GONE: u32 = u32::MAX - 1;

/// The places take a megabyte at most. Older messages move to entries.
const PLACES_MAX: usize = if cfg!(test) { 1 << 11 } else { 1 << 15 };

/// Places whose memory is kept, and is not counted.
const PLACES_KEPT: usize = 128;

/// A ring is sparse if it has more than so many places for each fresh one, beside a few.
const SPARSE: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Ring {
    places: VecDeque<Place>,
    fresh: usize,
    /// The index behind the last fresh place.
    fresh_end: usize,
    /// The log knows of the deliveries before this index.
    noted: usize,
    /// The fresh places from there on.
    news: usize,
}

impl Place {
    #[inline]
    pub(super) fn holds(&self) -> Holds {
        match self.holds {
            FRESH => Holds::Fresh,
            GONE => Holds::Gone,
            slot => Holds::Moved(slot),
        }
    }

    #[inline]
    pub(super) fn is_fresh(&self) -> bool {
        self.holds == FRESH
    }
}

impl Ring {
    /// The number of fresh messages.
    #[inline]
    pub(super) fn fresh(&self) -> usize {
        self.fresh
    }

    /// The number of fresh messages that the log does not know of.
    pub(super) fn news(&self) -> usize {
        self.news
    }

    /// The memory that it takes beyond that of a few places.
    pub(super) fn further_bytes(&self) -> usize {
        self.places.capacity().saturating_sub(PLACES_KEPT) * size_of::<Place>()
    }

    #[inline]
    pub(super) fn places(&self) -> &VecDeque<Place> {
        &self.places
    }

    pub(super) fn last_fresh(&self) -> Option<&Place> {
        self.places.get(self.fresh_end.checked_sub(1)?)
    }

    /// Whether the log knows of the delivery at this index.
    #[inline]
    pub(super) fn is_noted(&self, at: usize) -> bool {
        at < self.noted
    }

    /// Whether a pending message with this sequence would have a place.
    #[inline]
    pub(super) fn covers(&self, sequence: Sequence) -> bool {
        (self.places.front()).is_some_and(|first| first.sequence <= sequence)
    }

    /// The index of the place of a message.
    #[inline]
    pub(super) fn find(&self, sequence: Sequence) -> Option<usize> {
        // Without gaps in the sequences, the distance is the index.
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

    /// Whether the first message should move to an entry before so many places are added. A few
    /// old messages would otherwise keep the places of all that were acknowledged since.
    #[inline]
    pub(super) fn is_crowded(&self, added: usize) -> bool {
        let len = self.places.len();
        len > 0 && (len + added > PLACES_MAX || len > SPARSE * self.fresh + PLACES_KEPT / 2)
    }

    /// Adds fresh places for messages whose numbers follow each other.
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
        let place = |at: usize, gap| Place {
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

    /// The message at this index has moved to a slot, or is gone. [`Ring::trim`] must follow if it
    /// was the first one.
    #[inline]
    pub(super) fn vacate(&mut self, at: usize, slot: Option<u32>) {
        let holds = &mut self.places[at].holds;
        if std::mem::replace(holds, slot.unwrap_or(GONE)) != FRESH {
            return;
        }
        self.fresh -= 1;
        self.news -= usize::from(at >= self.noted);
        if at + 1 == self.fresh_end {
            // The gaps let this pass each place only once.
            while let Some(last) = self.last_fresh().filter(|last| !last.is_fresh()) {
                self.fresh_end = (self.fresh_end - 1).saturating_sub(last.gap as usize);
            }
        }
    }

    /// Drops the places before the first fresh one. `moved` gets the slots that they name.
    #[inline]
    pub(super) fn trim(&mut self, mut moved: impl FnMut(u32)) {
        let mut dropped = 0;
        while let Some(holds) = self.places.front().map(Place::holds) {
            match holds {
                Holds::Fresh => break,
                Holds::Moved(slot) => moved(slot),
                Holds::Gone => {}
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

    /// The fresh places that the log does not know of. From now on it does.
    pub(super) fn take_news(&mut self) -> impl Iterator<Item = &Place> {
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
