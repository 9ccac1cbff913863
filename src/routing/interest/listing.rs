//! Descriptions of subscriptions, for the monitor and the system account. *Control path.*
//!
//! The caller chooses the subscriptions, and so how long it takes.

use super::{Interest, SubscriptionId};
use std::ops::Range;
use trunkline_base::ids::{AccountId, Slot};

/// A subscription for display.
#[derive(Debug)]
pub struct Listed<'a> {
    pub id: SubscriptionId,
    /// Of the connection that made it.
    pub slot: Slot,
    pub subject: &'a [u8],
    /// Empty for a plain one.
    pub queue: &'a [u8],
    pub sid: &'a [u8],
    pub delivered: u64,
    /// Messages that stream imports have brought. `delivered` does not count them.
    pub imported: u64,
    /// The delivery with which it ends.
    pub limit: Option<u64>,
}

/// Counts of subscriptions and look-ups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub inserts: u64,
    pub removes: u64,
    /// Look-ups for which the answer had to be made.
    pub misses: u64,
    /// The most plain subscriptions and queue groups that one remembered answer ever named.
    pub widest: usize,
    /// How many all remembered answers name.
    pub named: usize,
    /// Patterns and queue groups that other servers have announced on the links of this shard.
    pub remote: usize,
}

impl Interest {
    /// All subscriptions have numbers below this one.
    pub fn subscription_bound(&self) -> SubscriptionId {
        self.own.subscriptions.bound()
    }

    /// The subscriptions in `range` with the slots of their connections, without import
    /// subscriptions.
    pub fn subscriptions_in(
        &self,
        range: Range<SubscriptionId>,
    ) -> impl Iterator<Item = (SubscriptionId, Slot)> {
        let all = range.filter_map(|id| Some((id, self.own.subscriptions.get(id)?.slot)));
        all.filter(|(id, _)| !self.own.imported.contains(*id))
    }

    /// Bytes of the subject, the queue group and the identifier of a subscription.
    pub fn text_bytes(&self, id: SubscriptionId) -> usize {
        let sid = &self.own.subscriptions[id].sid;
        self.pattern_of_subscription(id).1.len()
            + self.own.queue_of(id).len()
            + sid.as_slice().len()
    }

    /// How many subscriptions the clients of an account have.
    pub fn subscriptions_of(&self, account: AccountId) -> usize {
        self.by_account.get(account).copied().unwrap_or_default()
    }

    /// How many patterns and queue groups of an account other servers have announced on the links
    /// of this shard.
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

    /// Describes subscriptions, in the order of their numbers. Leaves out numbers without a
    /// subscription.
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

    /// How many messages stream imports have brought since the imports were last configured.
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
