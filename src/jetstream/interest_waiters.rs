//! Tracks which consumers or streams are waiting for a subscriber, and on which subject. Subjects
//! are identified by their [`fnv_1a_64`](trunkline_base::fnv::fnv_1a_64) hash, so a collision only
//! causes an unnecessary check.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// A two-way index of (subject hash, waiter key) pairs. The waiters are either the push consumers
/// of one stream, or the streams that an account has on one shard.
#[derive(Debug, Default)]
pub(crate) struct InterestWaiters {
    by_subject: BTreeSet<(u64, u32)>,
    by_key: BTreeSet<(u32, u64)>,
}

impl InterestWaiters {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub(crate) fn set(&mut self, key: u32, subject_hash: u64, is_waiting: bool) {
        if is_waiting {
            self.by_subject.insert((subject_hash, key));
            self.by_key.insert((key, subject_hash));
        } else {
            self.by_subject.remove(&(subject_hash, key));
            self.by_key.remove(&(key, subject_hash));
        }
    }

    /// One of the subjects that `key` is waiting for.
    pub(crate) fn any_subject_of(&self, key: u32) -> Option<u64> {
        let first = self.by_key.range((key, 0)..=(key, u64::MAX)).next();
        first.map(|(_, subject_hash)| *subject_hash)
    }

    pub(crate) fn remove(&mut self, key: u32) {
        while let Some(subject_hash) = self.any_subject_of(key) {
            self.set(key, subject_hash, false);
        }
    }

    pub(crate) fn waiters_for(&self, subject_hash: u64) -> impl Iterator<Item = u32> {
        self.waiters_in_range(subject_hash..=subject_hash)
    }

    pub(crate) fn waiters_in_range(
        &self,
        subjects: RangeInclusive<u64>,
    ) -> impl Iterator<Item = u32> {
        let pairs = (*subjects.start(), 0)..=(*subjects.end(), u32::MAX);
        self.by_subject.range(pairs).map(|(_, key)| *key)
    }
}
