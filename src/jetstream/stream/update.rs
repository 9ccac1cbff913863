//! What follows for a stream from a new configuration. *Control path.*
//!
//! Most settings are read where they are used. This file renews what is derived from the others.

use super::Stream;
use super::jobs::Job;
use super::retention::{Release, TrimSubjects};
use crate::config::StreamConfig;
use std::collections::BTreeMap;
use trunkline_log::Filter;

impl Stream {
    /// Applies the configuration that has replaced `old`. The answer waits for the jobs.
    pub(super) fn follow_update(&mut self, old: &StreamConfig) {
        self.pin_index();
        self.follow_origins();
        self.review_added_sources(old);
        let new = &self.config;
        self.timers.follow_update(old, new);
        self.admission.update(old, new);
        if new.max_msgs_per_subject != old.max_msgs_per_subject {
            let trim = TrimSubjects::default();
            self.jobs.push(Job::TrimSubjects(trim));
        }
        let limits = |of: &StreamConfig| (of.max_msgs, of.max_bytes, of.max_age, of.discard);
        if limits(new) != limits(old) {
            self.jobs.push(Job::Trim);
        }
        if new.retention != old.retention {
            // The stream removes the messages that its consumers are done with. It keeps those that
            // match no consumer's filter, unless it has no consumer at all.
            let (state, all) = (self.state(), Filter::all());
            let filters = self.consumers.iter().map(|consumer| consumer.filter());
            let filters = filters.chain(self.consumers.is_empty().then_some(&all));
            let filters: BTreeMap<Vec<&[u8]>, &Filter> = filters
                .map(|filter| (filter.patterns().collect(), filter))
                .collect();
            for filter in filters.into_values() {
                let release = Release::new(filter.clone(), state.first, state.last);
                self.jobs.push(Job::Release(release));
            }
        }
    }
}
