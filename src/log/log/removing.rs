//! Removes a range of messages, as a work queue does after their acks. *Hot path.*
//!
//! The range is recorded once for the replicas and the files, and each subject is updated once for
//! its consecutive messages.
//!
//! Gain: without this, `stream-queue-4` uses 4 % more CPU time.

use super::Log;
use crate::format::changes::Change;
use crate::format::ranges::Ranges;
use crate::{RemovalMode, Sequence};
use std::ops::RangeInclusive;

impl Log {
    /// Removes the message `first`, and possibly further messages up to `last`. `first` must exist,
    /// and its index entry must be in memory. Returns the last sequence of the range that was
    /// removed. The cost is per message, so the range must be short.
    pub fn remove_range(&mut self, first: Sequence, last: Sequence) -> Sequence {
        let segments = &self.messages.segments;
        let index = segments
            .index_of(first)
            .expect("the message `first` exists");
        if first == last || self.needs_single_removals() || !self.can_remove_many(index) {
            self.remove(first, RemovalMode::Plain);
            return first;
        }

        let end = self.messages.remove_range_at(index, first, last);
        self.handle_segment_changed(index);
        self.record_change(&Change::Remove(first, end));
        self.finish_removal(first, end);
        end
    }

    /// Counts the removal of `first..=last` as a change, and passes it to the observers and to the
    /// next commit batch.
    #[inline]
    pub(super) fn finish_removal(&mut self, first: Sequence, last: Sequence) {
        self.notify_removal(first, last);
        self.changes += 1;
        if let Some(files) = &mut self.files {
            files.writer.removed.add(first, last);
        }
    }

    /// Starts or stops collecting removals for [`Log::take_removals`].
    pub fn watch_removals(&mut self, is_watching: bool) {
        self.watched_removals = is_watching.then(Ranges::default);
    }

    #[inline]
    pub fn is_watching_removals(&self) -> bool {
        self.watched_removals.is_some()
    }

    /// Takes the sequences from `from` on that were removed since the last call, in order.
    pub fn take_removals(&mut self, from: Sequence) -> Vec<RangeInclusive<Sequence>> {
        let ranges = self.watched_removals.as_mut();
        ranges.map_or_else(Vec::new, |ranges| ranges.take(from))
    }

    /// Reports a removal to both of its observers: [`Log::take_removals`] and the tap.
    #[inline]
    pub(super) fn notify_removal(&mut self, first: Sequence, last: Sequence) {
        self.collect_removal(first, last);
        self.tap_removal(first, last);
    }

    /// Adds a range to those that [`Log::take_removals`] returns.
    #[inline]
    pub(super) fn collect_removal(&mut self, first: Sequence, last: Sequence) {
        if let Some(ranges) = &mut self.watched_removals {
            ranges.add(first, last);
        }
    }
}
