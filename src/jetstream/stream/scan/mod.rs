//! Helpers for work on the log that takes several slices (bounded amounts of work), or waits for
//! disk reads.

mod headers;
mod subjects;

use std::fmt::Debug;
use trunkline_base::budget::Mark;
use trunkline_log::{Log, Sequence};

pub(super) use headers::{MessageHeaders, next_with_headers_from};
pub(super) use subjects::{SubjectWalk, Walked, still_matches};

/// The data is being read from a file. Retry when the read completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unread;

/// Fails with `Unread` unless a message's index entry is in memory.
#[inline]
pub(super) fn need_entry(log: &Log, sequence: Sequence) -> Result<(), Unread> {
    log.is_indexed(sequence).then_some(()).ok_or(Unread)
}

/// Limits a loop to a number of iterations. The loop ends earlier if the slice's work limit is
/// reached.
#[derive(Debug)]
pub(super) struct Slice {
    rounds_left: usize,
    end: Mark,
}

impl Slice {
    #[inline]
    pub(super) fn new(log: &Log, rounds_max: usize) -> Slice {
        Slice {
            rounds_left: rounds_max,
            end: log.slice(),
        }
    }

    /// Whether another iteration may start. If so, it is counted.
    #[inline]
    pub(super) fn goes_on(&mut self, log: &Log) -> bool {
        let has_round = self.rounds_left > 0;
        self.rounds_left -= usize::from(has_round);
        has_round && !log.meter.has_reached(self.end)
    }
}
