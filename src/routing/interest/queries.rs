//! Queries about a subject's recipients. None of them delivers a message.

use super::{Hop, Interest, Memo, Recipients, Scope, SubscriptionId};
use trunkline_base::ids::{AccountId, ShardSet, Slot};

impl Interest {
    /// Whether a subject has any recipient.
    pub fn is_heard(&mut self, scope: Scope, subject: &[u8], memo: &mut Memo) -> bool {
        let answer = self.answer(scope, subject, memo);
        answer.is_some_and(|known| !matches!(known.answer.recipients(), Recipients::None))
    }

    /// Whether a subject may have several recipients, or one on another shard.
    pub fn has_wide_interest(&mut self, scope: Scope, subject: &[u8]) -> bool {
        let known = self.answer(scope, subject, &mut Memo::default());
        known.is_some_and(|known| {
            !matches!(
                known.answer.recipients(),
                Recipients::None | Recipients::One { .. }
            )
        })
    }

    /// Whether the queue group `name` has a member that matches the subject.
    pub fn has_group_interest(&mut self, scope: Scope, subject: &[u8], name: &[u8]) -> bool {
        let known = self.answer(scope, subject, &mut Memo::default());
        known.is_some_and(|known| match known.answer.recipients() {
            Recipients::Many(fanout) => known.subscribers.group_named(fanout, name).is_some(),
            Recipients::None | Recipients::One { .. } | Recipients::Shards(_) => false,
        })
    }

    /// The hops into other accounts (through service imports) for a subject. Returns `None` if the
    /// subject is invalid.
    pub fn hops(&mut self, scope: Scope, subject: &[u8], memo: &mut Memo) -> Option<Vec<Hop>> {
        let known = self.answer(scope, subject, memo)?;
        Some(known.answer.hops().map_or_else(Vec::new, <[Hop]>::to_vec))
    }

    /// The other shards that get a subject's messages for their plain subscriptions.
    pub fn peers_for(&mut self, scope: Scope, subject: &[u8]) -> ShardSet {
        let known = self.answer(scope, subject, &mut Memo::default());
        known.map_or(ShardSet::EMPTY, |known| known.answer.shards())
    }

    /// Like `peer_shards_for`, but including the shards that only have members of queue groups.
    pub fn possible_peers_for(&mut self, scope: Scope, subject: &[u8]) -> ShardSet {
        let Some(known) = self.answer(scope, subject, &mut Memo::default()) else {
            return ShardSet::EMPTY;
        };
        let mut shards = known.answer.shards();
        if let Recipients::Many(fanout) = known.answer.recipients() {
            for (shard, _) in fanout.groups.iter().flat_map(|group| &group.elsewhere) {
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
        let known = self.answer(scope, subject, &mut Memo::default())?;
        match known.answer.recipients() {
            Recipients::One {
                slot: owner,
                subscription,
            } if *owner == slot => Some(*subscription),
            Recipients::None | Recipients::One { .. } | Recipients::Shards(_) => None,
            Recipients::Many(fanout) => {
                let mine = fanout.targets.iter().find(|target| target.slot == slot);
                mine.map(|target| target.subscription)
            }
        }
    }
}
