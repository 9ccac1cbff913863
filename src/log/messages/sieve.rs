//! Applies a filter to the messages of a range that is being read. *Hot path.*
//!
//! Unlike in a search of the index, the caller has the records in memory. The matcher therefore
//! compares the subject in the record, and rarely has to reassemble one from the trie.

use super::Messages;
use super::filter::Filter;
use super::search::{MatchCache, NAME_WORK, SLICE_WORK, VISITS_PER_STEP};
use super::subjects::SubjectId;
use crate::Sequence;
use std::ops::RangeInclusive;

#[derive(Debug)]
pub(crate) struct Sieve<'a> {
    messages: &'a Messages,
    pub(crate) filter: &'a Filter,
    /// The only subject that can match.
    literal: Option<SubjectId>,
    /// A small cache of subjects and whether they match.
    known: [(SubjectId, bool); KNOWN],
    /// A cache that the caller keeps from one range to the next.
    pub(crate) verdicts: Option<&'a mut MatchCache>,
    name: Vec<u8>,
    /// The work so far, in message visits.
    work: usize,
    /// Number of names compared since the last match.
    in_vain: usize,
}

const KNOWN: usize = 16;

/// Number of consecutive mismatches after which an index search is cheaper than reading on, because
/// it finds the few matching subjects in the trie.
const MISMATCHES_MAX: usize = 512;

impl<'a> Sieve<'a> {
    /// Creates a matcher, and returns the range of sequences outside which no message matches.
    pub(crate) fn new(
        messages: &'a Messages,
        filter: &'a Filter,
    ) -> (Sieve<'a>, RangeInclusive<Sequence>) {
        // The three cases: the filter is not a literal, the literal subject has no messages, or it
        // has some.
        let (literal, span) = match filter.literal().map(|name| messages.subject(name)) {
            None => (None, 0..=Sequence::MAX),
            Some(None) => (Some(SubjectId::NONE), 0..=0),
            Some(Some((id, state))) => (Some(id), state.first..=state.last),
        };
        let mut sieve = Sieve {
            messages,
            filter,
            literal,
            known: [(SubjectId::NONE, false); KNOWN],
            verdicts: None,
            name: Vec::new(),
            work: 0,
            in_vain: 0,
        };
        sieve.count(filter.literal().map_or(0, <[u8]>::len));
        (sieve, span)
    }

    /// Whether the matcher has used up its work budget, or the caller should find the next match
    /// with an index search.
    #[inline]
    pub(crate) fn is_over(&self) -> bool {
        self.work > SLICE_WORK || self.in_vain >= MISMATCHES_MAX
    }

    /// Whether a message's subject matches. `subject_in_record` returns the subject's name, if the
    /// record is in memory.
    #[inline]
    pub(crate) fn includes(
        &mut self,
        sequence: Sequence,
        id: SubjectId,
        in_record: impl FnOnce() -> Option<&'a [u8]>,
    ) -> bool {
        self.count(1);
        if let Some(literal) = self.literal {
            return literal == id;
        }
        let Some(verdicts) = self.verdicts.take() else {
            return self.compare(id, in_record);
        };
        let is_included = verdicts.include(sequence, id, || self.compare(id, in_record));
        self.verdicts = Some(verdicts);
        is_included
    }

    #[inline]
    fn compare(&mut self, id: SubjectId, in_record: impl FnOnce() -> Option<&'a [u8]>) -> bool {
        let place = id.0 as usize % KNOWN;
        if self.known[place].0 != id {
            let name = match in_record() {
                Some(name) => name,
                None => {
                    self.messages.subject_name(id, &mut self.name);
                    &self.name
                }
            };
            let work = self.filter.patterns().len() * (NAME_WORK + name.len());
            let is_match = self.filter.matches(name);
            self.known[place] = (id, is_match);
            self.in_vain = if is_match { 0 } else { self.in_vain + 1 };
            self.count(work);
        }
        self.known[place].1
    }

    #[inline]
    fn count(&mut self, work: usize) {
        let paid = self.work / VISITS_PER_STEP;
        self.work += work;
        self.messages
            .meter
            .count(self.work / VISITS_PER_STEP - paid);
    }
}
