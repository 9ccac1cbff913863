//! Accounts in which a part of the server wants to know when subscriptions begin or end, on any
//! shard. *Off the hot path.*

use super::{Interest, Layer, NONE};
use std::collections::BTreeSet;
use trunkline_configuration::base::ids::AccountId;

#[derive(Debug, Default)]
pub struct Watches {
    watched: BTreeSet<AccountId>,
    /// The watched accounts that have changed since they were last taken.
    changed: BTreeSet<AccountId>,
}

impl Watches {
    /// Sets whether [`Watches::next_changed`] names an account.
    pub fn set(&mut self, account: AccountId, is_watched: bool) {
        if is_watched {
            self.watched.insert(account);
        } else {
            self.watched.remove(&account);
            self.changed.remove(&account);
        }
    }

    #[inline]
    pub(super) fn note(&mut self, account: AccountId) {
        if self.watched.contains(&account) {
            self.changed.insert(account);
        }
    }

    /// Whether [`Watches::next_changed`] has one.
    pub fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// A watched account in which subscriptions have begun or ended since the last call.
    pub fn next_changed(&mut self) -> Option<AccountId> {
        self.changed.pop_first()
    }
}

impl Interest {
    /// Whether exactly this subject has a subscription in an account, on any shard. It may be one
    /// of another account that imports the stream. Plain ones only, or those of queue groups too.
    pub fn has_subscription(&self, account: AccountId, subject: &[u8], is_plain: bool) -> bool {
        let hash = self.hash(subject);
        let layers = [Layer::own(account), Layer::importers(account)];
        let mut found = layers
            .into_iter()
            .filter_map(|layer| self.patterns.find_literal(layer, subject, hash));
        found.any(|id| {
            let wanted = &self.patterns[id];
            !is_plain || wanted.plain != NONE || !wanted.shards.is_empty()
        })
    }
}
