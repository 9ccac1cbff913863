//! The subscriptions that a stream import creates in the exporting account. *Off the hot path*:
//! used when a subject is resolved to its recipients.
//!
//! nats-server calls them shadow subscriptions.
//!
//! An import subscription is announced before the `PONG` that follows its `SUB`. The cached lookup
//! result has the imported name, so messages need no transform. As in nats-server, an import
//! subscription joins the exporter's queue group of the same name, its deliveries do not count
//! towards `UNSUB`, and messages do not pass through a second import.
//!
//! This table also holds *aliases*. The server rewrites the inboxes of a user with grants to
//! include the user's name. A literal inbox then gets an alias: an extra subscription to the
//! subject as the client wrote it, with no import behind it. A push consumer created by another
//! user delivers to that subject.
//!
//! Invariants
//! - An import subscription is removed together with its parent, the subscription for which it was
//!   created.
//! - [`ImportSubscriptions::has_importers`] is true as long as any shard has an import subscription
//!   in the account.

use super::SubscriptionId;
use crate::account::StreamImport;
use hashbrown::HashMap;
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::key_map::KeyMap;
use trunkline_base::keyed::KeyedHasher;

/// The import subscriptions of one shard.
#[derive(Debug)]
pub(super) struct ImportSubscriptions {
    imports: KeyMap<SubscriptionId, Origin>,
    /// Import subscriptions by parent.
    children: KeyMap<SubscriptionId, Vec<SubscriptionId>>,
    /// Per exporting account, the number of patterns with import subscriptions on any shard.
    pattern_counts: HashMap<AccountId, usize, KeyedHasher>,
}

/// Why the server created a subscription.
#[derive(Debug)]
pub(super) enum Origin {
    Import {
        importer: AccountId,
        import: Arc<StreamImport>,
    },
    Alias,
}

impl ImportSubscriptions {
    pub(super) fn new(seed: u64) -> ImportSubscriptions {
        ImportSubscriptions {
            imports: KeyMap::new(),
            children: KeyMap::new(),
            pattern_counts: HashMap::with_hasher(KeyedHasher::with_seed(seed)),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.imports.len()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.imports.is_empty() && self.children.is_empty() && self.pattern_counts.is_empty()
    }

    pub(super) fn add(&mut self, parent: SubscriptionId, child: SubscriptionId, origin: Origin) {
        self.imports.insert(child, origin);
        self.children.get_or_default(parent).push(child);
    }

    /// The import subscriptions of a subscription.
    pub(super) fn children_of(&self, parent: SubscriptionId) -> &[SubscriptionId] {
        self.children.get(parent).map_or(&[], Vec::as_slice)
    }

    /// Detaches and returns the import subscriptions of a subscription that is being removed. The
    /// caller removes them.
    pub(super) fn take_children(&mut self, parent: SubscriptionId) -> Vec<SubscriptionId> {
        if self.children.is_empty() {
            return Vec::new();
        }
        let children = self.children.remove(parent).unwrap_or_default();
        for import_subscription in &children {
            self.imports.remove(*import_subscription);
        }
        children
    }

    pub(super) fn contains(&self, id: SubscriptionId) -> bool {
        self.imports.contains(id)
    }

    /// The importing account and the import that created an import subscription. `None` for other
    /// subscriptions.
    pub(super) fn import_of(&self, id: SubscriptionId) -> Option<(AccountId, &StreamImport)> {
        match self.imports.get(id)? {
            Origin::Import { importer, import } => Some((*importer, import)),
            Origin::Alias => None,
        }
    }

    pub(super) fn is_alias(&self, id: SubscriptionId) -> bool {
        matches!(self.imports.get(id), Some(Origin::Alias))
    }

    /// Records that a pattern got its first import subscription.
    pub(super) fn pattern_added(&mut self, exporter: AccountId) {
        *self.pattern_counts.entry(exporter).or_default() += 1;
    }

    /// Records that a pattern lost its last import subscription.
    pub(super) fn pattern_removed(&mut self, exporter: AccountId) {
        if let Some(count) = self.pattern_counts.get_mut(&exporter) {
            *count -= 1;
            if *count == 0 {
                self.pattern_counts.remove(&exporter);
            }
        }
    }

    pub(super) fn has_importers(&self, exporter: AccountId) -> bool {
        self.pattern_counts.contains_key(&exporter)
    }
}
