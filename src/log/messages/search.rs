//! The state that a search over a log's messages keeps. *Both paths.*

use super::filter::Filter;
use super::segment::Summary;
use super::subjects::{SubjectId, SubjectState, Subjects};
use crate::Sequence;
use trunkline_base::budget::{Meter, price};

/// A count in progress of the messages from some sequence on. `Messages::count` advances it in
/// slices, which are bounded amounts of work.
///
/// Messages appended meanwhile are counted too. For messages removed meanwhile, the caller must
/// call [`CountCursor::record_removal`].
#[derive(Debug)]
pub struct Count {
    pub(crate) from: Sequence,
    /// All messages before this sequence have been counted.
    pub(crate) next: Sequence,
    pub(crate) found: u64,
    /// `None` in the first slice, since most counts need only one.
    pub(super) verdicts: Option<Box<MatchCache>>,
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
const VERDICTS_MAX: usize = 1 << 18;

impl MatchCache {
    /// Creates an empty cache. `end` is the sequence of the log's next message.
    pub fn before(end: Sequence) -> Box<MatchCache> {
        let bits = Vec::new();
        Box::new(MatchCache { end, bits })
    }

    /// Whether the cached results are valid for the message `sequence`.
    #[inline]
    pub fn hold_for(&self, sequence: Sequence) -> bool {
        sequence < self.end
    }

    /// The memory that the cache uses.
    pub fn bytes(&self) -> usize {
        self.bits.capacity()
    }

