//! Change notifications for accounts in which a server component watches subscriptions, on any
//! shard or on another server. *Off the hot path.*

use super::prefixed::PrefixPattern;
use super::{Interest, Layer};
use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::subject::Pattern;

#[derive(Debug, Default)]
pub struct Watches {
    watched: BTreeSet<AccountId>,
    /// Watched accounts with unreported changes, each with the [`fnv_1a_64`] hashes of the changed
    /// patterns. Drained by the shard's next housekeeping pass.
    changed: BTreeMap<AccountId, Vec<u64>>,
    /// The sessions that are waiting for a change now.
    urgent: BTreeSet<Slot>,
}

impl Watches {
    /// Sets whether [`Watches::next_changed`] reports an account.
    pub fn set_watched(&mut self, account: AccountId, is_watched: bool) {
        if is_watched {
            self.watched.insert(account);
        } else {
            self.watched.remove(&account);
            self.changed.remove(&account);
        }
    }

    /// Sets whether a session is waiting for a change, so that its shard must wake for one.
    pub fn set_urgent(&mut self, slot: Slot, is_urgent: bool) {
        if is_urgent {
            self.urgent.insert(slot);
        } else {
            self.urgent.remove(&slot);
        }
    }

    pub fn is_any_urgent(&self) -> bool {
        !self.urgent.is_empty()
    }

    #[inline]
    pub(super) fn record_change(&mut self, account: AccountId, pattern: &[u8]) {
        if self.watched.contains(&account) {
            let hashes = self.changed.entry(account).or_default();
            hashes.push(fnv_1a_64(pattern));
        }
    }

    /// Whether [`Watches::next_changed`] would return an account.
    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Takes the next watched account whose subscriptions have changed, with the hashes of the
    /// changed patterns.
    pub fn next_changed(&mut self) -> Option<(AccountId, Vec<u64>)> {
        self.changed.pop_first()
    }
}

impl Interest {
    /// Whether exactly this subject has a subscription in an account, on any shard or server.
    /// Subscriptions of accounts that import the subject count too. With `plain_only`, queue
    /// subscriptions do not count.
    pub fn has_subscription(&self, account: AccountId, subject: &[u8], plain_only: bool) -> bool {
        let hash = self.hash(subject);
        let link_layers = || self.remote.layers().map(|layer| layer.layer(account));
        let in_digest = |layer| self.remote.digest.has_literal(layer, subject);
        if link_layers().any(in_digest) || self.has_hashed(account, hash) {
            return true;
        }

        [Layer::clients(account), Layer::importers(account)]
            .into_iter()
            .chain(link_layers())
            .filter_map(|layer| self.patterns.find_literal(layer, subject, hash))
            .any(|id| !plain_only || self.patterns[id].has_plain())
    }

    /// Whether another server has announced exactly this pattern, to any shard.
    pub fn has_remote_pattern(&self, account: AccountId, pattern: &[u8]) -> bool {
        let Some(pattern) = Pattern::new(pattern) else {
            return false;
        };
        self.remote.layers().any(|layer| {
            let layer = layer.layer(account);
            let in_digest = |pattern| !self.remote.digest.find(layer, pattern).is_empty();
            let key = self.patterns.key(layer, pattern);
            self.patterns.find(key).is_some() || PrefixPattern::new(pattern).is_some_and(in_digest)
        })
    }
}
