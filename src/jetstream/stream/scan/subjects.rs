//! Iterates over a stream's subjects across several slices (bounded amounts of work). *Control
//! path.*
//!
//! Between two slices, a subject may lose its last message, and its ID may be reused for another
//! subject.

use trunkline_base::budget::cost;
use trunkline_log::{Filter, ListingCursor, Log, Position, SubjectId, SubjectState};

/// Visits the subjects that match a filter. Subjects that appear or disappear in the meantime may
/// be missed.
#[derive(Debug, Default)]
pub(in crate::stream) struct SubjectWalk {
    filter: Filter,
    cursor: ListingCursor,
    is_exhausted: bool,
    found: Vec<SubjectId>,
    /// The log's change position when `found` was filled.
    found_at: Position,
}

/// The result of one step of a walk.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) enum WalkStep {
    /// The walk stays at this subject until [`SubjectWalk::advance`], or until the subject
    /// disappears.
    At(SubjectId, SubjectState),
    /// No subject is available yet. Call `step` again.
    Searching,
    End,
}

impl SubjectWalk {
    pub(in crate::stream) fn new(filter: Filter) -> SubjectWalk {
        SubjectWalk {
            filter,
            ..SubjectWalk::default()
        }
    }

    /// Creates a walk that has already finished.
    pub(in crate::stream) fn finished() -> SubjectWalk {
        SubjectWalk {
            is_exhausted: true,
            ..SubjectWalk::default()
        }
    }

    pub(in crate::stream) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Does a bounded amount of work, and charges it to the log's meter.
    pub(in crate::stream) fn step(&mut self, log: &Log) -> WalkStep {
        let Some(id) = self.found.last().copied() else {
            if self.is_exhausted {
                return WalkStep::End;
            }
            self.is_exhausted = log.subjects(&self.filter, &mut self.cursor, &mut self.found);
            self.found_at = log.local_end();
            return WalkStep::Searching;
        };

        let needs_no_recheck = self.filter.is_all() || log.local_end() == self.found_at;
        match log.subject_state(id) {
            Some(state) if needs_no_recheck || still_matches(id, &self.filter, log) => {
                WalkStep::At(id, state)
            }
            _ => {
                self.advance();
                WalkStep::Searching
            }
        }
    }

    /// Advances past the current subject.
    pub(in crate::stream) fn advance(&mut self) {
        self.found.pop();
    }
}

/// Whether the subject with this ID still matches `filter`. The ID was found in an earlier slice,
/// and may since have been reused for another subject.
pub(in crate::stream) fn still_matches(id: SubjectId, filter: &Filter, log: &Log) -> bool {
    let mut name = Vec::new();
    log.subject_name(id, &mut name);
    let cost_per_pattern = cost::NODE + name.len() / cost::SUBJECT_BYTES;
    log.meter.count(filter.patterns().len() * cost_per_pattern);
    filter.matches(&name)
}
