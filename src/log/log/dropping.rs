//! Removes all messages of a segment at once. *Control path.*
//!
//! The cost is proportional to the segment's subjects. Nothing is written per message, because the
//! next commit record names the first remaining sequence.
//!
//! Gain: without this, purging 700,000 messages takes 17 times as long.

use super::Log;
use crate::Sequence;
use crate::format::changes::Change;
use crate::messages::removing::DroppedIndex;
use crate::messages::segment::Segment;
use crate::messages::segments::Segments;
use std::ops::RangeInclusive;

/// The progress of [`Log::unindex_some`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalProgress {
    Done,
    /// Call again in a later slice (bounded step) of work.
    More,
    /// Call again when the index has been read.
    Waiting,
}

/// Number of messages that [`Log::unindex_some`] removes individually per slice.
const REMOVALS_PER_SLICE: usize = 512;

impl Log {
    /// Removes the messages of `Messages::leading_segment`, calling `on_subject` with every subject
    /// and its message count. Does nothing and returns `false` if there is no such segment, or if
    /// it has too many subjects.
    pub fn drop_leading_segment(&mut self, on_subject: impl FnMut(&[u8], u64)) -> bool {
        assert!(
            !self.needs_single_removals(),
            "a rollback or a view would lack them"
        );
        let Some(index) = self.leading_index() else {
            return false;
        };

        let last = self.messages.segments[index + 1].base - 1;
        if !self.messages.clear_segment(index, on_subject) {
            return false;
        }

        self.handle_segment_changed(index);
        self.record_change(&Change::Remove(0, last));
        self.notify_removal(0, last);
        self.changes += 1;
        true
    }

    /// Removes all messages, regardless of the number of subjects. Invalidates all subject ids.
    pub fn drop_all(&mut self) -> DroppedIndex {
        assert!(
            !self.needs_single_removals(),
            "a rollback or a view would lack them"
        );
        self.record_change(&Change::Remove(0, self.messages.next - 1));
        self.notify_removal(0, self.messages.next - 1);

        // A memory log drops its segments. A file log keeps them until their files are removed.
        let segments = self.files.is_none().then(|| {
            let empty = Segments::new(Segment::new(self.messages.next, None));
            std::mem::replace(&mut self.messages.segments, empty)
        });
        for index in 0..self.messages.segments.len() {
            if self.messages.segments[index].alive() > 0 {
                self.messages.segments[index].clear();
                self.handle_segment_changed(index);
            }
        }

        self.changes += 1;
        self.messages.reset(segments)
    }

    /// Removes a bounded number of the messages in `range` from the in-memory index, and advances
    /// its start past them. The removal must already be recorded in the files.
    pub fn unindex_some(&mut self, range: &mut RangeInclusive<Sequence>) -> RemovalProgress {
        let end = *range.end();
        for _ in 0..REMOVALS_PER_SLICE {
            let first = self.messages.segments.first_from(*range.start());
            let Some(sequence) = first.filter(|sequence| *sequence <= end) else {
                return RemovalProgress::Done;
            };

            // If the range covers all of a closed segment's messages, remove them at once.
            let index = self.messages.segments.nearest_index(sequence);
            let next = self.messages.segments.get(index + 1);
            let covers_segment = next.is_some_and(|next| next.base - 1 <= end)
                && self.messages.segments[index].first_from(0) == Some(sequence);
            if covers_segment
                && self.views.is_empty()
                && self.messages.clear_segment(index, |_, _| {})
            {
                self.handle_segment_changed(index);
                return RemovalProgress::More;
            }

            if !self.is_indexed(sequence) {
                return RemovalProgress::Waiting;
            }
            self.unindex(sequence);
            *range = sequence + 1..=end;
        }
        RemovalProgress::More
    }
}
