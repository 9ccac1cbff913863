//! Applies a new configuration to a stream. *Control path.*
//!
//! Most settings are read where they are used. This module updates the state that is derived from
//! the remaining settings.

use super::Stream;
use super::consumers::ReleaseJob;
use super::core::AtomicJob;
use super::jobs::Job;
use super::retention::TrimSubjects;
use super::saved::STREAM;
use crate::config::extensions::STREAM_EXTENSIONS;
use crate::config::{StreamConfig, estimate_memory};
use crate::errors::{ApiError, STREAM_TOO_MANY_REQUESTS};
use std::collections::BTreeMap;
use trunkline_api::ledger::Cause;
use trunkline_log::Filter;

impl Stream {
    /// Replaces the configuration with `config`, which must be validated and have passed
    /// `config::update`. The new configuration applies to all messages by the time
    /// [`Stream::respond_to_change`] has responded.
    ///
    /// # Errors
    /// Fails, without changing anything, if existing consumers exceed the new limits, if too much
    /// is waiting for the disk, or if there is not enough memory.
    pub fn update(&mut self, config: StreamConfig) -> Result<(), ApiError> {
        // `false` selects the limit for publishers that are not paced.
        if self.core.is_disk_behind(false) {
            return Err(STREAM_TOO_MANY_REQUESTS);
        }
        let old = &self.core.config.consumer_limits;
        let new = &config.consumer_limits;
        self.core.consumers.check_limits(old, new)?;
        let config_bytes = estimate_memory(&config);
        self.core
            .check_growth(self.core.config_bytes, config_bytes)?;

        self.core.config_bytes = config_bytes;
        let old = std::mem::replace(&mut self.core.config, config);
        let warning = STREAM_EXTENSIONS.new_warning(&old.metadata, &self.core.config.metadata);
        self.core.warnings.extend(warning);

        self.confirm_config();
        self.core.save_config(STREAM);
        self.apply_config_change(&old);
        Ok(())
    }

    /// Marks the configuration as confirmed, because a user has just supplied it. If corruption had
    /// left it in doubt, removals were suspended, so this also catches up on them.
    fn confirm_config(&mut self) {
        if self.core.damage.confirm(self.core.log.damage()) {
            self.queue_job(Job::TrimSubjects(TrimSubjects::default()));
            self.queue_job(Job::Trim);
            self.core
                .handle_interest_ended(Filter::all(), Cause::Released);
        }
    }

    /// Applies the configuration that has replaced `old`. The response waits for the resulting
    /// jobs.
    pub(super) fn apply_config_change(&mut self, old: &StreamConfig) {
        self.core.update_settings();
        self.core.pin_index();
        if !self.core.keeps_last || self.core.config.max_age != old.max_age {
            self.age_expiry.restart(&mut self.core);
        }
        self.feeds().sync_with_config();
        self.feeds().search_readded_sources(old);

        let new = &self.core.config;
        self.core.timers.handle_config_update(old, new);
        self.admission.update(old, new);

        let has_new_limits = new.max_msgs != old.max_msgs
            || new.max_bytes != old.max_bytes
            || new.max_age != old.max_age
            || new.discard != old.discard;
        let has_new_retention = new.retention != old.retention;
        let has_new_subject_limit = new.max_msgs_per_subject != old.max_msgs_per_subject;
        if has_new_limits || has_new_retention || has_new_subject_limit {
            self.core.start_trim(has_new_retention);
        }

        if has_new_subject_limit {
            self.queue_job(Job::TrimSubjects(TrimSubjects::default()));
        }
        if has_new_limits {
            self.queue_job(Job::Trim);
        }
        if has_new_retention {
            self.release_finished_messages();
        }
    }

    /// Queues the removal of the messages that consumers have finished with. Messages that match no
    /// consumer's filter are kept, unless the stream has no consumers at all.
    fn release_finished_messages(&mut self) {
        // Consumers with the same patterns share one job.
        let all = Filter::all();
        let mut filters: BTreeMap<Vec<&[u8]>, &Filter> = BTreeMap::new();
        for consumer in self.core.consumers.iter() {
            filters.insert(consumer.filter().patterns().collect(), consumer.filter());
        }
        if self.core.consumers.is_empty() {
            filters.insert(Vec::new(), &all);
        }

        let state = self.core.state();
        for filter in filters.into_values() {
            let release = ReleaseJob::new(filter.clone(), state.first, state.last);
            self.core.atomic.push(AtomicJob::Release(release));
        }
    }
}
