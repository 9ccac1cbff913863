//! Finds the next or previous message with the same subject. *Hot path.*
//!
//! With few subjects, that message is only a few index entries away. If searches turn out to be
//! long, the segment sorts its entries by subject once.

use super::{Entry, Segment};
use crate::messages::subjects::SubjectEnd;
use crate::{Sequence, SubjectId};

#[derive(Debug, Default)]
pub(super) struct SubjectOrder {
    /// The keys of the entries before `end`. Some may have been removed since.
    sorted: Vec<SubjectKey>,
    end: Sequence,
    /// Number of entries that long searches have visited since the last sort.
    visits: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SubjectKey {
    subject: u32,
    /// The message's sequence minus the segment's base.
    distance: u32,
}

/// A search that visits more entries than this counts as long.
const LONG_SEARCH_VISITS: usize = 512;

/// The approximate cost of sorting one entry, in visits.
const SORT_VISITS: usize = 16;

impl Segment {
    /// Finds a subject's first message after `removed`, or its last one before it. If the segment's
    /// entries are evicted, its summary must list subjects (it must not be cold), and `removed`
    /// must lie outside the segment. Adds its work to `visits`.
    pub(crate) fn neighbour(
        &mut self,
        id: SubjectId,
        end: SubjectEnd,
        removed: Sequence,
        visits: &mut usize,
    ) -> Option<Sequence> {
        *visits += SORT_VISITS;
        if let Some(rows) = self.rows() {
            let state = rows.get(id)?;
            assert!(
                removed < state.first || removed > state.last,
                "a removal ends it"
            );
            return Some(state.end(end));
        }

        // The entries before `sorted_end` are sorted by subject. The later ones are scanned.
        let sorted_end = self.by_subject.as_ref().map_or(0, |sorted| sorted.end);
        let mut visited = 0;
        let is_match = |(_, entry): &(Sequence, &Entry)| {
            visited += 1;
            entry.subject() == id
        };
        let found = match end {
            SubjectEnd::First => self.find_in_sorted(id, end, removed).or_else(|| {
                let found = self.iter_from(sorted_end.max(removed + 1)).find(is_match);
                found.map(|(sequence, _)| sequence)
            }),
            SubjectEnd::Last => {
                let mut unsorted = self
                    .iter_before(removed)
                    .take_while(|(sequence, _)| *sequence >= sorted_end);
                let found = unsorted.find(is_match).map(|(sequence, _)| sequence);
                found.or_else(|| self.find_in_sorted(id, end, removed))
            }
        };

        *visits += visited;
        if visited > LONG_SEARCH_VISITS {
            self.record_long_search(visited);
        }
        found
    }

    fn find_in_sorted(
        &self,
        id: SubjectId,
        end: SubjectEnd,
        removed: Sequence,
    ) -> Option<Sequence> {
        let sorted = &self.by_subject.as_ref()?.sorted;
        let start = removed + u64::from(end == SubjectEnd::First);
        let from = SubjectKey {
            subject: id.0,
            distance: self.distance_to(start),
        };
        let (before, after) = sorted.split_at(sorted.partition_point(|key| *key < from));

        let is_match = |key: &&SubjectKey| key.subject == id.0;
        let live = |key: &SubjectKey| {
            let sequence = self.sequence_at(key.distance);
            self.entry(sequence).map(|_| sequence)
        };
        match end {
            SubjectEnd::First => after.iter().take_while(is_match).find_map(live),
            SubjectEnd::Last => before.iter().rev().take_while(is_match).find_map(live),
        }
    }

    /// Records a long search, and sorts the entries once such searches have cost more than sorting
    /// would.
    #[cold]
    fn record_long_search(&mut self, visited: usize) {
        let mut by_subject = self.by_subject.take().unwrap_or_default();
        by_subject.visits += visited;
        if by_subject.visits > self.alive * SORT_VISITS {
            let mut sorted = Vec::with_capacity(self.alive);
            sorted.extend(self.iter_from(0).map(|(_, entry)| SubjectKey {
                subject: entry.subject,
                distance: entry.distance,
            }));
            sorted.sort_unstable();

            let last = self.entries.last();
            *by_subject = SubjectOrder {
                sorted,
                end: last.map_or(0, |last| self.sequence_of(last) + 1),
                visits: 0,
            };
        }
        self.by_subject = Some(by_subject);
    }
}
