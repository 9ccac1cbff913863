//! Keeps the per-subject state correct as segments become cold and lose messages, and finds a
//! subject's messages in them. *Both paths.* A cold segment keeps no rows (per-subject counts) in
//! memory. Its index file has postings instead: its messages, sorted by subject. See `cold.rs`.
//!
//! For one subject, whose messages are marked `x`:
//!
//! ```text
//! cold segments: postings on disk            other segments: rows or entries in memory
//! ┌────────────────┬────────────────┐        ┌────────────────┬────────────────┐
//! │  x     x       │  x          x  │        │     x          │  x     x       │
//! └──▲─────────────┴──▲──────────▲──┘        └────────────────┴────────▲───────┘
//!  first         before_last   ColdSubject::last              SubjectState::last
//! ```
//!
//! Both `last` sequences are always known. `first` and `before_last` are found on demand, by
//! searches that resume after each read of postings:
//!
//! ```text
//! ResumeAt(sequence) ────── a segment has a match ────────────► Found(sequence)
//!          ▲                                                      │
//!          └────────────── that message is removed ───────────────┘
//! ```

use super::Messages;
use super::cold::{ColdSubject, SearchState};
use super::index_requests::IndexPending;
use super::search::VISITS_PER_STEP;
use super::segment::{Entry, Segment};
use super::subjects::{SubjectEnd, SubjectId, SubjectState};
use crate::Sequence;
use std::ops::Range;
use trunkline_base::budget::cost;
use trunkline_base::subject::Subject;

/// A segment with more subjects than this becomes cold, provided that the log averages at least
/// `MESSAGES_PER_SUBJECT` messages per subject. With a lower average, the rows of all segments take
/// less memory than the subjects themselves.
const ROWS_MAX: usize = 256;
const MESSAGES_PER_SUBJECT: u64 = 4;

/// The placeholder subject for messages whose records and index are both damaged.
const DAMAGED_SUBJECT: &[u8] = b"$damaged";

impl Messages {
    /// Whether a closed segment with `rows` subjects should be cold.
    pub(crate) fn has_too_many_rows(&self, rows: usize) -> bool {
        rows > ROWS_MAX && self.count >= MESSAGES_PER_SUBJECT * self.subjects.len() as u64
    }

    /// Makes a closed segment cold. Its entries must be in memory, and `subjects` are its rows.
    pub(crate) fn make_cold(&mut self, index: usize, subjects: &[(SubjectId, SubjectState)]) {
        self.segments[index].make_cold();
        self.subjects.drop_lists(subjects.iter().map(|(id, _)| *id));
        for &(id, state) in subjects {
            let first = self.subjects.expect_state(id).first;
            self.cold.add(id, state, first);
        }
        self.meter.count(subjects.len() * cost::NODE);
    }

    /// The first message of a subject, which must have some. `None` while the index is being
    /// loaded.
    #[inline]
    pub fn first_of(&self, id: SubjectId) -> Option<Sequence> {
        match self.cold.get(id) {
            None => Some(self.subjects.expect_state(id).first),
            Some(subject) => self.search_first(subject).ok(),
        }
    }

    fn search_first(&self, subject: &ColdSubject) -> Result<Sequence, IndexPending> {
        let from = match subject.first.get() {
            SearchState::Found(first) => return Ok(first),
            SearchState::ResumeAt(from) => from,
        };

        self.reset_awaited();
        let segments = self.segments.iter_from(from);
        for segment in segments.filter(|segment| segment.alive() > 0) {
            let resume_at = from.max(segment.base);
            subject.first.set(SearchState::ResumeAt(resume_at));
            let found =
                self.find_in_segment(segment, subject, from..self.next, SubjectEnd::First)?;
            if let Some(first) = found {
                subject.first.set(SearchState::Found(first));
                return Ok(first);
            }
        }
        unreachable!("a subject has its last message");
    }

