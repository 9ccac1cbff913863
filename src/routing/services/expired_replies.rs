//! The reply subjects that recently reached their `response_threshold`. *Off the hot path.*
//!
//! A response to an unknown reply subject is usually harmless: it is the second response to a
//! request that several services received. This set identifies the responses that instead arrived
//! too late.

use std::collections::BTreeSet;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// Maximum number of subjects. A full set keeps its entries, because replacing them at a high
/// request rate would evict every subject before its response arrives.
const CAPACITY: usize = 1024;
/// A full set is cleared once its oldest entry reaches this age.
const RETENTION: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct ExpiredReplies {
    subjects: BTreeSet<Vec<u8>>,
    first_inserted_at: Option<MonoTime>,
}

impl ExpiredReplies {
    pub(super) fn insert(&mut self, subject: Vec<u8>, now: MonoTime) {
        if self.subjects.len() == CAPACITY {
            let oldest = self.first_inserted_at;
            if oldest.is_some_and(|at| now.since(at) < RETENTION) {
                return;
            }
            *self = ExpiredReplies::default();
        }

        self.first_inserted_at.get_or_insert(now);
        self.subjects.insert(subject);
    }

    pub(super) fn contains(&self, subject: &[u8]) -> bool {
        self.subjects.contains(subject)
    }
}
