//! Removes a range of messages, as a work queue does after their acks. *Hot path.*
//!
//! The range is recorded once for the replicas and the files, and each subject is updated once for
//! its consecutive messages.
//!
//! Gain: `stream-queue-4` uses 4 % more CPU time without this.

use super::Log;
use crate::format::changes::Change;
use crate::{RemovalMode, Sequence};

impl Log {
    /// Removes the message `first`, and possibly further messages up to `last`. `first` must exist,
    /// and its index entry must be in memory. Returns the last sequence of the range that was
    /// removed. The cost is per message, so the range must be short.
    pub fn remove_range(&mut self, first: Sequence, last: Sequence) -> Sequence {
        let index = self.messages.segments.index_of(first);
        let index = index.expect("the message `first` exists");
        if first == last || self.needs_single_removals() || !self.can_remove_many(index) {
            self.remove(first, RemovalMode::Plain);
            return first;
        }
        let end = self.messages.remove_range_at(index, first, last);
        self.handle_segment_changed(index);
        self.record_change(&Change::Remove(first, end));
        self.tap_removal(first, end);
        self.changes += 1;
        if let Some(files) = &mut self.files {
            files.writer.removed.add(first, end);
        }
        end
    }
}
