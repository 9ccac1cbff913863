//! The result of one slice (a bounded amount) of work on a log. *Hot path.*

use crate::Log;

/// Why a slice of work ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Rest {
    /// More work remains. Call again in a later pass of the event loop.
    More,
    /// A message is being read from or written to a file. Call again when that completes.
    Reading,
    /// Nothing to do until the next event, or until the deadline that the called component reports.
    Idle,
}

impl Rest {
    /// Returns the status for a search of `log` that paused without a result: `Reading` if it waits
    /// for an index, and otherwise `More`.
    pub fn of_search(log: &Log) -> Rest {
        if log.awaits_index() {
            Rest::Reading
        } else {
            Rest::More
        }
    }

    /// Returns the more urgent of the two.
    pub fn or(self, other: Rest) -> Rest {
        match (self, other) {
            (Rest::More, _) | (_, Rest::More) => Rest::More,
            (Rest::Reading, _) | (_, Rest::Reading) => Rest::Reading,
            (Rest::Idle, Rest::Idle) => Rest::Idle,
        }
    }
}
