//! The result of one slice of work on a log. *Hot path.*

use crate::Log;

/// Why a slice of work ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Rest {
    /// More work remains. Call again in a later turn.
    More,
    /// A message is being read from or written to a file. Call again when that completes.
    Reading,
    /// Nothing to do until the next event, or the deadline that the caller's component reports.
    Idle,
}

impl Rest {
    /// Why a search of `log` ended without a result.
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
