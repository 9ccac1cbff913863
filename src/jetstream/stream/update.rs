//! What follows for a stream from a new configuration. *Control path.*
//!
//! Most settings are read where they are used. This file renews what is derived from the others.

use super::Stream;
use super::batches::Batches;
use super::fast::FastBatches;
use super::job::{Job, Rest};
use super::purge::{Release, TrimSubjects};
use super::rewrites::Rewrites;
use crate::config::StreamConfig;
use crate::store::Filter;

impl Stream {
    /// Applies the configuration that has replaced `old`. The answer waits for the jobs.
    pub(super) fn follow_update(&mut self, old: &StreamConfig) {
        let new = &self.config;
        self.rewrites = Rewrites::new(new);
        if old.allow_atomic && !new.allow_atomic {
            self.batches = Batches::default();
        }
        if old.allow_batched && !new.allow_batched {
            self.fast_batches = FastBatches::default();
        }
        if new.max_msgs_per_subject != old.max_msgs_per_subject {
            let trim = TrimSubjects::default();
            self.jobs.push_back(Job::TrimSubjects(trim));
        }
        let limits = |of: &StreamConfig| (of.max_msgs, of.max_bytes, of.max_age, of.discard);
        if limits(new) != limits(old) {
            self.jobs.push_back(Job::Trim);
        }
        if new.retention != old.retention {
            let state = self.state();
            let release = Release::new(Filter::all(), state.first, state.last);
            self.jobs.push_back(Job::Release(release));
        }
    }

    /// One slice of [`Job::Trim`]. The job does not wait for a read: ageing goes on without it.
    pub(super) fn apply_limits(&mut self) -> Rest {
        match self.trim() {
            Rest::More => Rest::More,
            Rest::Reading | Rest::Idle => Rest::Idle,
        }
    }
}
