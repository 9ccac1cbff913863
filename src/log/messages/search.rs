//! The state that a search over a log's messages keeps. *Both paths.*

use super::filter::Filter;
use super::segment::Summary;
use super::subjects::{SubjectId, SubjectState, Subjects};
use crate::Sequence;
use trunkline_base::budget::{Meter, cost};

/// A count in progress of the messages from some sequence on. `Messages::count` advances it in
/// slices, which are bounded amounts of work.
///
/// Messages appended meanwhile are counted too. For messages removed meanwhile, the caller must
/// call [`CountCursor::record_removal`].
#[derive(Debug)]
pub struct CountCursor {
    pub(crate) from: Sequence,
    /// All messages before this sequence have been counted.
    pub(crate) next: Sequence,
    pub(crate) total: u64,
    /// `None` in the first slice, since most counts need only one.
    pub(super) match_cache: Option<Box<MatchCache>>,
}

/// A cache of which subjects match the filter of a long count or read, so that each name is
/// compared once rather than per message.
#[derive(Debug)]
pub struct MatchCache {
    /// The results are valid for messages before this sequence. A later message may have a new
    /// subject that reuses a removed subject's id.
    end: Sequence,
    /// Two bits per subject: whether it was compared, and whether it matches.
    bits: Vec<u8>,
}

/// Limits the cache to 64 KiB. Subjects with higher ids are compared every time.
const CACHED_SUBJECTS_MAX: usize = 1 << 18;

impl MatchCache {
    /// Creates an empty cache. `end` is the sequence of the log's next message.
    pub fn new(end: Sequence) -> Box<MatchCache> {
        let bits = Vec::new();
        Box::new(MatchCache { end, bits })
    }

    /// Whether the cached results are valid for the message `sequence`.
    #[inline]
    pub fn is_valid_for(&self, sequence: Sequence) -> bool {
        sequence < self.end
    }

    /// The memory that the cache uses.
    pub fn bytes(&self) -> usize {
        self.bits.capacity()
    }

    /// Whether a message's subject matches. Calls `compare` on a cache miss.
    #[inline]
    pub(super) fn get_or_compare(
        &mut self,
        sequence: Sequence,
        id: SubjectId,
        compare: impl FnOnce() -> bool,
    ) -> bool {
        let id_index = id.0 as usize;
        if !self.is_valid_for(sequence) || id_index >= CACHED_SUBJECTS_MAX {
            return compare();
        }

        let index = id_index / 4;
        let shift = id_index % 4 * 2;
        if index >= self.bits.len() {
            self.bits.resize((index + 1).next_power_of_two(), 0);
        }

        let bits = &mut self.bits[index];
        if *bits >> shift & 1 == 0 {
            *bits |= (1 | u8::from(compare()) << 1) << shift;
        }
        *bits >> shift & 2 != 0
    }
}

impl CountCursor {
    /// Starts counting the messages at or after `from`.
    pub fn new(from: Sequence) -> CountCursor {
        CountCursor {
            from,
            next: from,
            total: 0,
            match_cache: None,
        }
    }

    /// Reports that a matching message was removed.
    pub fn record_removal(&mut self, sequence: Sequence) {
        if (self.from..self.next).contains(&sequence) {
            self.total -= 1;
        }
    }
}

/// Matches subjects against a filter, caching some results. Its work is added to the meter on drop.
pub(crate) struct SubjectMatcher<'a> {
    subjects: &'a Subjects,
    filter: &'a Filter,
    literal: Option<SubjectId>,
    name: Vec<u8>,
    recent: [RecentMatch; RECENT_SLOTS],
    /// Number of names compared.
    names_compared: usize,
    /// All matching subjects in ascending order, once a long search has found that there are few.
    matching_ids: Option<Vec<SubjectId>>,
    /// The work so far, in message visits.
    work: usize,
    meter: &'a Meter,
}

/// A slot in a small cache of subjects and whether they match, which is indexed by subject id.
#[derive(Clone, Copy, Debug)]
pub(super) struct RecentMatch {
    pub(super) id: SubjectId,
    pub(super) is_match: bool,
}

impl RecentMatch {
    pub(super) const EMPTY: RecentMatch = RecentMatch {
        id: SubjectId::NONE,
        is_match: false,
    };
}

pub(super) const RECENT_SLOTS: usize = 16;

/// After comparing this many names, a search tries to find all matching subjects in the trie,
/// visiting at most this many nodes.
const NAMES_BEFORE_TRIE: usize = 256;

/// Maximum number of matching subjects for which postings (the on-disk message lists per subject)
/// are read instead of all entries.
const POSTINGS_SUBJECTS_MAX: usize = 32;

/// The cost of looking up a subject in a segment's summary, relative to scanning one of its
/// per-subject rows.
const LOOKUP_COST: usize = 16;

/// Number of message visits that count as one step on the meter.
pub(crate) const VISITS_PER_STEP: usize = 4;

/// The cost of comparing a name with one pattern, on top of the name's length. A cached result
/// costs 1.
pub(super) const NAME_COST: usize = 16;

/// The work of one slice, in message visits.
pub(super) const SLICE_WORK: usize = cost::SLICE * VISITS_PER_STEP;

