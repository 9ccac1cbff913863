//! Removes all messages of a segment at once. *Control path.*
//!
//! The work grows with the subjects of the segment. Nothing is written for its messages: the next
//! commit record names the first sequence that is left.
//!
//! Gain: a purge of 700,000 messages takes 17 times as long without it.

use super::Log;
use crate::Sequence;
use crate::format::changes::Change;
use crate::messages::removing::Dropped;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use std::ops::RangeInclusive;

/// How far [`Log::forget_some`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgotten {
    All,
    /// Call again in a later slice.
    More,
    /// Call again when the index has been read.
    Waiting,
}

/// Messages that [`Log::forget_some`] removes one by one in a slice.
const FORGOTTEN_A_SLICE: usize = 512;

impl Log {
    /// Removes the messages of `Messages::leading_segment`. `each` gets their subjects, each with
    /// its number of messages. Returns `false`, and does nothing, if the subjects are too many.
    pub fn drop_leading_segment(&mut self, each: impl FnMut(&[u8], u64)) -> bool {
        assert!(
            !self.needs_single_removals(),
            "a rollback or a view would lack them"
        );
        let Some(index) = self.leading_index() else {
            return false;
        };
        let last = self.messages.segments[index + 1].base - 1;
        let is_dropped = self.messages.clear_segment(index, each);
        if is_dropped {
            self.look_at(index);
            self.record(&Change::Remove(0, last));
            self.tap_removal(0, last);
        }
        self.changes += u64::from(is_dropped);
        is_dropped
    }

    /// Removes all messages, however many subjects they have. The numbers of the subjects are void.
    pub fn drop_all(&mut self) -> Dropped {
        assert!(
            !self.needs_single_removals(),
            "a rollback or a view would lack them"
        );
        self.record(&Change::Remove(0, self.messages.next - 1));
        self.tap_removal(0, self.messages.next - 1);
        let segments = self.files.is_none().then(|| {
            let empty = Segments::new(Segment::new(self.messages.next, None));
            std::mem::replace(&mut self.messages.segments, empty)
        });
        for index in 0..self.messages.segments.len() {
            if self.messages.segments[index].alive() > 0 {
                self.messages.segments[index].clear();
                self.look_at(index);
            }
        }
        self.changes += 1;
        self.messages.forget_all(segments)
    }

    /// Removes some messages of `range` from memory, and moves its start past them. The files know
    /// of the removal already.
    pub fn forget_some(&mut self, range: &mut RangeInclusive<Sequence>) -> Forgotten {
        let end = *range.end();
        for _ in 0..FORGOTTEN_A_SLICE {
            let first = self.messages.segments.first_from(*range.start());
            let Some(sequence) = first.filter(|sequence| *sequence <= end) else {
                return Forgotten::All;
            };
            let index = self.messages.segments.nearest(sequence);
            let next = self.messages.segments.get(index + 1);
            let is_whole = next.is_some_and(|next| next.base - 1 <= end)
                && self.messages.segments[index].first_from(0) == Some(sequence);
            if is_whole && self.views.is_empty() && self.messages.clear_segment(index, |_, _| {}) {
                self.look_at(index);
                return Forgotten::More;
            }
            if !self.is_indexed(sequence) {
                return Forgotten::Waiting;
            }
            self.forget(sequence);
            *range = sequence + 1..=end;
        }
        Forgotten::More
    }
}
