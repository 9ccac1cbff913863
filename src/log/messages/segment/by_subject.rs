//! Finds the next or previous message with the same subject. *Hot path.*
//!
//! With few subjects, that message is only a few index entries away. If searches turn out to be
//! long, the segment sorts its entries by subject once.

use super::{Entry, Segment};
use crate::messages::subjects::SubjectEnd;
use crate::{Sequence, SubjectId};

#[derive(Debug, Default)]
pub(super) struct BySubject {
    /// The subject id and distance (sequence minus the segment's base) of each entry before `end`.
    /// Some may have been removed since.
    sorted: Vec<(u32, u32)>,
    end: Sequence,
    /// Number of entries that long searches have visited since the last sort.
    visits: usize,
}

/// A search that visits more entries than this counts as long.
const SHORT_VISITS: usize = 512;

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
        gone: Sequence,
        visits: &mut usize,
    ) -> Option<Sequence> {
        *visits += SORT_VISITS;
        if let Some(rows) = self.rows() {
            let state = rows.get(id)?;
            assert!(gone < state.first || gone > state.last, "a removal ends it");
            return Some(state.end(end));
        }
        let sorted_end = self.by_subject.as_ref().map_or(0, |sorted| sorted.end);
        let mut visited = 0;
        let is_it = |(_, entry): &(Sequence, &Entry)| {
            visited += 1;
            entry.subject() == id
        };
        let found = match end {
            SubjectEnd::First => self.among_sorted(id, end, gone).or_else(|| {
                let found = self.from(sorted_end.max(gone + 1)).find(is_it);
                found.map(|(sequence, _)| sequence)
            }),
            SubjectEnd::Last => {
                let mut unsorted = self.before(gone).take_while(|(at, _)| *at >= sorted_end);
                let found = unsorted.find(is_it).map(|(sequence, _)| sequence);
                found.or_else(|| self.among_sorted(id, end, gone))
            }
        };
        *visits += visited;
        if visited > SHORT_VISITS {
            self.note_long_search(visited);
        }
        found
    }

    fn among_sorted(&self, id: SubjectId, end: SubjectEnd, gone: Sequence) -> Option<Sequence> {
        let sorted = &self.by_subject.as_ref()?.sorted;
        let from = (
            id.0,
            self.distance_to(gone + u64::from(end == SubjectEnd::First)),
        );
        let (before, after) = sorted.split_at(sorted.partition_point(|key| *key < from));
        let is_its = |(subject, _): &&(u32, u32)| *subject == id.0;
        let if_left = |(_, distance): &(u32, u32)| {
            let sequence = self.sequence_at(*distance);
            self.entry(sequence).map(|_| sequence)
        };
        match end {
            SubjectEnd::First => after.iter().take_while(is_its).find_map(if_left),
            SubjectEnd::Last => before.iter().rev().take_while(is_its).find_map(if_left),
        }
    }

    /// Records a long search, and sorts the entries once such searches have cost more than sorting
    /// would.
    #[cold]
    fn note_long_search(&mut self, visited: usize) {
        let mut by_subject = self.by_subject.take().unwrap_or_default();
        by_subject.visits += visited;
        if by_subject.visits > self.alive * SORT_VISITS {
            let keys = self
                .from(0)
                .map(|(_, entry)| (entry.subject, entry.distance));
            let mut sorted = Vec::with_capacity(self.alive);
            sorted.extend(keys);
            sorted.sort_unstable();
            let last = self.entries.last();
            *by_subject = BySubject {
                sorted,
                end: last.map_or(0, |last| self.sequence_of(last) + 1),
                visits: 0,
            };
        }
        self.by_subject = Some(by_subject);
    }
}
