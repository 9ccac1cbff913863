//! Counts the clients of an account on all shards, and on other servers. *Control path*: when a
//! client logs in or leaves.

use std::sync::atomic::{AtomicU32, Ordering};
use trunkline_base::ids::AccountId;

/// A client has logged in to an account, or has left it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    pub account: AccountId,
    pub has_joined: bool,
    /// It is a leaf node, and does not count among the clients.
    pub is_leaf: bool,
    /// There is a subscription to the events about the number of clients.
    pub is_wanted: bool,
}

/// The clients of one account. All versions of the account share the count.
#[derive(Debug, Default)]
pub(super) struct Connections {
    here: AtomicU32,
    /// What the other servers of the cluster have reported.
    remote: AtomicU32,
}

impl Connections {
    pub(super) fn count(&self) -> u32 {
        self.here.load(Ordering::Relaxed)
    }

    /// On all servers.
    pub(super) fn total(&self) -> u32 {
        self.count()
            .saturating_add(self.remote.load(Ordering::Relaxed))
    }

    pub(super) fn set_remote(&self, count: u32) {
        self.remote.store(count, Ordering::Relaxed);
    }

    /// What other servers leave of a limit.
    pub(super) fn share_of(&self, max: Option<u32>) -> Option<u32> {
        max.map(|max| max.saturating_sub(self.remote.load(Ordering::Relaxed)))
    }

    /// Counts a new client. `false` if there are `max` already.
    pub(super) fn admit(&self, max: Option<u32>) -> bool {
        let Some(max) = max else {
            self.here.fetch_add(1, Ordering::Relaxed);
            return true;
        };
        self.update(|count| (count < max).then_some(count + 1))
    }

    /// Stops counting a client if there are more than `max`. Returns whether there were.
    pub(super) fn give_way(&self, max: Option<u32>) -> bool {
        max.is_some_and(|max| self.update(|count| (count > max).then(|| count - 1)))
    }

    /// Stops counting a client.
    pub(super) fn dismiss(&self) {
        let before = self.here.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(before > 0, "only counted clients leave");
    }

    fn update(&self, next: impl FnMut(u32) -> Option<u32>) -> bool {
        let order = Ordering::Relaxed;
        self.here.fetch_update(order, order, next).is_ok()
    }
}
