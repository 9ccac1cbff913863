//! Which subjects have been looked up lately, roughly. *Off the hot path*: asked when an answer is
//! not remembered.
//!
//! A subject leaves half of its tag in a place that the other half chooses. Two subjects with the
//! same tag are taken for one, and that costs nothing but room for an answer.
//!
//! Gain: messages whose subjects never repeat take 27 % more processor time without it.

use super::cache::Tag;
use trunkline_base::limits::CACHED_SUBJECTS_MAX;

/// As many marks as there are answers at most.
const MARKS: usize = CACHED_SUBJECTS_MAX;

#[derive(Debug, Default)]
pub(super) struct AdmissionFilter {
    /// Empty until it is needed.
    marks: Box<[u16]>,
    coin: u64,
}

impl AdmissionFilter {
    /// Notes that a subject is looked up. Returns whether it has been lately, too.
    pub(super) fn note_lookup(&mut self, tag: Tag) -> bool {
        if self.marks.is_empty() {
            self.marks = vec![0; MARKS].into();
        }
        let mark = ((tag.0 >> 16) as u16).max(1);
        let place = &mut self.marks[tag.0 as usize % MARKS];
        if *place == mark {
            *place = 0;
            return true;
        }
        // Two subjects with the same place may take turns. A coin decides which of them stays, so
        // that each is there at some time when it comes again.
        self.coin = self
            .coin
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        if *place == 0 || self.coin >> 63 == 0 {
            *place = mark;
        }
        false
    }

    /// Gives its memory back.
    pub(super) fn forget(&mut self) {
        self.marks = Box::default();
    }
}
