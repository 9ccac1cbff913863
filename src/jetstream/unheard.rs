//! Tracks which consumers or streams are waiting for a subscriber, and on which subject. Subjects
//! are identified by their [`fnv_1a_64`](trunkline_base::fnv::fnv_1a_64) hash, so a collision only
//! causes an unnecessary check.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// A two-way index of (subject hash, waiter key) pairs. The waiters are either the push consumers
/// of one stream, or the streams that an account has on one shard.
#[derive(Debug, Default)]
pub(crate) struct Unheard {
    by_subject: BTreeSet<(u64, u32)>,
    by_key: BTreeSet<(u32, u64)>,
}

impl Unheard {
    pub(crate) fn set(&mut self, key: u32, subject: u64, is_waiting: bool) {
        if is_waiting {
            self.by_subject.insert((subject, key));
            self.by_key.insert((key, subject));
        } else {
            self.by_subject.remove(&(subject, key));
            self.by_key.remove(&(key, subject));
        }
    }

    /// One of the subjects that `key` is waiting for.
    pub(crate) fn subject_of(&self, key: u32) -> Option<u64> {
        let first = self.by_key.range((key, 0)..=(key, u64::MAX)).next();
        first.map(|(_, subject)| *subject)
    }

    pub(crate) fn forget(&mut self, key: u32) {
        while let Some(subject) = self.subject_of(key) {
            self.set(key, subject, false);
        }
    }

    pub(crate) fn waiting_for(&self, subject: u64) -> impl Iterator<Item = u32> {
        self.waiting_among(subject..=subject)
    }

    pub(crate) fn waiting_among(&self, subjects: RangeInclusive<u64>) -> impl Iterator<Item = u32> {
        let all = self
            .by_subject
            .range((*subjects.start(), 0)..=(*subjects.end(), u32::MAX));
        all.map(|(_, key)| *key)
    }
}
