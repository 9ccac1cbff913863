//! Searches for messages by filter and by time. *Hot path.*
//!
//! An evicted segment has only a summary in memory instead of its index entries. The summary
//! suffices if the search covers the whole segment, or needs only a subject's first or last
//! message. A cold segment's summary lists no subjects. There, the postings (the on-disk message
//! lists per subject) suffice if few subjects match. Otherwise the search pauses until the postings
//! or entries are loaded. See [`Messages::awaits_index`].

use super::Messages;
use super::filter::Filter;
use super::search::{Count, MatchCache, Matches, VISITS_PER_STEP};
use super::segment::{Segment, Summary};
use super::subjects::{SubjectId, SubjectState};
use super::wanted::Waiting;
use crate::{Found, Sequence};
use std::ops::Range;

/// Number of entries that one slice (a bounded step) of a search for headers visits.
const ENTRIES_SLICE: usize = 4096;

/// The matching messages on one side of a sequence, according to a summary.
#[derive(Debug, Default)]
struct Side {
    count: u64,
    /// The match nearest to the sequence.
    nearest: Option<Sequence>,
}

impl Side {
    /// The matches at or after `from`. `None` if the summary is insufficient.
    fn after(summary: &Summary, from: Sequence, matches: &mut Matches<'_>) -> Option<Side> {
        let mut side = Side::default();
        matches.among(summary, |SubjectState { count, first, last }| {
            let (count, nearest) = match first >= from {
                true => (count, first),
                false if last < from => return Some(()),
                // The subject has messages on both sides, but only its last one can be at or after
                // `from`.
                false if last == from || count == 2 => (1, last),
                false => return None,
            };
            side.count += count;
            side.nearest = Some(side.nearest.map_or(nearest, |other| other.min(nearest)));
            Some(())
        })?;
        Some(side)
    }

    /// Like `after`, for the matches before `before`.
    fn before(summary: &Summary, before: Sequence, matches: &mut Matches<'_>) -> Option<Side> {
        let mut side = Side::default();
        matches.among(summary, |state| {
            if state.first < before {
                side.count += state.count;
                side.nearest = side.nearest.max(Some(state.last));
            }
            // The summary cannot tell how many match if a subject has messages on both sides.
            (state.first >= before || state.last < before).then_some(())
        })?;
        Some(side)
    }
}

/// A query on an evicted segment.
#[derive(Clone, Copy, Debug)]
enum SummaryQuery {
    /// Only the nearest message at or after this sequence.
    Next(Sequence),
    From(Sequence),
    Before(Sequence),
}

impl Messages {
    /// Queries an evicted segment. Returns `Ok(None)` if its entries are needed or the work budget
    /// is used up, and `Err` if postings must be read first.
    fn ask(
        &self,
        segment: &Segment,
        summary: &Summary,
        question: SummaryQuery,
        matches: &mut Matches<'_>,
    ) -> Result<Option<Side>, Waiting> {
        if !segment.is_cold() {
            return Ok(match question {
                SummaryQuery::Next(from) | SummaryQuery::From(from) => {
                    Side::after(summary, from, matches)
                }
                SummaryQuery::Before(before) => Side::before(summary, before, matches),
            });
        }
        let range: Range<Sequence> = match question {
            SummaryQuery::Next(from) | SummaryQuery::From(from) => from..self.next,
            SummaryQuery::Before(before) => 0..before,
        };
        if matches.is_all() {
            let count = segment.count_from(range.start) - segment.count_from(range.end);
            return Ok(Some(Side {
                count: count as u64,
                nearest: None,
            }));
        }
        let Some(ids) = (!matches.is_over()).then(|| matches.narrow()).flatten() else {
            return Ok(None);
        };

        let mut side = Side::default();
        let mut waiting = None;
        let subjects = ids.iter().filter_map(|id| self.cold.get(*id));
        for subject in subjects.filter(|it| it.last >= range.start.max(segment.base)) {
            let most = if let SummaryQuery::Next(_) = question {
                1
            } else {
                usize::MAX
            };
            for found in segment
                .postings_of(subject.number, range.clone())
                .take(most)
            {
                match (found, question) {
                    (Err(missing), _) => waiting = Some(self.await_postings(segment, missing)),
                    (Ok(at), SummaryQuery::Before(_)) => side.nearest = side.nearest.max(Some(at)),
                    (Ok(at), _) => side.nearest = Some(side.nearest.map_or(at, |it| it.min(at))),
                }
                side.count += 1;
            }
        }
        let visits = usize::try_from(side.count).unwrap_or(usize::MAX);
        self.meter.count(visits / VISITS_PER_STEP);
        waiting.map_or(Ok(()), Err)?;
        segment.mark_used();
        Ok(Some(side))
    }

