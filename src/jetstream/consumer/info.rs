//! Builds a consumer's info for API responses and the monitor. *Control path.*

use super::config::{ConsumerConfig, ORDER_KEY};
use super::in_order::KeyCounts;
use super::{Consumer, Moment};
use crate::config::add_key_order;
use crate::json::{Nanos, Time};
use trunkline_api::requests::{
    ConsumerInfo, KeyOrder, LongestBlocked, PriorityGroup, SequenceInfo,
};

impl Consumer {
    pub fn info(&self, created: Time, time: Moment) -> ConsumerInfo {
        let config = self.config();
        let counts = self.counts(time);
        let remaining = counts.pause_remaining.unwrap_or_default().as_nanos();
        // Only the first priority group can have a pinned client, so `take` leaves none for the
        // others.
        let mut pinned = self.pinned();
        let groups = config.priority_groups.iter().map(|group| {
            let (id, since) = pinned.take().unzip();
            PriorityGroup {
                group: group.clone(),
                pinned_client_id: id.map(|id| id.to_string()).unwrap_or_default(),
                pinned_since: since.map(Time::since_epoch).unwrap_or_default(),
            }
        });
        let [delivered, acked] = self.last_active(time);
        let keys = self.key_counts(time);
        let num_deferred = keys.as_ref().map_or(0, |keys| keys.deferred);
        let order_by = keys.map(|keys| key_order(config, keys));
        let mut shown = config.clone();
        if let Some(order) = &order_by {
            add_key_order(&mut shown.metadata, &order.pattern, num_deferred);
        }
        ConsumerInfo {
            stream: self.stream.to_string(),
            name: self.name().to_owned(),
            created,
            config: shown,
            delivered: SequenceInfo::new(counts.delivered, delivered),
            ack_floor: SequenceInfo::new(counts.ack_floor, acked),
            num_ack_pending: counts.ack_pending,
            num_redelivered: counts.redelivered,
            num_waiting: counts.waiting,
            num_pending: counts.pending,
            num_deferred,
            order_by,
            cluster: None,
            push_bound: counts.is_bound,
            paused: counts.pause_remaining.is_some(),
            pause_remaining: Nanos(i64::try_from(remaining).unwrap_or(i64::MAX)),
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

fn key_order(config: &ConsumerConfig, counts: KeyCounts) -> Box<KeyOrder> {
    let longest = counts
        .longest_blocked
        .into_iter()
        .map(|one| LongestBlocked {
            key: one.key,
            stream_seq: one.sequence,
            deliveries: one.deliveries,
            since: Time::since_epoch(one.since),
            num_deferred: one.deferred,
        });
    Box::new(KeyOrder {
        pattern: config.metadata.get(ORDER_KEY).cloned().unwrap_or_default(),
        blocked_keys: counts.blocked,
        longest_blocked: longest.collect(),
    })
}
