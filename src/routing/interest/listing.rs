//! Subscription listings for monitoring and the system account. *Control path.*
//!
//! The caller selects the subscriptions, and so bounds the work.

use super::{Interest, SubscriptionId};
use std::ops::Range;
use trunkline_base::ids::{AccountId, Slot};

/// A subscription for display.
#[derive(Debug)]
pub struct SubscriptionView<'a> {
    pub id: SubscriptionId,
    /// The slot of the subscribing connection.
    pub slot: Slot,
    pub subject: &'a [u8],
    /// Empty for a plain subscription.
    pub queue: &'a [u8],
    pub sid: &'a [u8],
    pub delivered: u64,
    /// Messages delivered through stream imports. Not included in `delivered`.
    pub imported_deliveries: u64,
    /// The number of deliveries after which the subscription ends.
    pub limit: Option<u64>,
}

/// Subscription and lookup statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterestStats {
    pub inserts: u64,
    pub removes: u64,
    /// Lookups that missed the cache.
    pub misses: u64,
    /// The largest number of plain subscriptions and queue groups that a cached answer (lookup
    /// result) has had.
    pub max_width: usize,
    /// The total number of plain subscriptions and queue groups in all cached answers.
    pub cached_recipients: usize,
    /// Patterns and queue groups that other servers have announced on the links of this shard.
    pub remote_subscriptions: usize,
}

impl Interest {
    /// An exclusive upper bound on subscription IDs.
    pub fn subscription_bound(&self) -> SubscriptionId {
        self.local.subscriptions.key_bound()
    }

    /// The subscriptions in `range` with the slots of their connections, excluding those that the
    /// server created for stream imports.
    pub fn subscriptions_in(
        &self,
        range: Range<SubscriptionId>,
    ) -> impl Iterator<Item = (SubscriptionId, Slot)> {
        range
            .filter_map(|id| Some((id, self.local.subscriptions.get(id)?.slot)))
            .filter(|(id, _)| !self.local.imported.contains(*id))
    }

    /// The combined length of a subscription's subject, queue group and SID.
    pub fn text_bytes(&self, id: SubscriptionId) -> usize {
        let (_, pattern) = self.pattern_of_subscription(id);
        let sid = self.local.subscriptions[id].sid.as_slice();
        pattern.len() + self.local.queue_of(id).len() + sid.len()
    }

    /// The number of subscriptions held by an account's clients.
    pub fn subscription_count_of(&self, account: AccountId) -> usize {
        let count = self.subscriptions_by_account.get(account);
        count.copied().unwrap_or_default()
    }

    /// The number of an account's patterns and queue groups that other servers have announced on
    /// this shard's links.
    pub fn remote_subscription_count_of(&self, account: AccountId) -> usize {
        let count = self.remote.by_account.get(account);
        count.copied().unwrap_or_default()
    }

    pub(super) fn count_subscribed(&mut self, account: AccountId) {
        self.stats.inserts += 1;
        *self.subscriptions_by_account.get_or_default(account) += 1;
    }

    /// Counts a subscription that is about to end.
    pub(super) fn count_unsubscribed(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.local.subscriptions.get(id) {
            let account = self.patterns[subscription.pattern].layer().account();
            self.stats.removes += 1;
            let count = self.subscriptions_by_account.get_or_default(account);
            *count -= 1;
            if *count == 0 {
                self.subscriptions_by_account.remove(account);
            }
        }
    }

    /// Describes the subscriptions in order of ID. Skips IDs that are not in use.
    pub fn list(&self, mut ids: Vec<SubscriptionId>) -> Vec<SubscriptionView<'_>> {
        ids.retain(|id| self.local.subscriptions.get(*id).is_some());
        ids.sort_unstable();

        let mut views = Vec::with_capacity(ids.len());
        for id in ids {
            let subscription = &self.local.subscriptions[id];
            views.push(SubscriptionView {
                id,
                slot: subscription.slot,
                subject: self.patterns[subscription.pattern].text(),
                queue: self.local.queue_of(id),
                sid: subscription.sid.as_slice(),
                delivered: self.delivery_counts.delivered(id),
                imported_deliveries: self.imported_deliveries(id),
                limit: self.delivery_counts.limit_of(id),
            });
        }
        views
    }

    /// The number of messages delivered through stream imports since the imports were last
    /// configured.
    fn imported_deliveries(&self, id: SubscriptionId) -> u64 {
        let children = self.local.imported.children_of(id);
        children.iter().map(|child| self.delivered(*child)).sum()
    }

    pub fn stats(&self) -> InterestStats {
        InterestStats {
            max_width: self.cache.max_width(),
            cached_recipients: self.cache.recipient_count(),
            remote_subscriptions: self.remote.announced_count,
            ..self.stats
        }
    }
}
