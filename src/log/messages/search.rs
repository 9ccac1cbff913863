//! What a search over the messages of a log remembers. *Both paths.*

use super::filter::Filter;
use super::segment::Summary;
use super::subjects::{SubjectId, SubjectState, Subjects};
use crate::Sequence;
use trunkline_base::budget::{Meter, price};

/// A count of the messages from a sequence on. `Messages::count` works on it in slices.
///
/// Messages that are appended meanwhile are counted too. For those that are removed meanwhile, the
/// caller must call [`Count::removed`].
#[derive(Debug)]
pub struct Count {
    pub(crate) from: Sequence,
    /// Up to here all messages are counted.
    pub(crate) next: Sequence,
    pub(crate) found: u64,
    /// `None` in the first slice: most counts need no other.
    pub(super) verdicts: Option<Box<Verdicts>>,
}

/// Which subjects match the filter of a long count or a long read. So each name is compared once,
/// and not for each message.
#[derive(Debug)]
pub struct Verdicts {
    /// They hold for messages before this sequence. A later message may have a new subject with the
    /// number of one that is gone.
    end: Sequence,
    /// Two bits for each subject: whether it was compared, and whether it matches.
    bits: Vec<u8>,
}

/// Verdicts take 64 KiB at most. Subjects with higher numbers are compared each time.
const VERDICTS_MAX: usize = 1 << 18;

impl Verdicts {
    /// `end` is the sequence of the log's next message.
    pub fn before(end: Sequence) -> Box<Verdicts> {
        let bits = Vec::new();
        Box::new(Verdicts { end, bits })
    }

    /// Whether they hold for a message.
    #[inline]
    pub fn hold_for(&self, sequence: Sequence) -> bool {
        sequence < self.end
    }

    /// The memory that they take.
    pub fn bytes(&self) -> usize {
        self.bits.capacity()
    }

    /// Whether the subject of a message matches. If they do not know, `compare` tells.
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
    /// Begins to count the messages at or after `from`.
    pub fn new(from: Sequence) -> Count {
        Count {
            from,
            next: from,
            found: 0,
            verdicts: None,
        }
    }

    /// A message that matches is gone.
    pub fn removed(&mut self, sequence: Sequence) {
        if (self.from..self.next).contains(&sequence) {
            self.found -= 1;
        }
    }
}

/// Tells whether subjects match a filter. It remembers some answers. Its work goes to the meter
/// when it is dropped.
pub(crate) struct Matches<'a> {
    subjects: &'a Subjects,
    filter: &'a Filter,
    literal: Option<SubjectId>,
    name: Vec<u8>,
    /// Subjects with their answers.
    known: [(SubjectId, bool); KNOWN],
    /// Names that were compared.
    compared: usize,
    /// All subjects that match, ascending, once a long search has found that they are few.
    few: Option<Vec<SubjectId>>,
    /// In visits of a message.
    work: usize,
    meter: &'a Meter,
}

const KNOWN: usize = 16;

/// After so many names, a search visits as many nodes of the trie to find all matching subjects.
const NAMES_BEFORE_TRIE: usize = 256;

const NARROW_MAX: usize = 32;

/// To look a subject up in a summary takes as long as to pass so many of its subjects.
const LOOK_UP_WORK: usize = 16;

/// Messages that a search passes in one step of a budget.
pub(crate) const VISITS_A_STEP: usize = 4;

/// What it costs to compare a name with one pattern, beside the bytes of the name. A remembered
/// answer costs 1.
pub(super) const NAME_WORK: usize = 16;

/// The work of one slice.
pub(super) const SLICE_WORK: usize = price::SLICE * VISITS_A_STEP;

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

    /// Whether the slice is over.
    pub(crate) fn is_over(&self) -> bool {
        self.work > SLICE_WORK
    }

    /// Calls `each` for the matching subjects of a summary. `None` if it says so, or if the slice
    /// is over first.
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

    /// The subjects that match, if a read of postings for each costs less than one of all entries.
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

    /// As [`Matches::includes`], for a subject that `verdicts` may know.
    #[inline]
    pub(super) fn includes_by(
        &mut self,
        verdicts: &mut Verdicts,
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
        self.work += (NAMES_BEFORE_TRIE - visits) * price::NODE * VISITS_A_STEP;
    }
}

/// Adds the subjects that match to `found`, ascending. Returns `false` if `visits` of nodes do not
/// suffice.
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
        self.meter.count(self.work / VISITS_A_STEP);
    }
}
