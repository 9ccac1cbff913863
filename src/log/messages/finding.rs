//! Searches for messages by filter and by time. *Hot path.*
//!
//! The summary of an evicted segment answers if the search passes the whole segment, or needs only
//! the first or last message of a subject. Otherwise the search stops until the entries are read:
//! [`Messages::awaits_index`].

use super::Messages;
use super::filter::Filter;
use super::search::{Count, Matches, VISITS_A_STEP, Verdicts};
use super::segment::{Segment, Summary};
use super::subjects::{SubjectId, SubjectState};
use crate::{Found, Sequence};

/// Messages that one slice visits for their headers.
const ENTRIES_SLICE: usize = 4096;

/// What a summary says about the matching messages on one side of a sequence.
#[derive(Debug, Default)]
struct Side {
    count: u64,
    /// The one that is nearest to the sequence.
    nearest: Option<Sequence>,
}

impl Side {
    /// The messages at or after `from`. `None` if the summary cannot tell.
    fn after(summary: &Summary, from: Sequence, matches: &mut Matches<'_>) -> Option<Side> {
        let mut side = Side::default();
        matches.among(summary, |SubjectState { count, first, last }| {
            let (count, nearest) = match first >= from {
                true => (count, first),
                false if last < from => return Some(()),
                false if last == from || count == 2 => (1, last),
                false => return None,
            };
            side.count += count;
            side.nearest = Some(side.nearest.map_or(nearest, |other| other.min(nearest)));
            Some(())
        })?;
        Some(side)
    }

    /// The same for the messages before `before`.
    fn before(summary: &Summary, before: Sequence, matches: &mut Matches<'_>) -> Option<Side> {
        let mut side = Side::default();
        matches.among(summary, |state| {
            if state.first < before {
                side.count += state.count;
                side.nearest = side.nearest.max(Some(state.last));
            }
            (state.first >= before || state.last < before).then_some(())
        })?;
        Some(side)
    }
}

impl Messages {
    /// The segments with messages from the one of `from` on.
    fn segments_from(&self, from: Sequence) -> impl Iterator<Item = &Segment> {
        self.begin_search();
        self.segments
            .from(from)
            .filter(|segment| segment.alive() > 0)
    }

    /// The first message at or after `from` whose subject matches.
    pub fn next(&self, from: Sequence, filter: &Filter) -> Found {
        let segments = self.segments_from(from);
        if filter.is_all() {
            let first = self.segments.first_from(from);
            return first.map_or(Found::End, Found::Message);
        }
        if let Some(subject) = filter.literal() {
            match self.subject(subject) {
                Some((_, state)) if state.first >= from => return Found::Message(state.first),
                Some((_, state)) if state.last >= from => {}
                _ => return Found::End,
            }
        }
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        for (passed, segment) in segments.enumerate() {
            if let Some(summary) = segment.evicted() {
                match Side::after(summary, from, &mut matches).map(|side| side.nearest) {
                    Some(Some(sequence)) => return Found::Message(sequence),
                    Some(None) => continue,
                    None if passed > 0 && matches.is_over() => return Found::More(segment.base),
                    None => {}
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
    /// whether it has arrived, and `count` is 0. If not, call again with the same values.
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
                match Side::before(summary, start, &mut matches) {
                    Some(side) if side.count < *count => {
                        (*before, *count) = (first, *count - side.count);
                        continue;
                    }
                    Some(side) if *count == 1 => {
                        *before = side.nearest.expect("it has counted one");
                        break;
                    }
                    None if *before < start && matches.is_over() => return false,
                    _ => {}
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

    /// How many messages match. `None`: not all are counted yet.
    pub fn count(&self, count: &mut Count, filter: &Filter) -> Option<u64> {
        let (from, segments) = (count.next, self.segments_from(count.next));
        if from == count.from
            && let Some(at_once) = self.count_at_once(from, filter)
        {
            return Some(at_once);
        }
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        for (passed, segment) in segments.enumerate() {
            count.next = from.max(segment.base);
            if let Some(summary) = segment.evicted() {
                if let Some(side) = Side::after(summary, from, &mut matches) {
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
                        .get_or_insert_with(|| Verdicts::before(self.next));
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

    /// The count, if no message must be looked at for it.
    fn count_at_once(&self, from: Sequence, filter: &Filter) -> Option<u64> {
        if filter.is_all() {
            let start = self.segments.nearest(from);
            let alive = self.segments.iter().skip(start + 1).map(Segment::alive);
            let in_first = self.segments[start].count_from(from);
            self.meter.count(in_first / VISITS_A_STEP);
            return Some((in_first + alive.sum::<usize>()) as u64);
        }
        let mut subjects = Vec::new();
        if from > self.state().first || !self.all_subjects(filter, &mut subjects) {
            return None;
        }
        let states = subjects.iter().filter_map(|id| self.subjects.state(*id));
        Some(states.map(|state| state.count).sum())
    }

    /// The first message that is not older than `time`, or the sequence of the next one to come.
    /// `None` while the index is on its way.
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

    /// The messages from `from` on, without reading them: sequence, subject and counted bytes. They
    /// end early at an index that is on its way.
    pub fn sizes(&self, from: Sequence) -> impl Iterator<Item = (Sequence, SubjectId, u64)> {
        let storage = self.storage();
        let segments = self.segments_from(from);
        let segments = segments.take_while(|segment| self.has_entries(segment));
        let messages = segments.flat_map(move |segment| segment.from(from));
        messages.map(move |(at, entry)| (at, entry.subject(), entry.counted_bytes(storage)))
    }
}