    /// Whether a message's subject matches. Calls `compare` on a cache miss.
    #[inline]
    pub(super) fn include(
        &mut self,
        sequence: Sequence,
        id: SubjectId,
        compare: impl FnOnce() -> bool,
    ) -> bool {
        let number = id.0 as usize;
        if !self.hold_for(sequence) || number >= VERDICTS_MAX {
            return compare();
        }
        let index = number / 4;
        let shift = number % 4 * 2;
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

impl Count {
    /// Starts counting the messages at or after `from`.
    pub fn new(from: Sequence) -> Count {
        Count {
            from,
            next: from,
            found: 0,
            verdicts: None,
        }
    }

    /// Reports that a matching message was removed.
    pub fn removed(&mut self, sequence: Sequence) {
        if (self.from..self.next).contains(&sequence) {
            self.found -= 1;
        }
    }
}

/// Matches subjects against a filter, caching some results. Its work is added to the meter on drop.
pub(crate) struct Matches<'a> {
    subjects: &'a Subjects,
    filter: &'a Filter,
    literal: Option<SubjectId>,
    name: Vec<u8>,
    /// A small cache of subjects and whether they match.
    known: [(SubjectId, bool); KNOWN],
    /// Number of names compared.
    compared: usize,
    /// All matching subjects in ascending order, once a long search has found that there are few.
    few: Option<Vec<SubjectId>>,
    /// The work so far, in message visits.
    work: usize,
    meter: &'a Meter,
}

const KNOWN: usize = 16;

/// After comparing this many names, a search tries to find all matching subjects in the trie,
/// visiting at most this many nodes.
const NAMES_BEFORE_TRIE: usize = 256;

/// Maximum number of matching subjects for which postings (the on-disk message lists per subject)
/// are read instead of all entries.
const NARROW_MAX: usize = 32;

/// The cost of looking up a subject in a segment's summary, relative to scanning one of its
/// per-subject rows.
const LOOK_UP_WORK: usize = 16;

/// Number of message visits that count as one step on the meter.
pub(crate) const VISITS_PER_STEP: usize = 4;

/// The cost of comparing a name with one pattern, on top of the name's length. A cached result
/// costs 1.
pub(super) const NAME_WORK: usize = 16;

/// The work of one slice, in message visits.
pub(super) const SLICE_WORK: usize = price::SLICE * VISITS_PER_STEP;

impl<'a> Matches<'a> {
    pub(crate) fn new(subjects: &'a Subjects, filter: &'a Filter, meter: &'a Meter) -> Matches<'a> {
        let literal = filter.literal();
        Matches {
            subjects,
            filter,
            literal: literal.map(|name| subjects.find(name).unwrap_or(SubjectId::NONE)),
            name: Vec::new(),
            known: [(SubjectId::NONE, false); KNOWN],
            compared: 0,
            few: None,
            work: literal.map_or(0, <[u8]>::len),
            meter,
        }
    }

    pub(super) fn is_all(&self) -> bool {
        self.filter.is_all()
    }

    /// Whether the slice is used up.
    pub(crate) fn is_over(&self) -> bool {
        self.work > SLICE_WORK
    }

    /// Calls `each` for the matching subjects of a summary. Returns `None` if `each` does, or if
    /// the slice runs out first.
    pub(crate) fn among(
        &mut self,
        summary: &Summary,
        mut each: impl FnMut(SubjectState) -> Option<()>,
    ) -> Option<()> {
        if self.is_over() {
            return None;
        }
        let rows = &summary.subjects;
        self.work += LOOK_UP_WORK;
        if let Some(literal) = self.literal {
            return rows.get(literal).map_or(Some(()), each);
        }
        if rows.len() > NAMES_BEFORE_TRIE && self.compared < NAMES_BEFORE_TRIE {
            self.ask_trie();
        }
        if let Some(few) = &self.few
            && few.len() * LOOK_UP_WORK < rows.len()
        {
            self.work += few.len() * LOOK_UP_WORK;
            return few.iter().filter_map(|id| rows.get(*id)).try_for_each(each);
        }
        for (id, state) in rows.iter() {
            if self.is_over() {
                return None;
            }
            if self.includes(id) {
                each(state)?;
            }
        }
        Some(())
    }

    /// Returns the matching subjects, if reading postings for each costs less than reading all
    /// entries.
    pub(super) fn narrow(&mut self) -> Option<&[SubjectId]> {
        self.work += LOOK_UP_WORK;
        if self.literal.is_some() {
            return Some(self.literal.as_slice());
        }
        if self.compared < NAMES_BEFORE_TRIE {
            self.ask_trie();
        }
        self.few.as_deref().filter(|few| few.len() <= NARROW_MAX)
    }

    /// Like [`Matches::includes`], but consults `verdicts` first.
    #[inline]
    pub(super) fn includes_by(
        &mut self,
        verdicts: &mut MatchCache,
        sequence: Sequence,
        id: SubjectId,
    ) -> bool {
        self.work += 1;
        verdicts.include(sequence, id, || self.includes(id))
    }

    pub(super) fn includes(&mut self, id: SubjectId) -> bool {
        self.work += 1;
        if let Some(literal) = self.literal {
            return literal == id;
        }
        if self.filter.is_all() {
            return true;
        }
        if let Some(few) = &self.few {
            return few.binary_search(&id).is_ok();
        }
        let place = id.0 as usize % KNOWN;
        if self.known[place].0 != id {
            self.known[place] = (id, self.compare(id));
            self.compared += 1;
            if self.compared == NAMES_BEFORE_TRIE {
                self.ask_trie();
            }
        }
        self.known[place].1
    }

    fn compare(&mut self, id: SubjectId) -> bool {
        if let Some(pattern) = self.filter.of_fixed_length() {
            self.work += NAME_WORK + pattern.len();
            return self.subjects.matches_from_end(id, pattern);
        }
        self.subjects.name(id, &mut self.name);
        self.work += self.filter.patterns().len() * (NAME_WORK + self.name.len());
        self.filter.matches(&self.name)
    }

    #[cold]
    fn ask_trie(&mut self) {
        let mut visits = NAMES_BEFORE_TRIE;
        let mut found = Vec::new();
        self.few = matching(self.subjects, self.filter, &mut visits, &mut found).then_some(found);
        self.compared = NAMES_BEFORE_TRIE;
        self.work += (NAMES_BEFORE_TRIE - visits) * price::NODE * VISITS_PER_STEP;
    }
}

/// Appends the matching subjects to `found` in ascending order. Returns `false` if that takes more
/// than `visits` nodes.
pub(crate) fn matching(
    subjects: &Subjects,
    filter: &Filter,
    visits: &mut usize,
    found: &mut Vec<SubjectId>,
) -> bool {
    let before = found.len();
    let everything = filter.is_all().then_some(&b">"[..]);
    let mut patterns = filter.patterns().chain(everything);
    let are_all = patterns.all(|pattern| subjects.matching(pattern, visits, found));
    // Patterns may overlap.
    found[before..].sort_unstable();
    found.dedup();
    are_all
}

impl Drop for Matches<'_> {
    fn drop(&mut self) {
        self.meter.count(self.work / VISITS_PER_STEP);
    }
}
