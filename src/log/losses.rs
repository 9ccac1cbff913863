//! The list of a stream's losses. *Control path.*
//!
//! The list is kept in the log as the state (named value) [`LOSSES_STATE`], so it is stored and
//! replicated with the messages. Every cause of a loss writes to it, and every report of a loss
//! reads from it.
//!
//! ```text
//! number of sequences in entries that were dropped from the list, then for each loss:
//! cause | first sequence | last sequence | when it was found | time of the last message then
//! ```
//!
//! [`LossCause::Uncommitted`] is stored as a lost majority with the time [`UNCOMMITTED_TIME`].
//! Release 0.7 takes an unknown cause for damage, which is a certain loss. This way it reads a
//! possible loss, and preserves the marker when it rewrites the list.

use crate::Sequence;
use crate::format::checkpoint::SavedState;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use trunkline_base::codec::{Decode, Encode};

/// The name of the state that holds the list.
pub const LOSSES_STATE: &[u8] = b".losses";

/// The name of a state whose presence means that the log's last messages may have been lost. The
/// next leader skips their sequences, adds the loss to the list, and removes this state. Its value
/// is [`LossCause::as_state`].
pub const PENDING_LOSS_STATE: &[u8] = b".loss";

/// The name of a state that a mirror has while it recopies lost messages from its origin.
pub const RECOPY_STATE: &[u8] = b".work.mirror";

/// Maximum length of the list. Older losses are only counted.
const LOSSES_MAX: usize = 256;

/// Replaces the time of the last message in a stored loss with the cause `Uncommitted`. Such a loss
/// leaves no gap, so it needs no time. No message is from the first nanosecond of 1970.
const UNCOMMITTED_TIME: u64 = 1;

const RECENT_WINDOW_NANOS: u64 = 24 * 3600 * 1_000_000_000;

/// Messages that a stream may have acknowledged but no longer has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub cause: LossCause,
    /// A range that includes all lost messages.
    pub sequences: RangeInclusive<Sequence>,
    /// When the loss was found, in nanoseconds since the Unix epoch.
    pub found_at: u64,
    /// The time of the stream's last message when the loss was found, or 0 if it is unknown.
    pub last_time: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossCause {
    /// A power cut came before the fsync, with `durability: written`.
    PowerCut = 1,
    /// The files were damaged or missing, and no replica had an intact copy.
    Damage = 2,
    /// The stream continued although a majority of its replicas may have lost part of their logs.
    LostMajority = 3,
    /// A replica's history diverged, so these sequences were each used for two messages.
    Fork = 4,
    /// The survivor of a lost majority has these messages, but did not know them to be committed.
    /// Another leader may have acknowledged other messages with their sequences.
    Uncommitted,
}

impl LossCause {
    /// The name used in metrics and advisories.
    pub fn name(self) -> &'static str {
        match self {
            LossCause::PowerCut => "power_cut",
            LossCause::Damage => "damage",
            LossCause::LostMajority => "lost_majority",
            LossCause::Fork => "fork",
            LossCause::Uncommitted => "uncommitted",
        }
    }

    /// Whether such a loss is only possible: its range covers sequences that messages may have had.
    /// Otherwise the messages are known to be gone.
    pub fn is_unconfirmed(self) -> bool {
        !matches!(self, LossCause::Damage | LossCause::Fork)
    }

    /// Whether the sequences of such a loss may now refer to other messages.
    pub fn reuses_sequences(self) -> bool {
        matches!(self, LossCause::Fork | LossCause::Uncommitted)
    }

    /// The value for [`PENDING_LOSS_STATE`]. Release 0.5 writes an empty value, which means a power
    /// cut. `PendingLoss::from_state` decodes it.
    pub fn as_state(self) -> &'static [u8] {
        match self {
            LossCause::PowerCut => b"",
            _ => b"majority",
        }
    }

    /// Like `as_state`, for a stream that is known to have reached the sequence `floor`.
    pub fn as_state_with_floor(self, floor: Sequence) -> Vec<u8> {
        let mut value = self.as_state().to_vec();
        if self != LossCause::PowerCut && floor > 0 {
            value.put_varint(floor);
        }
        value
    }

    fn from_number(number: u64) -> LossCause {
        match number {
            1 => LossCause::PowerCut,
            3 => LossCause::LostMajority,
            4 => LossCause::Fork,
            _ => LossCause::Damage,
        }
    }
}

impl Loss {
    /// Whether the loss was found within one day before the wall-clock time `wall`.
    pub fn is_recent(&self, wall: u64) -> bool {
        wall.saturating_sub(self.found_at) < RECENT_WINDOW_NANOS
    }

    /// The number of sequences in the loss.
    pub fn count(&self) -> u64 {
        self.sequences.end() - self.sequences.start() + 1
    }
}

/// A stream's losses, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    list: Vec<Loss>,
    /// Number of sequences in losses that were dropped from the list.
    dropped_sequences: u64,
}

