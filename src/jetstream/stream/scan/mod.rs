//! Helpers for work on the log that takes several slices (bounded amounts of work), or waits for
//! disk reads.

mod headers;
mod subjects;

use std::fmt::Debug;
use trunkline_base::budget::MeterLimit;
use trunkline_log::{Log, Sequence};

pub(super) use headers::{MessageHeaders, next_with_headers_from};
pub(super) use subjects::{SubjectWalk, WalkStep, still_matches};

/// The data is being read from a file. Retry when the read completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NeedsRead;

/// Fails with `NeedsRead` unless a message's index entry is in memory.
#[inline]
pub(super) fn require_index_entry(log: &Log, sequence: Sequence) -> Result<(), NeedsRead> {
    log.is_indexed(sequence).then_some(()).ok_or(NeedsRead)
}

/// Limits a loop to a number of iterations. The loop ends earlier if the slice's work limit is
/// reached.
#[derive(Debug)]
pub(super) struct LoopBudget {
    iterations_left: usize,
    work_limit: MeterLimit,
}

impl LoopBudget {
    #[inline]
    pub(super) fn new(log: &Log, max_iterations: usize) -> LoopBudget {
        LoopBudget {
            iterations_left: max_iterations,
            work_limit: log.slice_end(),
        }
    }

    /// Whether another iteration may start. If so, it is counted.
    #[inline]
    pub(super) fn try_continue(&mut self, log: &Log) -> bool {
        let has_iteration = self.iterations_left > 0;
        self.iterations_left -= usize::from(has_iteration);
        has_iteration && !log.meter.has_reached(self.work_limit)
    }
}
