//! Searches for messages by filter and by time. *Hot path.*
//!
//! An evicted segment has only a summary in memory instead of its index entries. The summary
//! suffices if the search covers the whole segment, or needs only a subject's first or last
//! message. A cold segment's summary lists no subjects. There, the postings (the on-disk message
//! lists per subject) suffice if few subjects match. Otherwise the search pauses until the postings
//! or entries are loaded. See [`Messages::awaits_index`].

use super::Messages;
use super::filter::Filter;
use super::index_requests::IndexPending;
use super::search::{CountCursor, MatchCache, SubjectMatcher, VISITS_PER_STEP};
use super::segment::{Segment, Summary};
use super::subjects::SubjectId;
use crate::{SearchResult, Sequence};

/// Number of entries that one slice (a bounded step) of a search for headers visits.
const ENTRIES_PER_SLICE: usize = 4096;

/// The matching messages on one side of a sequence, according to a summary.
#[derive(Debug, Default)]
struct SideMatches {
    count: u64,
    /// The match nearest to the sequence.
    nearest: Option<Sequence>,
}

impl SideMatches {
    /// Counts `count` more matches after the sequence, of which `first` is the first.
    fn add_after(&mut self, count: u64, first: Sequence) {
        self.count += count;
        self.nearest = Some(self.nearest.map_or(first, |nearest| nearest.min(first)));
    }

    /// Counts `count` more matches before the sequence, of which `last` is the last.
    fn add_before(&mut self, count: u64, last: Sequence) {
        self.count += count;
        self.nearest = self.nearest.max(Some(last));
    }

    /// The matches at or after `from`. `None` if the summary is insufficient.
    fn after(
        summary: &Summary,
        from: Sequence,
        matcher: &mut SubjectMatcher<'_>,
    ) -> Option<SideMatches> {
        let mut side = SideMatches::default();
        matcher.for_each_match(summary, |state| {
            if state.first >= from {
                side.add_after(state.count, state.first);
            } else if state.last >= from {
                // The subject has messages on both sides. The count is known only if just its last
                // one can be at or after `from`.
                if state.last != from && state.count != 2 {
                    return None;
                }
                side.add_after(1, state.last);
            }
            Some(())
        })?;
        Some(side)
    }

