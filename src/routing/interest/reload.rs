//! Applies reloaded accounts to existing subscriptions. *Off the hot path.*
//!
//! Invariants
//! - An import present in both configurations is not interrupted. New import subscriptions (the
//!   copies of a subscription in the exporting accounts) are added before old ones are removed, so
//!   nothing is announced for a pattern that both have.
//! - A subscription has the import subscriptions of exactly one configuration: the old one until
//!   [`Interest::refresh_imports`], and the new one afterwards.
//! - Every cached answer (lookup result) that the new accounts could change is invalidated.

use super::{Interest, InterestUpdate, NewSubscription, SubscriptionId};
use crate::account::Accounts;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Pattern;

impl Interest {
    /// Switches to new accounts. Returns the accounts whose stream imports changed. The caller must
    /// call [`Interest::refresh_imports`] for their subscriptions.
    pub fn reload(&mut self, accounts: &Arc<Accounts>) -> BTreeSet<AccountId> {
        let previous = std::mem::replace(&mut self.local.accounts, Arc::clone(accounts));
        let changed = accounts.changed_since(&previous);

        // All accounts import services from the system account.
        if changed.contains(&accounts.system()) {
            self.invalidate_all_answers();
        }
        for account in &*changed {
            self.epochs.invalidate_account(*account);
        }

        let changed = changed.iter().copied();
        changed
            .filter(|id| !accounts.has_same_stream_imports(&previous, *id))
            .collect()
    }

    /// Rebuilds a subscription's import subscriptions for the new accounts. Does nothing if the
    /// subscription was removed.
    pub fn refresh_imports(
        &mut self,
        id: SubscriptionId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        self.budget.charge(cost::SUBSCRIPTION);
        if self.local.subscriptions.get(id).is_some() && !self.local.imported.contains(id) {
            self.rebuild_imported(id, announce);
        }
    }

    /// Invalidates all cached answers.
    pub fn invalidate_all_answers(&mut self) {
        self.epochs.invalidate_all();
    }

    /// The queue group of a subscription. Empty for a plain one.
    pub fn queue_of(&self, id: SubscriptionId) -> &[u8] {
        self.local.queue_of(id)
    }

    fn rebuild_imported(
        &mut self,
        id: SubscriptionId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let (account, pattern) = self.pattern_of_subscription(id);
        let pattern = pattern.to_vec();
        let queue = self.queue_of(id).to_vec();
        let subscription = self.subscription(id);
        let slot = subscription.slot;
        let sid = subscription.sid.clone();
        let request = NewSubscription {
            account,
            slot,
            pattern: Pattern::new(&pattern).expect("patterns are validated before they are stored"),
            queue: &queue,
            sid: sid.as_slice(),
        };

        // Add before removing, so that nothing is announced for a pattern that both sets have.
        let old_children = self.local.imported.take_children(id);
        self.add_imported(id, &request, announce);
        for child in old_children {
            self.remove(child, announce);
        }
    }
}
