//! Whether the entries of a segment are in memory. *Hot path.*
//!
//! All entries of all segments are, so no caller waits.

use super::{Log, Sequence};

/// Which entries stay in memory, used or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pinned {
    #[default]
    Nothing,
    /// Those of the oldest messages: a limit removes one with each publish.
    Oldest,
    /// For a log with few messages for each subject, which removes them in any order.
    All,
}

impl Log {
    /// Whether there is a message with this sequence. It never waits.
    pub fn contains(&self, sequence: Sequence) -> bool {
        let index = self.segments.index_of(sequence);
        index.is_some_and(|index| self.segments[index].entry(sequence).is_some())
    }

    /// Whether the entry of a message is in memory, or there is no such message. If not, the read
    /// is ordered.
    pub fn is_indexed(&self, _sequence: Sequence) -> bool {
        true
    }

    /// Whether the last search has stopped for an index that is on its way.
    pub fn awaits_index(&self) -> bool {
        false
    }

    /// The first message that is not older than `time`, or the sequence of the next one to come.
    /// `None` while the index is on its way.
    pub fn find_time(&self, time: u64) -> Option<Sequence> {
        Some(self.at_time(time))
    }

    pub fn pin_index(&mut self, _pinned: Pinned) {}
}