    /// Like `after`, for the matches before `before`.
    fn before(
        summary: &Summary,
        before: Sequence,
        matcher: &mut SubjectMatcher<'_>,
    ) -> Option<SideMatches> {
        let mut side = SideMatches::default();
        matcher.for_each_match(summary, |state| {
            if state.first < before {
                side.add_before(state.count, state.last);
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
    fn query_evicted(
        &self,
        segment: &Segment,
        summary: &Summary,
        query: SummaryQuery,
        matcher: &mut SubjectMatcher<'_>,
    ) -> Result<Option<SideMatches>, IndexPending> {
        if segment.is_cold() {
            return self.query_postings(segment, query, matcher);
        }
        Ok(match query {
            SummaryQuery::Next(from) | SummaryQuery::From(from) => {
                SideMatches::after(summary, from, matcher)
            }
            SummaryQuery::Before(before) => SideMatches::before(summary, before, matcher),
        })
    }

    /// Like [`Messages::query_evicted`], for a cold segment.
    fn query_postings(
        &self,
        segment: &Segment,
        query: SummaryQuery,
        matcher: &mut SubjectMatcher<'_>,
    ) -> Result<Option<SideMatches>, IndexPending> {
        let range = match query {
            SummaryQuery::Next(from) | SummaryQuery::From(from) => from..self.next,
            SummaryQuery::Before(before) => 0..before,
        };
        if matcher.is_all() {
            let count = segment.count_from(range.start) - segment.count_from(range.end);
            return Ok(Some(SideMatches {
                count: count as u64,
                nearest: None,
            }));
        }
        if matcher.is_exhausted() {
            return Ok(None);
        }
        let Some(ids) = matcher.few_subjects() else {
            return Ok(None);
        };

        // Continue after a missing block, so that all missing blocks are requested at once.
        let mut side = SideMatches::default();
        let mut outcome = Ok(());
        let needs_only_first = matches!(query, SummaryQuery::Next(_));
        let limit = if needs_only_first { 1 } else { usize::MAX };
        let subjects = ids.iter().filter_map(|id| self.cold.get(*id));
        for subject in subjects.filter(|subject| subject.last >= range.start.max(segment.base)) {
            let postings = segment.postings_of(subject.number, range.clone());
            for found in postings.take(limit) {
                match (found, query) {
                    (Ok(sequence), SummaryQuery::Before(_)) => side.add_before(1, sequence),
                    (Ok(sequence), _) => side.add_after(1, sequence),
                    (Err(missing), _) => {
                        outcome = Err(self.request_postings(segment, missing));
                        side.count += 1;
                    }
                }
            }
        }

        let visits = usize::try_from(side.count).unwrap_or(usize::MAX);
        self.meter.count(visits / VISITS_PER_STEP);
        outcome?;
        segment.mark_used();
        Ok(Some(side))
    }

    /// The non-empty segments, starting with the one that contains `from`.
    fn segments_from(&self, from: Sequence) -> impl Iterator<Item = &Segment> {
        self.reset_awaited();
        self.segments
            .iter_from(from)
            .filter(|segment| segment.alive() > 0)
    }

    /// The first message at or after `from` whose subject matches.
    pub fn next(&self, mut from: Sequence, filter: &Filter) -> SearchResult {
        self.reset_awaited();
        if filter.is_all() {
            let first = self.segments.first_from(from);
            return first.map_or(SearchResult::End, SearchResult::Message);
        }

        // A single subject's first and last message answer the search, or narrow it.
        if let Some(subject) = filter.literal() {
            match self.subject(subject) {
                Some((id, state)) if state.first >= from && self.cold.get(id).is_none() => {
                    return SearchResult::Message(state.first);
                }
                Some((_, state)) if state.last >= from => from = from.max(state.first),
                _ => return SearchResult::End,
            }
        }

        let mut matcher = SubjectMatcher::new(&self.subjects, filter, &self.meter);
        for (visited_segments, segment) in self.segments_from(from).enumerate() {
            if let Some(summary) = segment.evicted_summary() {
                let query = SummaryQuery::Next(from);
                match self.query_evicted(segment, summary, query, &mut matcher) {
                    Ok(Some(side)) => match side.nearest {
                        Some(sequence) => return SearchResult::Message(sequence),
                        None => continue,
                    },
                    Ok(None) if visited_segments > 0 && matcher.is_exhausted() => {
                        return SearchResult::More(segment.base);
                    }
                    Ok(None) => {}
                    Err(IndexPending) => return SearchResult::More(from.max(segment.base)),
                }
            }

            if !self.ensure_entries(segment) {
                return SearchResult::More(from.max(segment.base));
            }
            for (sequence, entry) in segment.iter_from(from) {
                if matcher.is_match(entry.subject()) {
                    return SearchResult::Message(sequence);
                }
                if matcher.is_exhausted() {
                    return SearchResult::More(sequence + 1);
                }
            }
        }
        SearchResult::End
    }

    /// The first message with headers at or after `from`.
    pub fn next_with_headers(&self, from: Sequence) -> SearchResult {
        let mut visited = 0;
        let segments = self.segments_from(from);
        for segment in segments.filter(|segment| segment.has_headers()) {
            if !self.ensure_entries(segment) {
                return SearchResult::More(from.max(segment.base));
            }
            for (sequence, entry) in segment.iter_from(from) {
                if entry.has_headers() {
                    return SearchResult::Message(sequence);
                }
                visited += 1;
                if visited > ENTRIES_PER_SLICE {
                    return SearchResult::More(sequence + 1);
                }
            }
        }
        SearchResult::End
    }

    /// Moves `before` back past `count` matching messages, or past all if there are fewer. Returns
    /// `true` when done, with `count` set to 0. Otherwise, call again with the same variables.
    pub fn seek_back(&self, before: &mut Sequence, count: &mut u64, filter: &Filter) -> bool {
        self.reset_awaited();
        let mut matcher = SubjectMatcher::new(&self.subjects, filter, &self.meter);
        let start = *before;
        let end = self
            .segments
            .partition_point(|segment| segment.base < start);

        for segment in self.segments.range(..end).rev() {
            if *count == 0 {
                break;
            }
            let Some(first) = segment
                .first_message()
                .filter(|first| first.sequence < start)
            else {
                continue;
            };

            // The summary suffices to skip the whole segment, or to stop at its last match.
            if let Some(summary) = segment.evicted_summary() {
                let query = SummaryQuery::Before(start);
                match self.query_evicted(segment, summary, query, &mut matcher) {
                    Ok(Some(side)) if side.count < *count => {
                        *before = first.sequence;
                        *count -= side.count;
                        continue;
                    }
                    Ok(Some(side))
                        if *count == 1
                            && let Some(nearest) = side.nearest =>
                    {
                        *before = nearest;
                        break;
                    }
                    Ok(None) if *before < start && matcher.is_exhausted() => return false,
                    Ok(_) => {}
                    Err(IndexPending) => return false,
                }
            }

            if !self.ensure_entries(segment) {
                return false;
            }
            for (sequence, entry) in segment.iter_before(start) {
                if *count == 0 {
                    break;
                }
                if matcher.is_exhausted() {
                    return false;
                }
                *before = sequence;
                *count -= u64::from(matcher.is_match(entry.subject()));
            }
        }
        *count = 0;
        true
    }

    /// Counts the matching messages. Returns `None` if the count is not finished yet.
    pub fn count(&self, cursor: &mut CountCursor, filter: &Filter) -> Option<u64> {
        let from = cursor.next;
        let segments = self.segments_from(cursor.next);
        if from == cursor.from
            && let Some(total) = self.count_from_totals(from, filter)
        {
            return Some(total);
        }

        let mut matcher = SubjectMatcher::new(&self.subjects, filter, &self.meter);
        for (visited_segments, segment) in segments.enumerate() {
            cursor.next = from.max(segment.base);
            if let Some(summary) = segment.evicted_summary() {
                let query = SummaryQuery::From(from);
                match self.query_evicted(segment, summary, query, &mut matcher) {
                    Ok(Some(side)) => {
                        cursor.total += side.count;
                        continue;
                    }
                    Ok(None) if visited_segments > 0 && matcher.is_exhausted() => return None,
                    Ok(None) => {}
                    Err(IndexPending) => return None,
                }
            }

            if !self.ensure_entries(segment) {
                return None;
            }
            for (sequence, entry) in segment.iter_from(from) {
                if matcher.is_exhausted() {
                    cursor.next = sequence;
                    cursor
                        .match_cache
                        .get_or_insert_with(|| MatchCache::new(self.next));
                    return None;
                }

                let id = entry.subject();
                let is_match = match &mut cursor.match_cache {
                    Some(match_cache) => matcher.is_match_cached(match_cache, sequence, id),
                    None => matcher.is_match(id),
                };
                cursor.total += u64::from(is_match);
            }
        }

        cursor.next = self.next;
        Some(cursor.total)
    }

    /// Returns the count, if it is known without visiting messages.
    fn count_from_totals(&self, from: Sequence, filter: &Filter) -> Option<u64> {
        if filter.is_all() {
            let start = self.segments.nearest_index(from);
            let alive = self.segments.iter().skip(start + 1).map(Segment::alive);
            let in_first = self.segments[start].count_from(from);
            self.meter.count(in_first / VISITS_PER_STEP);
            return Some((in_first + alive.sum::<usize>()) as u64);
        }

        let mut subjects = Vec::new();
        if from > self.state().first || !self.try_list_at_once(filter, &mut subjects) {
            return None;
        }
        let states = subjects.iter().filter_map(|id| self.subjects.state(*id));
        Some(states.map(|state| state.count).sum())
    }

    /// The first message not older than `time`, or else the next sequence. `None` while the index
    /// is being loaded.
    pub fn find_time(&self, time: u64) -> Option<Sequence> {
        self.reset_awaited();
        let is_older =
            |segment: &Segment| segment.newest_time().is_some_and(|newest| newest < time);
        let index = self.segments.partition_point(is_older);

        let candidates = self.segments.range(index..);
        for segment in candidates.filter(|segment| !is_older(segment)) {
            let Some(first) = segment.first_message() else {
                continue;
            };
            if first.time >= time {
                return Some(first.sequence);
            }

            if !self.ensure_entries(segment) {
                return None;
            }
            if let Some(found) = segment.first_at_time(time) {
                return Some(found);
            }
        }
        Some(self.next)
    }

    /// Yields the sequence, subject and size (as limits count it) of each message from `from` on,
    /// without reading it. Stops early at an index that is being loaded.
    pub fn sizes(&self, from: Sequence) -> impl Iterator<Item = (Sequence, SubjectId, u64)> {
        let storage = self.storage();
        self.segments_from(from)
            .take_while(|segment| self.ensure_entries(segment))
            .flat_map(move |segment| segment.iter_from(from))
            .map(move |(sequence, entry)| (sequence, entry.subject(), entry.counted_bytes(storage)))
    }
}
