//! Subscription listings for monitoring and the system account. *Control path.*
//!
//! The caller selects the subscriptions, and so bounds the work.

use super::{Interest, SubscriptionId};
use std::ops::Range;
use trunkline_base::ids::{AccountId, Slot};

/// A subscription for display.
#[derive(Debug)]
pub struct Listed<'a> {
    pub id: SubscriptionId,
    /// The slot of the subscribing connection.
    pub slot: Slot,
    pub subject: &'a [u8],
    /// Empty for a plain subscription.
    pub queue: &'a [u8],
    pub sid: &'a [u8],
    pub delivered: u64,
    /// Messages delivered through stream imports. Not included in `delivered`.
    pub imported: u64,
    /// The number of deliveries after which the subscription ends.
    pub limit: Option<u64>,
}

/// Subscription and lookup statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub inserts: u64,
    pub removes: u64,
    /// Lookups that missed the cache.
    pub misses: u64,
    /// The largest number of plain subscriptions and queue groups that a cached answer (lookup
    /// result) has had.
    pub widest: usize,
    /// The total number of plain subscriptions and queue groups in all cached answers.
    pub named: usize,
    /// Patterns and queue groups that other servers have announced on the links of this shard.
    pub remote: usize,
}

impl Interest {
    /// An exclusive upper bound on subscription IDs.
    pub fn subscription_bound(&self) -> SubscriptionId {
        self.own.subscriptions.bound()
    }

    /// The subscriptions in `range` with the slots of their connections, excluding those that the
    /// server created for stream imports.
    pub fn subscriptions_in(
        &self,
        range: Range<SubscriptionId>,
    ) -> impl Iterator<Item = (SubscriptionId, Slot)> {
        let all = range.filter_map(|id| Some((id, self.own.subscriptions.get(id)?.slot)));
        all.filter(|(id, _)| !self.own.imported.contains(*id))
    }

    /// The combined length of a subscription's subject, queue group and SID.
    pub fn text_bytes(&self, id: SubscriptionId) -> usize {
        let sid = &self.own.subscriptions[id].sid;
        self.pattern_of_subscription(id).1.len()
            + self.own.queue_of(id).len()
            + sid.as_slice().len()
    }

    /// The number of subscriptions held by an account's clients.
    pub fn subscriptions_of(&self, account: AccountId) -> usize {
        self.by_account.get(account).copied().unwrap_or_default()
    }

    /// The number of an account's patterns and queue groups that other servers have announced on
    /// this shard's links.
    pub fn remote_subscriptions_of(&self, account: AccountId) -> usize {
        let count = self.remote.by_account.get(account);
        count.copied().unwrap_or_default()
    }

    pub(super) fn count_subscribed(&mut self, account: AccountId) {
        self.usage.inserts += 1;
        *self.by_account.get_or_default(account) += 1;
    }

    /// Counts a subscription that is about to end.
    pub(super) fn count_unsubscribed(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.own.subscriptions.get(id) {
            let account = self.patterns[subscription.pattern].layer().account();
            self.usage.removes += 1;
            let count = self.by_account.get_or_default(account);
            *count -= 1;
            if *count == 0 {
                self.by_account.remove(account);
            }
        }
    }

    /// Describes the subscriptions in order of ID. Skips IDs that are not in use.
    pub fn list(&self, mut ids: Vec<SubscriptionId>) -> Vec<Listed<'_>> {
        ids.retain(|id| self.own.subscriptions.get(*id).is_some());
        ids.sort_unstable();
        let listed = ids.into_iter().map(|id| {
            let subscription = &self.own.subscriptions[id];
            Listed {
                id,
                slot: subscription.slot,
                subject: self.patterns[subscription.pattern].text(),
                queue: self.own.queue_of(id),
                sid: subscription.sid.as_slice(),
                delivered: self.delivery_counts.delivered(id),
                imported: self.imported(id),
                limit: self.delivery_counts.limit_of(id),
            }
        });
        listed.collect()
    }

    /// The number of messages delivered through stream imports since the imports were last
    /// configured.
    fn imported(&self, id: SubscriptionId) -> u64 {
        let imported = self.own.imported.of(id).iter();
        imported
            .map(|import_subscription| self.delivery_counts.delivered(*import_subscription))
            .sum()
    }

    pub fn usage(&self) -> Usage {
        Usage {
            widest: self.cache.widest(),
            named: self.cache.named(),
            remote: self.remote.announced,
            ..self.usage
        }
    }
}
