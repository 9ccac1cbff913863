//! Lists the subjects that match a filter, a bounded amount of work (one slice) at a time. *Hot
//! path.*
//!
//! There are two methods. A *walk* of the subject trie costs one visit per match, plus one per
//! child at each wildcard. A *scan* goes through all subjects by id, which costs no more if a large
//! share of them matches. A scan also finds subjects roughly in the order of their messages, which
//! makes those cheaper to sort and read.

use super::Messages;
use super::filter::Filter;
use super::search::{self, SubjectMatcher};
use super::subjects::{Bookmark, SubjectId};
use trunkline_base::budget::cost;
use trunkline_base::subject;

/// Number of trie nodes that one slice visits.
const NODES_PER_SLICE: u32 = 4096;
/// The work charged to the meter for each node of a walk that spans several slices.
const VISIT_COST: usize = cost::SLICE / NODES_PER_SLICE as usize;

/// Number of nodes sampled to estimate the share of matching subjects.
const SAMPLES: u32 = 128;
/// A scan is used if at least one in this many subjects matches.
const SCAN_THRESHOLD_RATIO: usize = 8;

/// A cursor for [`Messages::subjects`]. The default value starts at the beginning.
#[derive(Clone, Debug, Default)]
pub struct ListingCursor(Progress);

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
    patterns_done: usize,
    /// `None` at the start of a pattern.
    bookmark: Option<Bookmark>,
}

impl Messages {
    /// Appends matching subjects to `found`. Returns `true` when done. Otherwise, call again with
    /// the same `cursor`. Subjects added or removed meanwhile may be missed.
    pub fn subjects(
        &self,
        filter: &Filter,
        cursor: &mut ListingCursor,
        found: &mut Vec<SubjectId>,
    ) -> bool {
        match &mut cursor.0 {
            Progress::Scan(from) => self.scan_subjects(filter, from, found),
            Progress::Walk(walk) => self.walk_subjects(filter, walk, found),
            Progress::Start => {
                let old_len = found.len();
                if self.try_list_at_once(filter, found) {
                    return true;
                }

                found.truncate(old_len);
                cursor.0 = if filter.is_all() || self.matches_many(filter) {
                    Progress::Scan(0)
                } else {
                    Progress::Walk(Box::default())
                };
                self.subjects(filter, cursor, found)
            }
        }
    }

    /// Finds all matching subjects at once, if that visits few nodes. Returns whether it succeeded.
    pub(super) fn try_list_at_once(&self, filter: &Filter, found: &mut Vec<SubjectId>) -> bool {
        if let Some(subject) = filter.literal() {
            self.meter.count(cost::NODE + subject.len());
            found.extend(self.subjects.find(subject));
            return true;
        }

        // A pattern without wildcards visits no more nodes than it has bytes, so this budget
        // suffices for any number of such patterns.
        let visits_max = NODES_PER_SLICE as usize + filter.pattern_bytes();
        let mut visits_left = visits_max;
        let is_complete = search::find_matching(&self.subjects, filter, &mut visits_left, found);
        self.meter.count((visits_max - visits_left) * cost::NODE);
        is_complete
    }

    /// Estimates whether a large share of the subjects matches.
    fn matches_many(&self, filter: &Filter) -> bool {
        let mut matcher = SubjectMatcher::new(&self.subjects, filter, &self.meter);
        let mut compared = 0;
        let mut matched = 0;
        for id in self.subjects.sample(SAMPLES) {
            if matcher.is_exhausted() {
                break;
            }
            compared += 1;
            matched += usize::from(matcher.is_match(id));
        }
        matched > 0 && matched * SCAN_THRESHOLD_RATIO >= compared
    }

    fn scan_subjects(&self, filter: &Filter, from: &mut u32, found: &mut Vec<SubjectId>) -> bool {
        let (ids, end) = self.subjects.scan_range(*from, NODES_PER_SLICE);
        let mut matcher = SubjectMatcher::new(&self.subjects, filter, &self.meter);
        for id in ids {
            if matcher.is_exhausted() {
                *from = id.0;
                return false;
            }
            if matcher.is_match(id) {
                found.push(id);
            }
        }

        *from = end;
        self.subjects.is_scan_done(end)
    }

    fn walk_subjects(&self, filter: &Filter, walk: &mut Walk, found: &mut Vec<SubjectId>) -> bool {
        let mut visits_left = NODES_PER_SLICE as usize;
        let mut name = Vec::new();
        for pattern in filter.patterns().skip(walk.patterns_done) {
            let patterns_done = walk.patterns_done;
            // Patterns may overlap. A subject belongs to the first one that it matches.
            let add = |id, visits_left: &mut usize| {
                if patterns_done > 0 {
                    self.subjects.name(id, &mut name);
                    let cost_per_pattern = VISIT_COST + name.len() / cost::SUBJECT_BYTES;
                    // Charge the comparisons with the earlier patterns, converted from work steps
                    // to node visits.
                    *visits_left =
                        visits_left.saturating_sub(patterns_done * cost_per_pattern / VISIT_COST);
                }
                let mut earlier_patterns = filter.patterns().take(patterns_done);
                if !earlier_patterns.any(|other| subject::matches(other, &name)) {
                    found.push(id);
                }
            };

            let bookmark = walk.bookmark.take();
            let from = bookmark.and_then(|bookmark| self.subjects.resume(&bookmark));
            if let Some(stop) = self.subjects.walk(pattern, from, &mut visits_left, add) {
                walk.bookmark = Some(self.subjects.bookmark(stop));
                break;
            }

            walk.patterns_done += 1;
            visits_left =
                visits_left.saturating_sub(1 + pattern.len() / cost::SUBJECT_BYTES / VISIT_COST);
            if visits_left == 0 {
                break;
            }
        }

        self.meter
            .count((NODES_PER_SLICE as usize - visits_left) * VISIT_COST);
        walk.patterns_done == filter.patterns().len()
    }
}