impl<'a> SubjectMatcher<'a> {
    pub(crate) fn new(
        subjects: &'a Subjects,
        filter: &'a Filter,
        meter: &'a Meter,
    ) -> SubjectMatcher<'a> {
        let literal = filter.literal();
        SubjectMatcher {
            subjects,
            filter,
            literal: literal.map(|name| subjects.find(name).unwrap_or(SubjectId::NONE)),
            name: Vec::new(),
            recent: [RecentMatch::EMPTY; RECENT_SLOTS],
            names_compared: 0,
            matching_ids: None,
            work: literal.map_or(0, <[u8]>::len),
            meter,
        }
    }

    pub(super) fn is_all(&self) -> bool {
        self.filter.is_all()
    }

    /// Whether the slice is used up.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.work > SLICE_WORK
    }

    /// Calls `on_match` for the matching subjects of a summary. Returns `None` if `on_match` does,
    /// or if the slice runs out first.
    pub(crate) fn for_each_match(
        &mut self,
        summary: &Summary,
        mut on_match: impl FnMut(SubjectState) -> Option<()>,
    ) -> Option<()> {
        if self.is_exhausted() {
            return None;
        }

        let rows = &summary.subjects;
        self.work += LOOKUP_COST;
        if let Some(literal) = self.literal {
            return rows.get(literal).map_or(Some(()), on_match);
        }

        // If few subjects match, look each one up instead of scanning all rows.
        if rows.len() > NAMES_BEFORE_TRIE && self.names_compared < NAMES_BEFORE_TRIE {
            self.search_trie();
        }
        if let Some(matching_ids) = &self.matching_ids
            && matching_ids.len() * LOOKUP_COST < rows.len()
        {
            self.work += matching_ids.len() * LOOKUP_COST;
            let mut states = matching_ids.iter().filter_map(|id| rows.get(*id));
            return states.try_for_each(on_match);
        }

        for (id, state) in rows.iter() {
            if self.is_exhausted() {
                return None;
            }
            if self.is_match(id) {
                on_match(state)?;
            }
        }
        Some(())
    }

    /// Returns the matching subjects, if reading postings for each costs less than reading all
    /// entries.
    pub(super) fn few_subjects(&mut self) -> Option<&[SubjectId]> {
        self.work += LOOKUP_COST;
        if self.literal.is_some() {
            return Some(self.literal.as_slice());
        }
        if self.names_compared < NAMES_BEFORE_TRIE {
            self.search_trie();
        }
        self.matching_ids
            .as_deref()
            .filter(|matching_ids| matching_ids.len() <= POSTINGS_SUBJECTS_MAX)
    }

    /// Like [`SubjectMatcher::is_match`], but consults `match_cache` first.
    #[inline]
    pub(super) fn is_match_cached(
        &mut self,
        match_cache: &mut MatchCache,
        sequence: Sequence,
        id: SubjectId,
    ) -> bool {
        self.work += 1;
        match_cache.get_or_compare(sequence, id, || self.is_match(id))
    }

    pub(super) fn is_match(&mut self, id: SubjectId) -> bool {
        self.work += 1;
        if let Some(literal) = self.literal {
            return literal == id;
        }
        if self.filter.is_all() {
            return true;
        }
        if let Some(matching_ids) = &self.matching_ids {
            return matching_ids.binary_search(&id).is_ok();
        }

        let slot = id.0 as usize % RECENT_SLOTS;
        if self.recent[slot].id != id {
            let is_match = self.compare(id);
            self.recent[slot] = RecentMatch { id, is_match };
            self.names_compared += 1;
            if self.names_compared == NAMES_BEFORE_TRIE {
                self.search_trie();
            }
        }
        self.recent[slot].is_match
    }

    fn compare(&mut self, id: SubjectId) -> bool {
        if let Some(pattern) = self.filter.fixed_length_pattern() {
            self.work += NAME_COST + pattern.len();
            return self.subjects.matches_from_end(id, pattern);
        }

        self.subjects.name(id, &mut self.name);
        self.work += self.filter.patterns().len() * (NAME_COST + self.name.len());
        self.filter.matches(&self.name)
    }

    #[cold]
    fn search_trie(&mut self) {
        let mut visits = NAMES_BEFORE_TRIE;
        let mut found = Vec::new();
        self.matching_ids =
            find_matching(self.subjects, self.filter, &mut visits, &mut found).then_some(found);
        self.names_compared = NAMES_BEFORE_TRIE;
        self.work += (NAMES_BEFORE_TRIE - visits) * cost::NODE * VISITS_PER_STEP;
    }
}

/// Appends the matching subjects to `found` in ascending order. Returns `false` if that takes more
/// than `visits` nodes.
pub(crate) fn find_matching(
    subjects: &Subjects,
    filter: &Filter,
    visits: &mut usize,
    found: &mut Vec<SubjectId>,
) -> bool {
    let old_len = found.len();
    let wildcard = filter.is_all().then_some(&b">"[..]);
    let mut patterns = filter.patterns().chain(wildcard);
    let is_complete = patterns.all(|pattern| subjects.find_matching(pattern, visits, found));
    // Patterns may overlap.
    found[old_len..].sort_unstable();
    found.dedup();
    is_complete
}

impl Drop for SubjectMatcher<'_> {
    fn drop(&mut self) {
        self.meter.count(self.work / VISITS_PER_STEP);
    }
}