impl Losses {
    /// Decodes the list from a log's states.
    pub fn from_states(states: &BTreeMap<Box<[u8]>, SavedState>) -> Losses {
        let mut rest = states
            .get(LOSSES_STATE)
            .map_or(&[][..], |state| &state.value);
        let mut losses = Losses {
            list: Vec::new(),
            dropped_sequences: rest.take_varint().unwrap_or(0),
        };

        while losses.list.len() < LOSSES_MAX
            && let Some([cause, first, last, found_at, last_time]) = rest.take_varints()
            && first <= last
            && last < u64::MAX
        {
            let (cause, last_time) = match (LossCause::from_number(cause), last_time) {
                (LossCause::LostMajority, UNCOMMITTED_TIME) => (LossCause::Uncommitted, 0),
                stored => stored,
            };
            losses.list.push(Loss {
                cause,
                sequences: first..=last,
                found_at,
                last_time,
            });
        }
        losses
    }

    /// Encodes the list as the value of [`LOSSES_STATE`].
    pub fn to_state(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.dropped_sequences);
        for loss in &self.list {
            let (cause, last_time) = match loss.cause {
                LossCause::Uncommitted => (LossCause::LostMajority, UNCOMMITTED_TIME),
                cause => (cause, loss.last_time),
            };
            out.put_varint(cause as u64);
            out.put_varints(&[*loss.sequences.start(), *loss.sequences.end()]);
            out.put_varints(&[loss.found_at, last_time]);
        }
        out
    }

    pub fn all(&self) -> &[Loss] {
        &self.list
    }

    /// The total number of lost sequences since the stream was created.
    pub fn count(&self) -> u64 {
        let counts = self.list.iter().map(Loss::count);
        counts.fold(self.dropped_sequences, u64::saturating_add)
    }

    pub fn add(&mut self, loss: Loss) {
        assert!(!loss.sequences.is_empty(), "a loss has a sequence");
        self.list.push(loss);
        if self.list.len() > LOSSES_MAX {
            let oldest = self.list.remove(0);
            self.dropped_sequences = self.dropped_sequences.saturating_add(oldest.count());
        }
    }

    /// Keeps only the losses for which `is_lost` still holds.
    pub fn retain(&mut self, is_lost: impl FnMut(&Loss) -> bool) {
        self.list.retain(is_lost);
    }

    /// The lost ranges, in which the stream has no messages. Ranges whose sequences may refer
    /// to other messages are excluded.
    pub fn gaps(&self) -> impl Iterator<Item = &RangeInclusive<Sequence>> + Clone {
        self.list
            .iter()
            .filter(|loss| !loss.cause.reuses_sequences())
            .map(|loss| &loss.sequences)
    }

    /// The first sequence at or after `from` that is not in a gap.
    pub fn first_unlisted(&self, mut from: Sequence) -> Sequence {
        while let Some(gap) = self.gaps().find(|gap| gap.contains(&from)) {
            from = gap.end() + 1;
        }
        from
    }

    /// The parts of `range` that are not in a gap, ascending.
    pub fn unlisted(&self, range: &RangeInclusive<Sequence>) -> Vec<RangeInclusive<Sequence>> {
        let mut parts = Vec::new();
        let mut first = self.first_unlisted(*range.start());
        while first <= *range.end() {
            let starts = self.gaps().map(|gap| *gap.start());
            let next_gap = starts.filter(|start| *start > first).min();
            let last = next_gap.map_or(u64::MAX, |gap| gap - 1).min(*range.end());
            parts.push(first..=last);
            first = self.first_unlisted(last + 1);
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss(sequences: RangeInclusive<Sequence>) -> Loss {
        Loss {
            cause: LossCause::Damage,
            sequences,
            found_at: 7,
            last_time: 5,
        }
    }

    #[test]
    fn a_full_list_still_counts_its_oldest_losses() {
        let mut losses = Losses::default();
        (0..300).for_each(|number| losses.add(loss(10 * number + 1..=10 * number + 2)));
        let state = SavedState {
            value: losses.to_state(),
            changes: Vec::new(),
        };
        let read = Losses::from_states(&BTreeMap::from([(LOSSES_STATE.into(), state)]));
        assert_eq!(read, losses);
        assert_eq!((read.all().len(), read.count()), (LOSSES_MAX, 600));
    }

    #[test]
    fn uncommitted_messages_are_stored_with_a_cause_that_release_0_7_knows() {
        let mut losses = Losses::default();
        losses.add(Loss {
            cause: LossCause::Uncommitted,
            last_time: 0,
            ..loss(8..=9)
        });
        let state = SavedState {
            value: losses.to_state(),
            changes: Vec::new(),
        };
        assert_eq!(state.value, [0, LossCause::LostMajority as u8, 8, 9, 7, 1]);

        let read = Losses::from_states(&BTreeMap::from([(LOSSES_STATE.into(), state)]));
        assert_eq!(read, losses);
    }

    #[test]
    fn a_range_is_cut_around_the_listed_losses() {
        let mut losses = Losses::default();
        for range in [8..=9, 3..=4, 5..=5] {
            losses.add(loss(range));
        }
        assert_eq!(losses.unlisted(&(1..=12)), [1..=2, 6..=7, 10..=12]);
        assert!(losses.unlisted(&(3..=5)).is_empty());
    }
}
