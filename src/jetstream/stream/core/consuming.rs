//! Calls into a stream's consumers, and provides the information about the stream that they need.
//! *Hot path.*

use super::{Core, Role};
use crate::api::ConsumerInfo;
use crate::config::Retention;
use crate::consumer::config::{ConfigContext, ConsumerConfig};
use crate::consumer::{Consumer, ConsumerContext, Moment, Output, ParentStream};
use crate::stream::saved::listed_consumers;
use trunkline_log::Log;

impl Core {
    /// Calls `call` with a consumer, to pass it a request, an ack or a change of interest. Returns
    /// whether the consumer exists.
    #[inline]
    pub(in crate::stream) fn with_consumer(
        &mut self,
        name: &str,
        time: Moment,
        call: impl FnOnce(&mut Consumer, &mut Log, &mut Vec<Output>),
    ) -> bool {
        self.time = time;
        let context = self.consumer_context();
        let exists = self
            .consumers
            .with_consumer(name, &mut self.log, context, call);
        self.start_releases();
        exists
    }

    pub(in crate::stream) fn consumer_context(&self) -> ConsumerContext {
        ConsumerContext {
            releases_on_ack: self.config.retention != Retention::Limits,
            is_short_of_memory: self.is_short_of_memory,
            has_replicas: self.config.num_replicas > 1,
        }
    }

    pub(in crate::stream) fn parent(&self) -> ParentStream<'_> {
        let size = u64::try_from(self.config.max_msg_size).ok();
        ParentStream {
            name: &self.config.name,
            ack_tokens: &self.ack_tokens,
            keeps_one_per_subject: self.config.max_msgs_per_subject == 1,
            message_bytes_max: size
                .filter(|size| *size > 0)
                .unwrap_or(self.server.max_payload as u64),
        }
    }

    pub(in crate::stream) fn config_context(&self) -> ConfigContext<'_> {
        ConfigContext {
            stream: &self.config,
            account: &self.account,
            max_ack_pending: self.server.limits.max_ack_pending,
            max_request_batch: self.server.limits.max_request_batch,
        }
    }

    /// Returns the replica count that determines a consumer's tier. If the account has no tier for
    /// the consumer's own count, the stream's replica count applies.
    pub(in crate::stream) fn tier_replicas(&self, consumer: &ConsumerConfig) -> i64 {
        let replicas = match consumer.num_replicas {
            0 if !consumer.is_durable() && self.config.retention == Retention::Limits => 1,
            0 => self.config.num_replicas,
            requested_replicas => requested_replicas,
        };
        match self.account.for_replicas(replicas) {
            Some(_) => replicas,
            None => self.config.num_replicas,
        }
    }

    /// Returns how many consumers count towards each tier below the stream's own, starting with R1.
    pub(in crate::stream) fn consumers_in_lower_tiers(&self) -> [u32; 4] {
        let mut counts = [0; 4];
        if !self.account.is_tier || self.config.num_replicas <= 1 {
            return counts;
        }

        for config in self.consumers.iter().map(Consumer::config) {
            let tier = self.tier_replicas(config);
            if !config.direct
                && tier < self.config.num_replicas
                && let Ok(index) = usize::try_from(tier - 1)
                && let Some(count) = counts.get_mut(index)
            {
                *count += 1;
            }
        }
        counts
    }

    /// Returns a copy of the consumers' names, so that the caller can change each consumer.
    pub(in crate::stream) fn consumer_names(&self) -> Vec<String> {
        self.consumers.names_after("").map(str::to_owned).collect()
    }

    /// Returns the number of consumers, including those that another replica runs.
    pub(in crate::stream) fn consumer_count(&self) -> usize {
        match self.role {
            Role::Following => *self
                .follower_consumer_count
                .get_or_init(|| listed_consumers(self.log.states())),
            Role::Leading | Role::SteppingDown => self.consumers.listed_count(),
        }
    }

    /// Returns a consumer's info, as used in lists.
    pub(in crate::stream) fn consumer_info(&self, name: &str) -> Option<ConsumerInfo> {
        self.consumer_info_at(name, self.time)
    }

    /// Like [`Core::consumer_info`], but at an explicit `time`, because `self.time` is only current
    /// while the stream runs.
    pub(in crate::stream) fn consumer_info_at(
        &self,
        name: &str,
        time: Moment,
    ) -> Option<ConsumerInfo> {
        let created = self.consumers.created(name)?;
        let consumer = self.consumers.get(name)?;
        let mut info = consumer.info(created, time);
        info.cluster = self
            .cluster
            .as_ref()
            .map(|cluster| cluster.for_consumer(name));
        if self.config.max_age.0 > 0 && !self.keeps_last {
            info.backlog_age = consumer.backlog_age(&self.log, time);
        }

        // All of the stream's replicas hold the consumer, but clients expect to see the count that
        // they requested.
        let requested_replicas = usize::try_from(consumer.config().num_replicas).unwrap_or(0);
        if requested_replicas > 0
            && let Some(cluster) = &mut info.cluster
        {
            cluster.replicas.truncate(requested_replicas - 1);
        }
        Some(info)
    }
}
