//! Per-subscription delivery counters. *Hot path.*
//!
//! Every delivery writes a counter, and with many subscriptions that write is a cache miss. The
//! counters are therefore stored apart from the other subscription data, eight to a cache line.

use super::SubscriptionId;
use trunkline_base::key_map::KeyMap;

/// Deliveries per subscription of a shard.
#[derive(Debug, Default)]
pub struct DeliveryCounts {
    counts: Vec<u64>,
    /// The delivery limit of each subscription marked [`LIMITED`].
    limits: KeyMap<SubscriptionId, u64>,
}

/// Flag in the counter of a subscription that ends after `max` deliveries.
const LIMITED: u64 = 1 << 63;
/// Flag in the counter of a subscription to the inbox of a user with grants, and in that of its
/// alias (a second subscription, to the inbox's name without the user).
const USER_INBOX: u64 = 1 << 62;

impl DeliveryCounts {
    /// Resets the counter for a new subscription.
    pub(super) fn reset(&mut self, id: SubscriptionId) {
        let index = id as usize;
        if self.counts.len() <= index {
            self.counts.resize(index + 1, 0);
        }
        self.counts[index] = 0;
    }

    /// Removes a subscription's limit, if it has one.
    pub(super) fn clear_limit(&mut self, id: SubscriptionId) {
        if self.counts[id as usize] & LIMITED != 0 {
            self.limits.remove(id);
        }
    }

    /// Frees unused memory. All subscription IDs are below `bound`.
    pub(super) fn shrink(&mut self, bound: SubscriptionId) {
        self.counts.truncate(bound as usize);
        if self.counts.capacity() / 4 > self.counts.len() {
            self.counts.shrink_to(self.counts.len() * 2);
        }
    }

    /// The number of counters.
    pub(super) fn len(&self) -> usize {
        self.counts.len()
    }

    /// The number of messages delivered to a subscription.
    pub fn delivered(&self, id: SubscriptionId) -> u64 {
        self.counts[id as usize] & !(LIMITED | USER_INBOX)
    }

    pub(super) fn mark_user_inbox(&mut self, id: SubscriptionId) {
        self.counts[id as usize] |= USER_INBOX;
    }

    /// Whether a subscription is to the inbox of a user with grants, or is the alias of one.
    #[inline(always)]
    pub fn is_user_inbox(&self, id: SubscriptionId) -> bool {
        self.counts
            .get(id as usize)
            .is_some_and(|count| count & USER_INBOX != 0)
    }

    /// Whether a subscription can receive a batch without per-message checks.
    #[inline]
    pub fn accepts_uniform_batches(&self, id: SubscriptionId) -> bool {
        self.counts[id as usize] & (LIMITED | USER_INBOX) == 0
    }

    /// Makes a subscription end after `max` deliveries (`UNSUB <sid> <max>`). It must have had
    /// fewer so far.
    pub(super) fn set_limit(&mut self, id: SubscriptionId, max: u64) {
        self.counts[id as usize] |= LIMITED;
        self.limits.insert(id, max);
    }

    /// The subscription's delivery limit, if it has one.
    pub(super) fn limit_of(&self, id: SubscriptionId) -> Option<u64> {
        self.limits.get(id).copied()
    }

    /// Whether a subscription has reached its delivery limit.
    #[inline]
    pub fn is_exhausted(&self, id: SubscriptionId) -> bool {
        let count = self.counts.get(id as usize).copied().unwrap_or_default();
        count & LIMITED != 0 && self.is_at_limit(id)
    }

    /// Counts a delivery, and returns whether the subscription has now reached its limit.
    #[inline]
    pub fn count_delivery(&mut self, id: SubscriptionId) -> bool {
        let count = &mut self.counts[id as usize];
        *count += 1;
        *count & LIMITED != 0 && self.is_at_limit(id)
    }

    /// Adds deliveries that were made on another shard.
    pub(super) fn add_migrated(&mut self, id: SubscriptionId, deliveries: u64) {
        self.counts[id as usize] += deliveries;
    }

    /// Whether a subscription has a delivery limit.
    #[inline]
    pub fn is_limited(&self, id: SubscriptionId) -> bool {
        self.counts[id as usize] & LIMITED != 0
    }

    /// Counts several deliveries to a subscription that is not limited.
    #[inline]
    pub fn count_many(&mut self, id: SubscriptionId, deliveries: usize) {
        debug_assert!(!self.is_limited(id));
        self.counts[id as usize] += deliveries as u64;
    }

    #[cold]
    fn is_at_limit(&self, id: SubscriptionId) -> bool {
        self.limits
            .get(id)
            .is_some_and(|max| self.delivered(id) >= *max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_subscription_is_spent_with_its_last_delivery_and_not_before() {
        let mut delivery_counts = DeliveryCounts::default();
        delivery_counts.reset(3);
        assert!(!delivery_counts.count_delivery(3));
        delivery_counts.set_limit(3, 3);
        assert_eq!(
            (
                delivery_counts.delivered(3),
                delivery_counts.is_exhausted(3)
            ),
            (1, false)
        );
        assert!(!delivery_counts.count_delivery(3));
        assert!(delivery_counts.count_delivery(3));
        assert_eq!(
            (
                delivery_counts.delivered(3),
                delivery_counts.is_exhausted(3)
            ),
            (3, true)
        );
    }

    #[test]
    fn the_next_subscription_of_that_name_begins_without_count_and_limit() {
        let mut delivery_counts = DeliveryCounts::default();
        delivery_counts.reset(0);
        delivery_counts.set_limit(0, 1);
        assert!(delivery_counts.count_delivery(0));
        delivery_counts.clear_limit(0);
        delivery_counts.reset(0);
        assert!(!delivery_counts.is_exhausted(0));
        assert!(!delivery_counts.count_delivery(0));
        assert_eq!(delivery_counts.delivered(0), 1);
    }
}
