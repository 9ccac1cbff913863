//! Removes the messages of a range, as a work queue does after their acks. *Hot path.*
//!
//! The replicas and the files hear of the range once, and so does a subject of its consecutive
//! messages.
//!
//! Gain: `stream-queue-4` takes 4 % more processor time without it.

use super::Log;
use crate::format::changes::Change;
use crate::{Removal, Sequence};

impl Log {
    /// Removes the message `first`, which must be there and indexed, and any number of those behind
    /// it up to `last`. Returns the sequence up to which none is left. Each one takes some work, so
    /// the range must be short.
    pub fn remove_range(&mut self, first: Sequence, last: Sequence) -> Sequence {
        let index = self.messages.segments.index_of(first);
        let index = index.expect("the message is there");
        if first == last || self.needs_single_removals() || !self.can_remove_many(index) {
            self.remove(first, Removal::Plain);
            return first;
        }
        let end = self.messages.remove_range_at(index, first, last);
        self.look_at(index);
        self.record(&Change::Remove(first, end));
        self.tap_removal(first, end);
        self.changes += 1;
        if let Some(files) = &mut self.files {
            files.writer.removed.add(first, end);
        }
        end
    }
}