    /// Finds a subject's second-to-last cold message, which is needed to remove the last one.
    pub(super) fn before_last(
        &self,
        subject: &ColdSubject,
    ) -> Result<Option<Sequence>, IndexPending> {
        let before = match subject.before_last.get() {
            SearchState::Found(found) if self.contains(found) => return Ok(Some(found)),
            SearchState::Found(before) | SearchState::ResumeAt(before) => before,
        };

        let (SearchState::Found(first) | SearchState::ResumeAt(first)) = subject.first.get();
        let end = self
            .segments
            .partition_point(|segment| segment.base < before);
        let start = self.segments.nearest_index(first).min(end);
        let segments = self.segments.range(start..end).rev();
        for segment in segments.filter(|segment| segment.is_cold()) {
            let found = self.find_in_segment(segment, subject, 0..before, SubjectEnd::Last)?;
            if let Some(found) = found {
                subject.before_last.set(SearchState::Found(found));
                return Ok(Some(found));
            }
            subject.before_last.set(SearchState::ResumeAt(segment.base));
        }
        Ok(None)
    }

    /// Finds a subject's first or last message within `range` in one segment. Unless the segment is
    /// cold, `range` must include all of the subject's messages there.
    fn find_in_segment(
        &self,
        segment: &Segment,
        subject: &ColdSubject,
        range: Range<Sequence>,
        end: SubjectEnd,
    ) -> Result<Option<Sequence>, IndexPending> {
        self.meter.count(cost::LOOKUP);
        if let Some(rows) = segment.rows() {
            return Ok(rows.get(subject.id).map(|state| state.end(end)));
        }

        if segment.is_evicted() {
            let mut postings = segment.postings_of(subject.number, range);
            let found = match end {
                SubjectEnd::First => postings.next(),
                SubjectEnd::Last => postings.next_back(),
            };
            let found = found
                .transpose()
                .map_err(|missing| self.request_postings(segment, missing))?;
            segment.mark_used();
            return Ok(found);
        }

        let mut visits = 0;
        let is_match = |(_, entry): &(Sequence, &Entry)| {
            visits += 1;
            entry.subject() == subject.id
        };
        let found = match end {
            SubjectEnd::First => segment.iter_from(range.start).find(is_match),
            SubjectEnd::Last => segment.iter_before(range.end).find(is_match),
        };
        self.meter.count(visits / VISITS_PER_STEP);
        segment.mark_used();
        Ok(found.map(|(sequence, _)| sequence))
    }

    /// Updates a subject with cold messages after the segment at `index` lost the messages
    /// `removed`. The subject has no other messages between them.
    pub(super) fn remove_from_cold_subject(
        &mut self,
        index: usize,
        id: SubjectId,
        removed: SubjectState,
    ) {
        let mut state = self.subjects.expect_state(id);
        state.count -= removed.count;
        let subject = self.cold.get(id).expect("the subject has cold messages");
        let mut first = match subject.first.get() {
            SearchState::Found(first) if first == removed.first => {
                SearchState::ResumeAt(removed.last + 1)
            }
            other => other,
        };

        let mut last_cold = Some(subject.last);
        if self.segments[index].is_cold() {
            let remaining = subject.count - removed.count;
            if removed.last == subject.last {
                last_cold = match remaining {
                    0 => None,
                    _ => self.before_last(subject).expect("the message was indexed"),
                };
            }

            let subject = self.cold.get_mut(id).expect("the subject is cold");
            subject.count = remaining;
            match last_cold {
                Some(last) if last == subject.last => {}
                Some(last) => subject.set_last(last),
                // No cold message of the subject was found. Any that it still counts were
                // attributed to another subject after damage.
                None => {
                    state.count -= remaining;
                    self.cold.release_number(id);
                }
            }
        }

        if state.count > 0 && removed.last == state.last {
            state.last = self.last_before(id, removed.first, last_cold);
        }

        // A per-subject limit will immediately ask for the next first message.
        if state.count > 1
            && first == SearchState::ResumeAt(removed.last + 1)
            && !self.segments[index].is_evicted()
        {
            let mut visits = 0;
            let segment = &mut self.segments[index];
            let next = segment.neighbour(id, SubjectEnd::First, removed.last, &mut visits);
            let next_segment = self.segments.get(index + 1);
            let next_base = next_segment.map_or(self.next, |segment| segment.base);
            first = next.map_or(SearchState::ResumeAt(next_base), SearchState::Found);
            self.meter.count(visits / VISITS_PER_STEP);
        }

        state.first = match (state.count, first) {
            (0 | 1, _) => state.last,
            (_, SearchState::ResumeAt(from)) if last_cold.is_none() => {
                let index = self.segments.nearest_index(from);
                self.find_neighbour(index, id, SubjectEnd::First, from - 1)
            }
            (_, SearchState::ResumeAt(first) | SearchState::Found(first)) => first,
        };
        if state.count == 1 {
            first = SearchState::Found(state.last);
        }
        if let Some(subject) = self.cold.get(id) {
            subject.first.set(first);
        }
        self.subjects.set_state(id, state);
    }

