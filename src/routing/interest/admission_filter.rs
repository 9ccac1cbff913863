//! An approximate set of recently looked-up subjects, which decides what enters the cache. *Off the
//! hot path*: consulted on a cache miss.
//!
//! A subject's tag is 32 bits of its hash. The tag's low bits select a slot, and its high half is
//! stored there as a fingerprint. A tag collision only wastes one cache entry.
//!
//! Gain: without this filter, messages whose subjects never repeat take 27 % more CPU time.

use super::cache::Tag;
use trunkline_base::limits::CACHED_SUBJECTS_MAX;

/// The number of slots, equal to the cache's maximum number of entries.
const SLOT_COUNT: usize = CACHED_SUBJECTS_MAX;

#[derive(Debug, Default)]
pub(super) struct AdmissionFilter {
    /// Allocated on first use.
    fingerprints: Box<[u16]>,
    rng_state: u64,
}

impl AdmissionFilter {
    /// Records a lookup. Returns whether the subject was also looked up recently.
    pub(super) fn record_lookup(&mut self, tag: Tag) -> bool {
        if self.fingerprints.is_empty() {
            self.fingerprints = vec![0; SLOT_COUNT].into();
        }

        // 0 marks an empty slot.
        let fingerprint = ((tag.0 >> 16) as u16).max(1);
        let slot = &mut self.fingerprints[tag.0 as usize % SLOT_COUNT];
        if *slot == fingerprint {
            *slot = 0;
            return true;
        }

        // Two subjects that share a slot may alternate, and would then always overwrite each other.
        // Replacing the fingerprint only half of the time, at random, ensures that each eventually
        // finds its own fingerprint there.
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        if *slot == 0 || self.rng_state >> 63 == 0 {
            *slot = fingerprint;
        }
        false
    }

    /// Frees the filter's memory.
    pub(super) fn clear(&mut self) {
        self.fingerprints = Box::default();
    }
}
