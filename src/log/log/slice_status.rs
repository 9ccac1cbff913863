//! The result of one slice (a bounded amount) of work on a log. *Hot path.*

use crate::Log;

/// Why a slice of work ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum SliceStatus {
    /// More work remains. Call again in a later pass of the event loop.
    More,
    /// A message is being read from or written to a file. Call again when that completes.
    Reading,
    /// Nothing to do until the next event, or until the deadline that the called component reports.
    Idle,
}

impl SliceStatus {
    /// Returns the status for a search of `log` that paused without a result: `Reading` if it waits
    /// for an index, and otherwise `More`.
    pub fn from_search(log: &Log) -> SliceStatus {
        if log.awaits_index() {
            SliceStatus::Reading
        } else {
            SliceStatus::More
        }
    }

    /// Returns the more urgent of the two.
    pub fn or(self, other: SliceStatus) -> SliceStatus {
        match (self, other) {
            (SliceStatus::More, _) | (_, SliceStatus::More) => SliceStatus::More,
            (SliceStatus::Reading, _) | (_, SliceStatus::Reading) => SliceStatus::Reading,
            (SliceStatus::Idle, SliceStatus::Idle) => SliceStatus::Idle,
        }
    }
}
