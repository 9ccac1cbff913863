//! A walk over the subjects of a stream that takes several slices. *Control path.*
//!
//! Between two slices, a subject may lose its last message, and another one may get its id.

use trunkline_base::budget::price;
use trunkline_log::{Filter, Listing, Log, Position, SubjectId, SubjectState};

/// Visits the subjects that match a filter. Those that come or go meanwhile may be missing.
#[derive(Debug, Default)]
pub(in crate::stream) struct SubjectWalk {
    filter: Filter,
    at: Listing,
    are_all_found: bool,
    found: Vec<SubjectId>,
    /// How far the log had changed when these were found.
    found_at: Position,
}

/// Where a walk stands.
#[derive(Clone, Copy, Debug)]
pub(in crate::stream) enum Walked {
    /// It stays there until [`SubjectWalk::pass`], or until the subject is gone.
    At(SubjectId, SubjectState),
    /// Ask again.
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

    /// A walk that is at its end.
    pub(in crate::stream) fn ended() -> SubjectWalk {
        SubjectWalk {
            are_all_found: true,
            ..SubjectWalk::default()
        }
    }

    pub(in crate::stream) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Does a limited amount of work, and counts it in the meter of the log.
    pub(in crate::stream) fn step(&mut self, log: &Log) -> Walked {
        let Some(id) = self.found.last().copied() else {
            if self.are_all_found {
                return Walked::End;
            }
            self.are_all_found = log.subjects(&self.filter, &mut self.at, &mut self.found);
            self.found_at = log.changed();
            return Walked::Searching;
        };
        let is_certain = self.filter.is_all() || log.changed() == self.found_at;
        match log.subject_state(id) {
            Some(state) if is_certain || still_matches(id, &self.filter, log) => {
                Walked::At(id, state)
            }
            _ => {
                self.pass();
                Walked::Searching
            }
        }
    }

    /// Leaves the subject at which it stands.
    pub(in crate::stream) fn pass(&mut self) {
        self.found.pop();
    }
}

/// Whether a subject that an earlier slice has found matches. Another one may have its id by now.
pub(in crate::stream) fn still_matches(id: SubjectId, filter: &Filter, log: &Log) -> bool {
    let mut name = Vec::new();
    log.subject_name(id, &mut name);
    let each = price::NODE + name.len() / price::SUBJECT_BYTES;
    log.meter.count(filter.patterns().len() * each);
    filter.matches(&name)
}
