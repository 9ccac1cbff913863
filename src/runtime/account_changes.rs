//! A queue of changes to each account's client count. *Control path*: shards record the changes,
//! and the system services consume them.
//!
//! Invariants
//! - Changes are consumed in the order in which they were recorded. Each carries the resulting
//!   client count.
//! - The queue is bounded. When it is full, only each account's last change is kept. So a
//!   connection storm becomes a few changes, and the last one is accurate.
#![allow(
    clippy::disallowed_types,
    reason = "a shard takes the lock once per login, and finds it free or held for some microseconds"
)]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;
use trunkline_base::ids::AccountId;
use trunkline_base::key_map::KeyMap;
use trunkline_base::limits::ACCOUNT_CHANGES_MAX;
use trunkline_routing::account::ConnectionChange;

/// The changes that the system services have not consumed yet. Clones share the queue.
#[derive(Clone, Default)]
pub struct AccountChanges(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<ChangeQueue>,
    added: Notify,
}

/// An account's client count after a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientCount {
    pub account: AccountId,
    pub clients: u32,
}

#[derive(Default)]
struct ChangeQueue {
    /// The current client count of each account. Accounts without clients have no entry.
    clients: KeyMap<AccountId, u32>,
    changes: Vec<ClientCount>,
    /// The length of `changes` after the last merge.
    merged_len: usize,
}

impl AccountChanges {
    /// Counts a client that joined or left an account. Queues the change only if the resulting
    /// events have a subscriber.
    pub fn record(&self, change: ConnectionChange) {
        self.lock().record(change);
        if change.has_subscribers {
            self.0.added.notify_one();
        }
    }

    /// Waits until there may be changes.
    pub async fn wait(&self) {
        self.0.added.notified().await;
    }

    /// Takes all changes, oldest first.
    pub fn take(&self) -> Vec<ClientCount> {
        let mut queue = self.lock();
        queue.merged_len = 0;
        std::mem::take(&mut queue.changes)
    }

    fn lock(&self) -> MutexGuard<'_, ChangeQueue> {
        // Poisoning can be ignored, because a panicking shard ends the process.
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ChangeQueue {
    fn record(&mut self, change: ConnectionChange) {
        let previous = self.clients.remove(change.account).unwrap_or_default();
        debug_assert!(
            change.has_joined || change.is_leaf || previous > 0,
            "only who came goes"
        );

        let clients = if change.is_leaf {
            previous
        } else if change.has_joined {
            previous + 1
        } else {
            previous.saturating_sub(1)
        };
        if clients > 0 {
            self.clients.insert(change.account, clients);
        }

        if !change.has_subscribers {
            return;
        }
        let count = ClientCount {
            account: change.account,
            clients,
        };

        // There may be more accounts than the limit, and merging cannot go below one entry per
        // account. So merge again only once the queue has doubled.
        if self.changes.len() >= ACCOUNT_CHANGES_MAX.max(2 * self.merged_len) {
            self.merge();
        }
        self.changes.push(count);
    }

    /// Keeps the last change of each account.
    fn merge(&mut self) {
        let mut seen = BTreeSet::new();
        let newest_first = self.changes.drain(..).rev();
        let mut latest: Vec<ClientCount> = newest_first
            .filter(|change| seen.insert(change.account))
            .collect();
        latest.reverse();
        self.merged_len = latest.len();
        self.changes = latest;
    }
}

impl fmt::Debug for AccountChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccountChanges").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn change(account: u32, has_joined: bool) -> ConnectionChange {
        ConnectionChange {
            account: AccountId(account),
            has_joined,
            is_leaf: false,
            has_subscribers: true,
        }
    }

    fn taken(changes: &AccountChanges) -> Vec<(u32, u32)> {
        let taken = changes.take().into_iter();
        taken
            .map(|change| (change.account.0, change.clients))
            .collect()
    }

    #[test]
    fn every_change_is_taken_once_with_its_count() {
        let changes = AccountChanges::default();
        for (account, has_joined) in [(2, true), (2, true), (AccountId::MAX.0, true), (2, false)] {
            changes.record(change(account, has_joined));
        }
        assert_eq!(
            taken(&changes),
            [(2, 1), (2, 2), (AccountId::MAX.0, 1), (2, 1)]
        );
        assert_eq!(taken(&changes), []);
        // A change without a subscriber still updates the count.
        changes.record(ConnectionChange {
            has_subscribers: false,
            ..change(2, true)
        });
        assert_eq!(taken(&changes), []);
        changes.record(change(2, true));
        assert_eq!(taken(&changes), [(2, 3)]);
    }

    #[test]
    fn a_leaf_node_is_a_change_but_no_client() {
        let changes = AccountChanges::default();
        for (is_leaf, has_joined) in [(true, true), (false, true), (true, false)] {
            changes.record(ConnectionChange {
                is_leaf,
                ..change(2, has_joined)
            });
        }
        assert_eq!(taken(&changes), [(2, 0), (2, 1), (2, 1)]);
    }

    #[test]
    fn a_full_list_keeps_the_last_change_of_each_account() {
        let changes = AccountChanges::default();
        changes.record(change(7, true));
        let max = u32::try_from(ACCOUNT_CHANGES_MAX).expect("a small number");
        for _ in 0..max {
            changes.record(change(3, true));
        }
        assert_eq!(taken(&changes), [(7, 1), (3, max - 1), (3, max)]);
    }

    #[test]
    fn there_is_space_for_every_account() {
        let changes = AccountChanges::default();
        let accounts = 0..u32::try_from(3 * ACCOUNT_CHANGES_MAX).expect("a small number");
        for account in accounts.clone().chain(accounts.clone()) {
            changes.record(change(account, true));
        }
        let last: BTreeMap<u32, u32> = taken(&changes).into_iter().collect();
        assert!(last.into_iter().eq(accounts.map(|account| (account, 2))));
    }
}