    /// The non-empty segments, starting with the one that contains `from`.
    fn segments_from(&self, from: Sequence) -> impl Iterator<Item = &Segment> {
        self.begin_search();
        self.segments
            .from(from)
            .filter(|segment| segment.alive() > 0)
    }

    /// The first message at or after `from` whose subject matches.
    pub fn next(&self, mut from: Sequence, filter: &Filter) -> Found {
        self.begin_search();
        if filter.is_all() {
            let first = self.segments.first_from(from);
            return first.map_or(Found::End, Found::Message);
        }
        if let Some(subject) = filter.literal() {
            match self.subject(subject) {
                Some((id, state)) if state.first >= from && self.cold.get(id).is_none() => {
                    return Found::Message(state.first);
                }
                Some((_, state)) if state.last >= from => from = from.max(state.first),
                _ => return Found::End,
            }
        }
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        for (passed, segment) in self.segments_from(from).enumerate() {
            if let Some(summary) = segment.evicted() {
                let side = self.ask(segment, summary, SummaryQuery::Next(from), &mut matches);
                match side.map(|side| side.map(|it| it.nearest)) {
                    Ok(Some(Some(sequence))) => return Found::Message(sequence),
                    Ok(Some(None)) => continue,
                    Ok(None) if passed > 0 && matches.is_over() => {
                        return Found::More(segment.base);
                    }
                    Ok(None) => {}
                    Err(Waiting) => return Found::More(from.max(segment.base)),
                }
            }
            if !self.has_entries(segment) {
                return Found::More(from.max(segment.base));
            }
            for (sequence, entry) in segment.from(from) {
                if matches.includes(entry.subject()) {
                    return Found::Message(sequence);
                }
                if matches.is_over() {
                    return Found::More(sequence + 1);
                }
            }
        }
        Found::End
    }

    /// The first message with headers at or after `from`.
    pub fn next_with_headers(&self, from: Sequence) -> Found {
        let mut visited = 0;
        for segment in self.segments_from(from).filter(|one| one.has_headers()) {
            if !self.has_entries(segment) {
                return Found::More(from.max(segment.base));
            }
            for (sequence, entry) in segment.from(from) {
                if entry.has_headers() {
                    return Found::Message(sequence);
                }
                visited += 1;
                if visited > ENTRIES_SLICE {
                    return Found::More(sequence + 1);
                }
            }
        }
        Found::End
    }

    /// Moves `before` back past `count` matching messages, or past all if there are fewer. Returns
    /// `true` when done, with `count` set to 0. Otherwise, call again with the same variables.
    pub fn go_back(&self, before: &mut Sequence, count: &mut u64, filter: &Filter) -> bool {
        self.begin_search();
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        let start = *before;
        let end = self.segments.partition_point(|one| one.base < start);
        for segment in self.segments.range(..end).rev() {
            if *count == 0 {
                break;
            }
            let Some((first, _)) = segment.first_message().filter(|(at, _)| *at < start) else {
                continue;
            };
            if let Some(summary) = segment.evicted() {
                match self.ask(segment, summary, SummaryQuery::Before(start), &mut matches) {
                    Ok(Some(side)) if side.count < *count => {
                        *before = first;
                        *count -= side.count;
                        continue;
                    }
                    Ok(Some(Side {
                        nearest: Some(nearest),
                        ..
                    })) if *count == 1 => {
                        *before = nearest;
                        break;
                    }
                    Ok(None) if *before < start && matches.is_over() => return false,
                    Ok(_) => {}
                    Err(Waiting) => return false,
                }
            }
            if !self.has_entries(segment) {
                return false;
            }
            for (sequence, entry) in segment.before(start) {
                if *count == 0 {
                    break;
                }
                if matches.is_over() {
                    return false;
                }
                *before = sequence;
                *count -= u64::from(matches.includes(entry.subject()));
            }
        }
        *count = 0;
        true
    }

