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
use super::cold::{ColdSubject, Search};
use super::segment::{Entry, Segment};
use super::subjects::{SubjectEnd, SubjectId, SubjectState};
use super::wanted::Waiting;
use crate::Sequence;
use std::ops::Range;
use trunkline_base::budget::price;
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
    pub(crate) fn are_too_many_rows(&self, rows: usize) -> bool {
        rows > ROWS_MAX && self.count >= MESSAGES_PER_SUBJECT * self.subjects.len() as u64
    }

    /// Makes a closed segment cold. Its entries must be in memory, and `subjects` are its rows.
    pub(crate) fn make_cold(&mut self, index: usize, subjects: &[(SubjectId, SubjectState)]) {
        self.segments[index].make_cold();
        self.subjects.drop_lists(subjects.iter().map(|(id, _)| *id));
        for &(id, own) in subjects {
            let first = self.subjects.state(id).expect("the subject has messages").first;
            self.cold.add(id, own, first);
        }
        self.meter.count(subjects.len() * price::NODE);
    }

    /// The first message of a subject, which must have some. `None` while the index is being
    /// loaded.
    #[inline]
    pub fn first_of(&self, id: SubjectId) -> Option<Sequence> {
        match self.cold.get(id) {
            None => Some(self.subjects.state(id).expect("the subject has messages").first),
            Some(subject) => self.search_first(subject).ok(),
        }
    }

    fn search_first(&self, subject: &ColdSubject) -> Result<Sequence, Waiting> {
        let from = match subject.first.get() {
            Search::Found(first) => return Ok(first),
            Search::At(from) => from,
        };
        self.begin_search();
        for segment in self.segments.from(from).filter(|it| it.alive() > 0) {
            subject.first.set(Search::At(from.max(segment.base)));
            if let Some(first) =
                self.nearest_in(segment, subject, from..self.next, SubjectEnd::First)?
            {
                subject.first.set(Search::Found(first));
                return Ok(first);
            }
        }
        unreachable!("a subject has its last message");
    }

    /// Finds a subject's second-to-last cold message, which is needed to remove the last one.
    pub(super) fn before_last(&self, subject: &ColdSubject) -> Result<Option<Sequence>, Waiting> {
        let before = match subject.before_last.get() {
            Search::Found(found) if self.contains(found) => return Ok(Some(found)),
            Search::Found(before) | Search::At(before) => before,
        };
        let (Search::Found(first) | Search::At(first)) = subject.first.get();
        let end = self.segments.partition_point(|it| it.base < before);
        let segments = self
            .segments
            .range(self.segments.nearest(first).min(end)..end);
        for segment in segments.rev().filter(|it| it.is_cold()) {
            if let Some(found) = self.nearest_in(segment, subject, 0..before, SubjectEnd::Last)? {
                subject.before_last.set(Search::Found(found));
                return Ok(Some(found));
            }
            subject.before_last.set(Search::At(segment.base));
        }
        Ok(None)
    }

    /// Finds a subject's first or last message within `range` in one segment. Unless the segment is
    /// cold, `range` must include all of the subject's messages there.
    fn nearest_in(
        &self,
        segment: &Segment,
        subject: &ColdSubject,
        range: Range<Sequence>,
        end: SubjectEnd,
    ) -> Result<Option<Sequence>, Waiting> {
        self.meter.count(price::LOOK_UP);
        if let Some(rows) = segment.rows() {
            return Ok(rows.get(subject.id).map(|own| own.end(end)));
        }
        if segment.is_evicted() {
            let mut all = segment.postings_of(subject.number, range);
            let found = if end == SubjectEnd::First {
                all.next()
            } else {
                all.next_back()
            };
            let found = found
                .transpose()
                .map_err(|it| self.await_postings(segment, it))?;
            segment.mark_used();
            return Ok(found);
        }

        let mut visits = 0;
        let is_its = |(_, entry): &(Sequence, &Entry)| {
            visits += 1;
            entry.subject() == subject.id
        };
        let found = match end {
            SubjectEnd::First => segment.from(range.start).find(is_its),
            SubjectEnd::Last => segment.before(range.end).find(is_its),
        };
        self.meter.count(visits / super::search::VISITS_PER_STEP);
        segment.mark_used();
        Ok(found.map(|(sequence, _)| sequence))
    }

    /// Updates a subject with cold messages after the segment at `index` lost the messages `gone`.
    /// The subject has no other messages between them.
    pub(super) fn remove_of_cold_subject(
        &mut self,
        index: usize,
        id: SubjectId,
        gone: SubjectState,
    ) {
        let mut state = self.subjects.state(id).expect("the subject had the removed messages");
        state.count -= gone.count;
        let subject = self.cold.get(id).expect("the subject has cold messages");
        let mut first = match subject.first.get() {
            Search::Found(first) if first == gone.first => Search::At(gone.last + 1),
            other => other,
        };

        let mut last_cold = Some(subject.last);
        if self.segments[index].is_cold() {
            let left = subject.count - gone.count;
            if gone.last == subject.last {
                let found = (left > 0).then(|| self.before_last(subject));
                last_cold = found.and_then(|it| it.expect("the message was indexed"));
            }
            let subject = self.cold.get_mut(id).expect("the subject has cold messages");
            subject.count = left;
            match last_cold {
                Some(last) if last == subject.last => {}
                Some(last) => subject.set_last(last),
                // No cold message of the subject was found. Any that it still counts were
                // attributed to another subject after damage.
                None => {
                    state.count -= left;
                    self.cold.end(id);
                }
            }
        }

        if state.count > 0 && gone.last == state.last {
            state.last = self.last_before(id, gone.first, last_cold);
        }
        // A per-subject limit will immediately ask for the next first message.
        if state.count > 1
            && first == Search::At(gone.last + 1)
            && !self.segments[index].is_evicted()
        {
            let mut visits = 0;
            let next =
                self.segments[index].neighbour(id, SubjectEnd::First, gone.last, &mut visits);
            let later = self.segments.get(index + 1).map_or(self.next, |it| it.base);
            first = next.map_or(Search::At(later), Search::Found);
            self.meter.count(visits / super::search::VISITS_PER_STEP);
        }
        state.first = match (state.count, first) {
            (0 | 1, _) => state.last,
            (_, Search::At(from)) if last_cold.is_none() => self.first_from(id, from),
            (_, Search::At(first) | Search::Found(first)) => first,
        };
        if let Some(subject) = self.cold.get(id) {
            subject.first.set(if state.count == 1 {
                Search::Found(state.last)
            } else {
                first
            });
        }
        self.subjects.set_state(id, state);
    }

    /// Finds the last message of a subject that has no messages at or after `removed`. `last_cold`
    /// is its last cold message, if any.
    fn last_before(&mut self, id: SubjectId, gone: Sequence, cold: Option<Sequence>) -> Sequence {
        let index = self.segments.nearest(gone);
        let mut visits = 0;
        let earlier = self.segments.range_mut(..=index).rev();
        let found = earlier
            .take_while(|it| cold.is_none_or(|cold| it.base > cold))
            .filter(|it| !it.is_cold())
            .find_map(|it| it.neighbour(id, SubjectEnd::Last, gone, &mut visits));
        self.meter.count(visits / super::search::VISITS_PER_STEP);
        found
            .or(cold)
            .expect("a subject has the messages that it counts")
    }

    /// Finds the first message of a subject that has no cold messages, and none before `from`.
    fn first_from(&mut self, id: SubjectId, from: Sequence) -> Sequence {
        let index = self.segments.nearest(from);
        let mut visits = 0;
        let mut later = self.segments.range_mut(index..).filter(|it| !it.is_cold());
        let found = later.find_map(|it| it.neighbour(id, SubjectEnd::First, from - 1, &mut visits));
        self.meter.count(visits / super::search::VISITS_PER_STEP);
        found.expect("a subject has the messages that it counts")
    }

    /// Loads the entries that a rebuild found in a cold segment's file. Messages that it did not
    /// find are kept as damaged. Their subject is known only if they are a subject's known first,
    /// last or second-to-last cold message.
    pub(crate) fn load_collected_cold(&mut self, index: usize, found: Vec<Entry>) {
        let missing = self.segments[index].missing_among(&found);
        let mut subjects = vec![None; missing.len()];
        for subject in self.cold.iter().filter(|_| !missing.is_empty()) {
            let searches = [
                subject.first.get(),
                subject.before_last.get(),
                Search::Found(subject.last),
            ];
            for search in searches {
                if let Search::Found(sequence) = search
                    && let Ok(place) = missing.binary_search(&sequence)
                {
                    subjects[place] = Some(subject.id);
                }
            }
        }

        let subjects = missing.iter().zip(subjects);
        let subjects =
            subjects.map(|(sequence, id)| id.unwrap_or_else(|| self.add_damaged(*sequence)));
        let subjects: Vec<SubjectId> = subjects.collect();
        self.segments[index].load_completed(&found, subjects);
    }

    fn add_damaged(&mut self, sequence: Sequence) -> SubjectId {
        let id = self
            .subjects
            .number(Subject::new(DAMAGED_SUBJECT).expect("the placeholder is a valid subject"));
        let one = SubjectState::of_one(sequence);
        let state = self.subjects.state(id).map_or(one, |known| SubjectState {
            count: known.count + 1,
            first: known.first.min(sequence),
            last: known.last.max(sequence),
        });
        self.subjects.set_state(id, state);
        self.cold.add(id, one, state.first);
        self.cold.has_guessed = true;
        self.cold
            .get(id)
            .expect("the subject was just made cold")
            .first
            .set(Search::At(state.first));
        id
    }
}
