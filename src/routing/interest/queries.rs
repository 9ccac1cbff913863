//! Queries about a subject's recipients. None of them delivers a message.

use super::{CacheHint, Hop, Interest, Recipients, Scope, SubscriptionId};
use trunkline_base::ids::{AccountId, ShardSet, Slot};

impl Interest {
    /// Whether a subject has any recipient.
    pub fn has_recipients(&mut self, scope: Scope, subject: &[u8], hint: &mut CacheHint) -> bool {
        let resolved = self.answer(scope, subject, hint);
        resolved.is_some_and(|resolved| !matches!(resolved.answer.recipients(), Recipients::None))
    }

    /// Whether a subject may have several recipients, or one on another shard.
    pub fn has_wide_interest(&mut self, scope: Scope, subject: &[u8]) -> bool {
        let Some(resolved) = self.answer(scope, subject, &mut CacheHint::default()) else {
            return false;
        };
        let recipients = resolved.answer.recipients();
        matches!(recipients, Recipients::Shards(_) | Recipients::Many(_))
    }

    /// Whether the queue group `name` has a member that matches the subject.
    pub fn has_group_interest(&mut self, scope: Scope, subject: &[u8], name: &[u8]) -> bool {
        let resolved = self.answer(scope, subject, &mut CacheHint::default());
        resolved.is_some_and(|resolved| {
            let subscribers = resolved.subscribers;
            subscribers
                .index_of_group_in(resolved.answer, name)
                .is_some()
        })
    }

    /// The hops into other accounts (through service imports) for a subject. Returns `None` if the
    /// subject is invalid.
    pub fn hops(&mut self, scope: Scope, subject: &[u8], hint: &mut CacheHint) -> Option<Vec<Hop>> {
        let resolved = self.answer(scope, subject, hint)?;
        Some(resolved.answer.hops().unwrap_or_default().to_vec())
    }

    /// The other shards that get a subject's messages for their plain subscriptions.
    pub fn peer_shards_for(&mut self, scope: Scope, subject: &[u8]) -> ShardSet {
        let resolved = self.answer(scope, subject, &mut CacheHint::default());
        resolved.map_or(ShardSet::EMPTY, |resolved| resolved.answer.shards())
    }

    /// Like `peer_shards_for`, but including the shards that only have members of queue groups.
    pub fn possible_peer_shards_for(&mut self, scope: Scope, subject: &[u8]) -> ShardSet {
        let Some(resolved) = self.answer(scope, subject, &mut CacheHint::default()) else {
            return ShardSet::EMPTY;
        };

        let mut shards = resolved.answer.shards();
        if let Recipients::Many(fanout) = resolved.answer.recipients() {
            for (shard, _) in fanout.groups.iter().flat_map(|group| &group.peer_weights) {
                shards.insert(*shard);
            }
        }
        shards
    }

    /// Finds a connection's plain subscription that matches `subject` in its account.
    pub fn subscription_for(
        &mut self,
        account: AccountId,
        slot: Slot,
        subject: &[u8],
    ) -> Option<SubscriptionId> {
        let scope = Scope::published(account);
        let resolved = self.answer(scope, subject, &mut CacheHint::default())?;
        match resolved.answer.recipients() {
            Recipients::One {
                slot: owner,
                subscription,
            } if *owner == slot => Some(*subscription),
            Recipients::None | Recipients::One { .. } | Recipients::Shards(_) => None,
            Recipients::Many(fanout) => {
                let own_target = fanout.targets.iter().find(|target| target.slot == slot);
                own_target.map(|target| target.subscription)
            }
        }
    }
}
