//! The result of one slice of work on a log. *Hot path.*

use crate::Log;

/// Why a slice of work has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Rest {
    /// There is more to do: call again in a later turn.
    More,
    /// A message is being read from a file, or written to one: call again when that is done.
    Reading,
    /// Nothing to do before the next event, or before the time that the worker names.
    Idle,
}

impl Rest {
    /// Why a search of the log has ended without a result.
    pub fn of_search(log: &Log) -> Rest {
        if log.awaits_index() {
            Rest::Reading
        } else {
            Rest::More
        }
    }

    /// The more urgent of two.
    pub fn or(self, other: Rest) -> Rest {
        match (self, other) {
            (Rest::More, _) | (_, Rest::More) => Rest::More,
            (Rest::Reading, _) | (_, Rest::Reading) => Rest::Reading,
            (Rest::Idle, Rest::Idle) => Rest::Idle,
        }
    }
}
