//! Builds a consumer's info for API responses and the monitor. *Control path.*

use super::config::{ConsumerConfig, ORDER_KEY};
use super::in_order::KeyStats;
use super::{Consumer, Moment};
use crate::json::{Nanos, Time};
use trunkline_api::requests::{BlockedKey, ConsumerInfo, KeyOrder, PriorityGroup, SequenceInfo};

impl Consumer {
    pub fn info(&self, created: Time, time: Moment) -> ConsumerInfo {
        let config = self.config();
        let counts = self.counts(time);
        let pause_remaining_ns = counts.pause_remaining.unwrap_or_default().as_nanos();

        // Only the first priority group can have a pinned client, so `take` leaves none for the
        // others.
        let mut pinned = self.pinned_client();
        let groups = config.priority_groups.iter().map(|group| {
            let (id, since) = pinned.take().unzip();
            PriorityGroup {
                group: group.clone(),
                pinned_client_id: id.map(|id| id.to_string()).unwrap_or_default(),
                pinned_since: since.map(Time::since_epoch).unwrap_or_default(),
            }
        });

        let [last_delivered_at, last_acked_at] = self.last_active(time);
        let key_stats = self.key_stats(time);
        let num_deferred = key_stats.as_ref().map_or(0, |key_stats| key_stats.deferred);
        let order_by = key_stats.map(|key_stats| key_order(config, key_stats));

        ConsumerInfo {
            stream: self.stream.to_string(),
            name: self.name().to_owned(),
            created,
            config: config.clone(),
            delivered: SequenceInfo::new(counts.delivered, last_delivered_at),
            ack_floor: SequenceInfo::new(counts.ack_floor, last_acked_at),
            num_ack_pending: counts.ack_pending,
            num_redelivered: counts.redelivered,
            num_waiting: counts.waiting,
            num_pending: counts.pending,
            num_deferred,
            order_by,
            cluster: None,
            push_bound: counts.is_bound,
            paused: counts.pause_remaining.is_some(),
            pause_remaining: Nanos(i64::try_from(pause_remaining_ns).unwrap_or(i64::MAX)),
            time: Time::since_epoch(time.wall),
            priority_groups: groups.collect(),
            status: None,
            stall: self.stall(time.now),
            first_pending: self.first_pending(),
            backlog_age: None,
            ledger: Some(Box::new(self.ledger())),
        }
    }
}

fn key_order(config: &ConsumerConfig, stats: KeyStats) -> Box<KeyOrder> {
    let longest = stats.longest_blocked.into_iter().map(|blocked| BlockedKey {
        key: blocked.key,
        stream_seq: blocked.sequence,
        deliveries: blocked.deliveries,
        since: Time::since_epoch(blocked.since),
        num_deferred: blocked.deferred,
    });
    Box::new(KeyOrder {
        pattern: config.metadata.get(ORDER_KEY).cloned().unwrap_or_default(),
        blocked_keys: stats.blocked,
        longest_blocked: longest.collect(),
    })
}
