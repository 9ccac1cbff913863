//! Lists the subjects that match a filter, a bounded amount of work (one slice) at a time. *Hot
//! path.*
//!
//! There are two methods. A *walk* of the subject trie costs one visit per match, plus one per
//! child at each wildcard. A *scan* goes through all subjects by id, which costs no more if a large
//! share of them matches. A scan also finds subjects roughly in the order of their messages, which
//! makes those cheaper to sort and read.

use super::Messages;
use super::filter::Filter;
use super::search::{self, Matches};
use super::subjects::{Bookmark, SubjectId};
use trunkline_base::budget::price;
use trunkline_base::subject;

/// Number of trie nodes that one slice visits.
const SUBJECTS_SLICE: u32 = 4096;
/// The work charged to the meter for each node of a walk that spans several slices.
const VISIT: usize = price::SLICE / SUBJECTS_SLICE as usize;

/// Number of nodes sampled to estimate the share of matching subjects.
const SAMPLES: u32 = 128;
/// A scan is used if at least one in this many subjects matches.
const SCANNED_PER_MATCH: usize = 8;

/// A cursor for [`Messages::subjects`]. The default value starts at the beginning.
#[derive(Clone, Debug, Default)]
pub struct Listing(Progress);

#[derive(Clone, Debug, Default)]
enum Progress {
    #[default]
    Start,
    /// Holds the id of the next node.
    Scan(u32),
    Walk(Box<Walk>),
}

#[derive(Clone, Debug, Default)]
struct Walk {
    /// Number of the filter's patterns that are done.
    passed: usize,
    /// `None` at the start of a pattern.
    bookmark: Option<Bookmark>,
}

impl Messages {
    /// Appends matching subjects to `found`. Returns `true` when done. Otherwise, call again with
    /// the same `at`. Subjects added or removed meanwhile may be missed.
    pub fn subjects(&self, filter: &Filter, at: &mut Listing, found: &mut Vec<SubjectId>) -> bool {
        match &mut at.0 {
            Progress::Scan(from) => self.scan_subjects(filter, from, found),
            Progress::Walk(walk) => self.walk_subjects(filter, walk, found),
            Progress::Start => {
                let before = found.len();
                if self.all_subjects(filter, found) {
                    return true;
                }
                found.truncate(before);
                at.0 = if filter.is_all() || self.matches_many(filter) {
                    Progress::Scan(0)
                } else {
                    Progress::Walk(Box::default())
                };
                self.subjects(filter, at, found)
            }
        }
    }

    /// Finds all matching subjects at once, if that visits few nodes. Returns whether it succeeded.
    pub(super) fn all_subjects(&self, filter: &Filter, found: &mut Vec<SubjectId>) -> bool {
        if let Some(subject) = filter.literal() {
            self.meter.count(price::NODE + subject.len());
            found.extend(self.subjects.find(subject));
            return true;
        }
        // A pattern without wildcards visits fewer nodes than it has bytes, so this budget suffices
        // for any number of such patterns.
        let visits_max = SUBJECTS_SLICE as usize + filter.bytes();
        let mut visits = visits_max;
        let are_all = search::matching(&self.subjects, filter, &mut visits, found);
        self.meter.count((visits_max - visits) * price::NODE);
        are_all
    }

    /// Estimates whether a large share of the subjects matches.
    fn matches_many(&self, filter: &Filter) -> bool {
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        let mut compared = 0;
        let mut matched = 0;
        for id in self.subjects.sample(SAMPLES) {
            if matches.is_over() {
                break;
            }
            compared += 1;
            matched += usize::from(matches.includes(id));
        }
        matched > 0 && matched * SCANNED_PER_MATCH >= compared
    }

    fn scan_subjects(&self, filter: &Filter, from: &mut u32, found: &mut Vec<SubjectId>) -> bool {
        let (ids, end) = self.subjects.slice(*from, SUBJECTS_SLICE);
        let mut matches = Matches::new(&self.subjects, filter, &self.meter);
        for id in ids {
            if matches.is_over() {
                *from = id.0;
                return false;
            }
            found.extend(matches.includes(id).then_some(id));
        }
        *from = end;
        self.subjects.is_end(end)
    }

    fn walk_subjects(&self, filter: &Filter, walk: &mut Walk, found: &mut Vec<SubjectId>) -> bool {
        let mut visits = SUBJECTS_SLICE as usize;
        let mut name = Vec::new();
        for pattern in filter.patterns().skip(walk.passed) {
            let passed = walk.passed;
            // Patterns may overlap. A subject belongs to the first one that it matches.
            let add = |id, visits: &mut usize| {
                if passed > 0 {
                    self.subjects.name(id, &mut name);
                    let each = VISIT + name.len() / price::SUBJECT_BYTES;
                    // Charge the comparisons with the earlier patterns, converted from work steps
                    // to node visits.
                    *visits = visits.saturating_sub(passed * each / VISIT);
                }
                let mut earlier = filter.patterns().take(passed);
                if !earlier.any(|one| subject::matches(one, &name)) {
                    found.push(id);
                }
            };
            let from = walk.bookmark.take();
            let from = from.and_then(|bookmark| self.subjects.resume(&bookmark));
            if let Some(stop) = self.subjects.walk(pattern, from, &mut visits, add) {
                walk.bookmark = Some(self.subjects.bookmark(stop));
                break;
            }
            walk.passed += 1;
            visits = visits.saturating_sub(1 + pattern.len() / price::SUBJECT_BYTES / VISIT);
            if visits == 0 {
                break;
            }
        }
        self.meter.count((SUBJECTS_SLICE as usize - visits) * VISIT);
        walk.passed == filter.patterns().len()
    }
}