    /// Counts the matching messages. Returns `None` if the count is not finished yet.
    pub fn count(&self, count: &mut Count, filter: &Filter) -> Option<u64> {
        let from = count.next;
        let segments = self.segments_from(count.next);
        if from == count.from
            && let Some(at_once) = self.count_at_once(from, filter)
        {
            return Some(at_once);
        }
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        for (passed, segment) in segments.enumerate() {
            count.next = from.max(segment.base);
            if let Some(summary) = segment.evicted() {
                if let Some(side) = self
                    .ask(segment, summary, SummaryQuery::From(from), &mut matches)
                    .ok()?
                {
                    count.found += side.count;
                    continue;
                }
                if passed > 0 && matches.is_over() {
                    return None;
                }
            }
            if !self.has_entries(segment) {
                return None;
            }
            for (sequence, entry) in segment.from(from) {
                if matches.is_over() {
                    count.next = sequence;
                    count
                        .verdicts
                        .get_or_insert_with(|| MatchCache::before(self.next));
                    return None;
                }
                count.found += u64::from(match &mut count.verdicts {
                    Some(verdicts) => matches.includes_by(verdicts, sequence, entry.subject()),
                    None => matches.includes(entry.subject()),
                });
            }
        }
        count.next = self.next;
        Some(count.found)
    }

    /// Returns the count, if it is known without visiting messages.
    fn count_at_once(&self, from: Sequence, filter: &Filter) -> Option<u64> {
        if filter.is_all() {
            let start = self.segments.nearest(from);
            let alive = self.segments.iter().skip(start + 1).map(Segment::alive);
            let in_first = self.segments[start].count_from(from);
            self.meter.count(in_first / VISITS_PER_STEP);
            return Some((in_first + alive.sum::<usize>()) as u64);
        }
        let mut subjects = Vec::new();
        if from > self.state().first || !self.all_subjects(filter, &mut subjects) {
            return None;
        }
        let states = subjects.iter().filter_map(|id| self.subjects.state(*id));
        Some(states.map(|state| state.count).sum())
    }

    /// The first message not older than `time`, or else the next sequence. `None` while the index
    /// is being loaded.
    pub fn find_time(&self, time: u64) -> Option<Sequence> {
        self.begin_search();
        let is_older =
            |segment: &Segment| segment.newest_time().is_some_and(|newest| newest < time);
        let index = self.segments.partition_point(is_older);
        for segment in self.segments.range(index..).filter(|one| !is_older(one)) {
            match segment.first_message() {
                None => {}
                Some((first, first_time)) if first_time >= time => return Some(first),
                Some(_) if !self.has_entries(segment) => return None,
                Some(_) => {
                    if let Some(found) = segment.at_time(time) {
                        return Some(found);
                    }
                }
            }
        }
        Some(self.next)
    }

    /// Yields the sequence, subject and size (as limits count it) of each message from `from` on,
    /// without reading it. Stops early at an index that is being loaded.
    pub fn sizes(&self, from: Sequence) -> impl Iterator<Item = (Sequence, SubjectId, u64)> {
        let storage = self.storage();
        let segments = self.segments_from(from);
        let segments = segments.take_while(|segment| self.has_entries(segment));
        let messages = segments.flat_map(move |segment| segment.from(from));
        messages.map(move |(at, entry)| (at, entry.subject(), entry.counted_bytes(storage)))
    }
}