    /// Finds the last message of a subject that has no messages at or after `removed`. `last_cold`
    /// is its last cold message, if any.
    fn last_before(
        &mut self,
        id: SubjectId,
        removed: Sequence,
        last_cold: Option<Sequence>,
    ) -> Sequence {
        let index = self.segments.nearest_index(removed);
        let mut visits = 0;
        let earlier_segments = self.segments.range_mut(..=index).rev();
        let found = earlier_segments
            .take_while(|segment| last_cold.is_none_or(|last_cold| segment.base > last_cold))
            .filter(|segment| !segment.is_cold())
            .find_map(|segment| segment.neighbour(id, SubjectEnd::Last, removed, &mut visits));
        self.meter.count(visits / VISITS_PER_STEP);
        found
            .or(last_cold)
            .expect("a subject has the messages that it counts")
    }

    /// Loads the entries that a rebuild found in a cold segment's file. Messages that it did not
    /// find are kept as damaged. Their subject is known only if they are a subject's known first,
    /// last or second-to-last cold message.
    pub(crate) fn load_collected_cold(&mut self, index: usize, found: Vec<Entry>) {
        let missing = self.segments[index].missing_from(&found);
        let mut subjects = vec![None; missing.len()];
        if !missing.is_empty() {
            for subject in self.cold.iter() {
                let last = SearchState::Found(subject.last);
                for search in [subject.first.get(), subject.before_last.get(), last] {
                    if let SearchState::Found(sequence) = search
                        && let Ok(position) = missing.binary_search(&sequence)
                    {
                        subjects[position] = Some(subject.id);
                    }
                }
            }
        }

        let subjects = missing
            .iter()
            .zip(subjects)
            .map(|(sequence, id)| id.unwrap_or_else(|| self.add_damaged(*sequence)))
            .collect();
        self.segments[index].load_with_placeholders(&found, subjects);
    }

    /// Attributes a cold message of unknown subject to the placeholder subject, and returns its id.
    fn add_damaged(&mut self, sequence: Sequence) -> SubjectId {
        let name = Subject::new(DAMAGED_SUBJECT).expect("the placeholder is a valid subject");
        let id = self.subjects.intern(name);
        let single = SubjectState::single(sequence);
        let mut state = single;
        if let Some(existing) = self.subjects.state(id) {
            state.count += existing.count;
            state.first = existing.first.min(sequence);
            state.last = existing.last.max(sequence);
        }
        self.subjects.set_state(id, state);

        self.cold.add(id, single, state.first);
        self.cold.has_unknown_subjects = true;
        let subject = self.cold.get(id).expect("the subject was just made cold");
        subject.first.set(SearchState::ResumeAt(state.first));
        id
    }
}
