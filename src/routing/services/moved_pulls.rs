//! Imported pulls for other servers whose clients have moved to another shard. *Control path.*
//!
//! The pending response of a pull stays on the shard that registered it, and only that shard can
//! withdraw the pull when its client leaves. So it checks these pulls again whenever another shard
//! withdraws a subscription.

use super::Services;
use crate::interest::SubscriptionId;
use crate::router::Router;
use std::collections::BTreeSet;
use trunkline_base::budget::cost;

#[derive(Debug, Default)]
pub(super) struct MovedPulls {
    /// The keys of the pending responses. A key that has been reused only causes a needless check.
    keys: BTreeSet<u32>,
    is_check_due: bool,
}

impl Services {
    /// Like [`Services::unsubscribe`], for a subscription that continues on another shard.
    pub fn unsubscribe_moved(&mut self, router: &mut Router, id: SubscriptionId) {
        for key in self.pending_keys_for(router, id) {
            if self.is_remote_pull(key) {
                self.moved_pulls.keys.insert(key);
            }
        }
        self.unsubscribe(router, id);
    }

    /// Whether this shard must learn of other shards' withdrawals without delay.
    pub fn has_moved_pulls(&self) -> bool {
        !self.moved_pulls.keys.is_empty()
    }

    #[inline]
    pub fn handle_peer_withdrawal(&mut self) {
        self.moved_pulls.is_check_due = self.has_moved_pulls();
    }

    /// Whether [`Services::check_moved_pulls`] has work to do.
    #[inline]
    pub fn must_check_moved_pulls(&self) -> bool {
        self.moved_pulls.is_check_due
    }

    /// Withdraws the pulls whose clients are gone. It must not be called during a drain, which may
    /// have the withdrawal of a client that moves again before its new subscription.
    pub fn check_moved_pulls(&mut self, router: &mut Router) {
        if !self.moved_pulls.is_check_due {
            return;
        }

        for key in std::mem::take(&mut self.moved_pulls).keys {
            router.charge(cost::LOOKUP);
            self.cancel_if_no_interest(router, key);
            if self.is_remote_pull(key) {
                self.moved_pulls.keys.insert(key);
            }
        }
        self.end_pulls(router);
    }

    fn is_remote_pull(&self, key: u32) -> bool {
        let pending = self.replies.get(key);
        pending.is_some_and(|pending| pending.remote_pull.is_some())
    }
}
