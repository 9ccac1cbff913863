//! Applies a filter to the messages of a range that is being read. *Hot path.*
//!
//! Unlike in a search of the index, the caller has the records in memory. The matcher therefore
//! compares the subject in the record, and rarely has to reassemble one from the trie.

use super::Messages;
use super::filter::Filter;
use super::search::{
    MatchCache, NAME_COST, RECENT_SLOTS, RecentMatch, SLICE_WORK, VISITS_PER_STEP,
};
use super::subjects::SubjectId;
use crate::Sequence;
use std::ops::RangeInclusive;

#[derive(Debug)]
pub(crate) struct RangeMatcher<'a> {
    messages: &'a Messages,
    pub(crate) filter: &'a Filter,
    /// The only subject that can match.
    literal: Option<SubjectId>,
    recent: [RecentMatch; RECENT_SLOTS],
    /// A cache that the caller keeps from one range to the next.
    pub(crate) match_cache: Option<&'a mut MatchCache>,
    name: Vec<u8>,
    /// The work so far, in message visits.
    work: usize,
    /// Number of names compared since the last match.
    consecutive_mismatches: usize,
}

/// Number of consecutive mismatches after which an index search is cheaper than reading on, because
/// it finds the few matching subjects in the trie.
const MISMATCHES_MAX: usize = 512;

impl<'a> RangeMatcher<'a> {
    /// Creates a matcher, and returns the range of sequences outside which no message matches.
    pub(crate) fn new(
        messages: &'a Messages,
        filter: &'a Filter,
    ) -> (RangeMatcher<'a>, RangeInclusive<Sequence>) {
        // The three cases: the filter is not a literal, the literal subject has no messages, or it
        // has some.
        let (literal, span) = match filter.literal().map(|name| messages.subject(name)) {
            None => (None, 0..=Sequence::MAX),
            Some(None) => (Some(SubjectId::NONE), 0..=0),
            Some(Some((id, state))) => (Some(id), state.first..=state.last),
        };

        let mut matcher = RangeMatcher {
            messages,
            filter,
            literal,
            recent: [RecentMatch::EMPTY; RECENT_SLOTS],
            match_cache: None,
            name: Vec::new(),
            work: 0,
            consecutive_mismatches: 0,
        };
        matcher.charge(filter.literal().map_or(0, <[u8]>::len));
        (matcher, span)
    }

    /// Whether the matcher has used up its work budget, or the caller should find the next match
    /// with an index search.
    #[inline]
    pub(crate) fn is_exhausted(&self) -> bool {
        self.work > SLICE_WORK || self.consecutive_mismatches >= MISMATCHES_MAX
    }

    /// Whether a message's subject matches. `subject_in_record` returns the subject's name, if the
    /// record is in memory.
    #[inline]
    pub(crate) fn is_match(
        &mut self,
        sequence: Sequence,
        id: SubjectId,
        subject_in_record: impl FnOnce() -> Option<&'a [u8]>,
    ) -> bool {
        self.charge(1);
        if let Some(literal) = self.literal {
            return literal == id;
        }

        let Some(match_cache) = self.match_cache.take() else {
            return self.compare(id, subject_in_record);
        };
        let matches =
            match_cache.get_or_compare(sequence, id, || self.compare(id, subject_in_record));
        self.match_cache = Some(match_cache);
        matches
    }

    #[inline]
    fn compare(
        &mut self,
        id: SubjectId,
        subject_in_record: impl FnOnce() -> Option<&'a [u8]>,
    ) -> bool {
        let slot = id.0 as usize % RECENT_SLOTS;
        if self.recent[slot].id == id {
            return self.recent[slot].is_match;
        }

        let name = subject_in_record().unwrap_or_else(|| {
            self.messages.subject_name(id, &mut self.name);
            &self.name
        });
        let work = self.filter.patterns().len() * (NAME_COST + name.len());
        let is_match = self.filter.matches(name);

        self.recent[slot] = RecentMatch { id, is_match };
        if is_match {
            self.consecutive_mismatches = 0;
        } else {
            self.consecutive_mismatches += 1;
        }
        self.charge(work);
        is_match
    }

    #[inline]
    fn charge(&mut self, work: usize) {
        let charged_steps = self.work / VISITS_PER_STEP;
        self.work += work;
        let steps = self.work / VISITS_PER_STEP - charged_steps;
        self.messages.meter.count(steps);
    }
}
