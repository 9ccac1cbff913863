//! Adds and removes subscriptions, both local ones and those announced by other shards. *Off the
//! hot path.*
//!
//! Invariants
//! - An [`InterestUpdate`] is announced when a pattern gets its first plain subscription or loses
//!   its last, when a large count has doubled or halved, and whenever a queue group's member count
//!   changes. That is all that other shards need to know.
//! - A subscription that overlaps a stream import has *import subscriptions* in the exporting
//!   accounts. They have the same connection and SID as the original subscription, and are removed
//!   with it. Patterns are kept in separate *layers* per account: those of clients, of importers,
//!   and of links to other servers.

use super::cache::Cache;
use super::epochs::Epochs;
use super::import_subscriptions::Origin;
use super::patterns::{Key, PatternText};
use super::prefixed::PrefixPattern;
use super::space::Layer;
use super::subscribers::{ListPosition, Subscription};
use super::subscription_counts::announced_weight;
use super::{Interest, NONE, PatternId, SubscriptionId};
use crate::account::{Accounts, StreamImport};
use std::sync::Arc;
use trunkline_base::budget::{Budget, cost};
use trunkline_base::ids::{AccountId, ShardId, Slot};
use trunkline_base::limits::{IDENTICAL_SUBSCRIPTIONS_MAX, QUEUE_GROUPS_MAX, WALK_NODES_MAX};
use trunkline_base::slab::Slab;
use trunkline_base::small_bytes::SmallBytes;
use trunkline_base::subject::{Pattern, user_inbox};

/// A change to announce to other shards: this shard now has `weight` such subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterestUpdate<'a> {
    pub layer: Layer,
    pub pattern: &'a [u8],
    /// Empty for plain subscriptions, whose weight is 0, 1, or an approximate count if there are
    /// many.
    pub queue: &'a [u8],
    pub weight: u32,
    /// For plain subscriptions, whether the shard had none before. Tables that store only hashes
    /// need this, because they cannot distinguish patterns whose hashes collide.
    pub is_first: bool,
}

impl<'a> InterestUpdate<'a> {
    /// An update for the first subscriptions of a pattern, or for their removal if `weight` is 0.
    pub fn new(
        layer: Layer,
        pattern: &'a [u8],
        queue: &'a [u8],
        weight: u32,
    ) -> InterestUpdate<'a> {
        InterestUpdate {
            layer,
            pattern,
            queue,
            weight,
            is_first: weight > 0,
        }
    }
}

/// A subscription request from a connection on this shard.
#[derive(Clone, Copy, Debug)]
pub struct NewSubscription<'a> {
    pub account: AccountId,
    /// The connection's slot.
    pub slot: Slot,
    pub pattern: Pattern<'a>,
    /// Empty for a plain subscription.
    pub queue: &'a [u8],
    pub sid: &'a [u8],
}

/// Why a subscription was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitExceeded {
    /// The pattern has [`QUEUE_GROUPS_MAX`] queue groups.
    Groups,
    /// The connection already has [`IDENTICAL_SUBSCRIPTIONS_MAX`] subscriptions that duplicate the
    /// pattern of another of its subscriptions.
    Duplicates,
    /// Lookups would have to visit more than [`WALK_NODES_MAX`] trie nodes.
    Wildcards,
}

impl Interest {
    /// Adds a local subscription, and calls `announce` with the updates for other shards.
    pub fn subscribe(
        &mut self,
        request: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> Result<SubscriptionId, LimitExceeded> {
        let layer = Layer::clients(request.account);
        let key = self.patterns.key(layer, request.pattern);
        self.check_limits(request, key)?;
        Ok(self.subscribe_within_limits(key, request, announce))
    }

    /// Adds a subscription whose connection migrated from another shard. Limits are not checked:
    /// that shard already checked them, and still announces the same pattern.
    pub fn subscribe_moved(
        &mut self,
        request: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> SubscriptionId {
        let layer = Layer::clients(request.account);
        let key = self.patterns.key(layer, request.pattern);
        self.subscribe_within_limits(key, request, announce)
    }

    fn subscribe_within_limits(
        &mut self,
        key: Key<'_>,
        request: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> SubscriptionId {
        let id = self.add(key, request, announce);
        if self.imports_streams(request.account) || self.delivery_counts.is_user_inbox(id) {
            self.add_imported(id, request, announce);
        }
        self.count_subscribed(request.account);
        id
    }

    /// Removes a local subscription and its import subscriptions.
    pub fn unsubscribe(
        &mut self,
        id: SubscriptionId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        for import_subscription in self.local.imported.take_children(id) {
            self.remove(import_subscription, announce);
        }
        self.count_unsubscribed(id);
        self.remove(id, announce);
    }

    /// Applies an interest update from another shard.
    pub fn apply_peer_update(&mut self, peer: ShardId, update: &InterestUpdate<'_>) {
        let InterestUpdate {
            layer,
            queue,
            weight,
            ..
        } = *update;
        if layer.is_links() && !queue.is_empty() {
            return self.apply_peer_link_update(peer, update);
        }

        // Most patterns of links are stored only in the digest.
        let pattern =
            Pattern::new(update.pattern).expect("other shards announce only valid patterns");
        let key = self.patterns.key(layer, pattern);
        if layer.is_links()
            && let Some(prefixed) = PrefixPattern::new(pattern)
        {
            // Ignore an update in which a removal and an addition were coalesced, because they
            // cancel out.
            if update.is_first == (weight > 0) {
                self.update_digest(peer, key, prefixed, weight > 0);
            }
            return;
        }

        // A plain client pattern may be stored as a hash, unless the peer already has an entry.
        let found = self.patterns.find(key);
        if queue.is_empty()
            && !found.is_some_and(|id| self.patterns[id].shards.contains(peer))
            && self.try_store_hashed(peer, key, update)
        {
            return;
        }

        let id = match found {
            Some(id) => id,
            None if weight == 0 => return,
            None => self.add_pattern(key),
        };
        if queue.is_empty() {
            self.patterns[id].shards.set(peer, weight > 0);
            self.subscription_counts.set_peer_count(id, peer, weight);
        } else {
            self.local.groups.set_peer_weight(id, queue, peer, weight);
        }
        self.handle_pattern_change(id, b"", None, &mut |_| {});
    }

    /// Records that another shard's links gained or lost interest in a pattern.
    #[inline(never)]
    fn update_digest(
        &mut self,
        peer: ShardId,
        key: Key<'_>,
        pattern: PrefixPattern<'_>,
        has_interest: bool,
    ) {
        if has_interest {
            self.remote.digest.add(key.layer, pattern, peer);
            self.remote.count_added(key.layer);
        } else if self.remote.digest.remove(key.layer, pattern, peer) {
            self.remote.count_removed(key.layer);
        }
        self.handle_hashed_change(key);
    }

    /// Tries to record another shard's plain subscriptions by hash alone, if `patterns` has no
    /// entry for that shard. Returns `true` if no entry is needed.
    fn try_store_hashed(
        &mut self,
        peer: ShardId,
        key: Key<'_>,
        update: &InterestUpdate<'_>,
    ) -> bool {
        let Some(hashed) = &mut self.hashed else {
            return false;
        };

        let is_stored = match (update.is_first, update.weight) {
            // An addition and its removal were coalesced, or a hashed pattern is announced again.
            (true, 0) | (false, 1) if !hashed.is_draining => return true,
            (true, 1) if !hashed.is_draining => hashed.add(key, peer),
            (true, _) => false,
            // The pattern is withdrawn, or moves from its hash to an entry.
            (false, weight) => {
                hashed.remove(key, peer);
                weight == 0
            }
        };
        if is_stored {
            self.handle_hashed_change(key);
        }
        is_stored
    }

    fn handle_hashed_change(&mut self, key: Key<'_>) {
        self.hashed_depths.record(key, &self.hasher);
        self.budget
            .charge(cost::LOOKUP + key.bytes().len() / cost::SUBJECT_BYTES);
        self.watches.record_change(key.layer.account(), key.bytes());
        invalidate(&mut self.cache, &mut self.epochs, key);
    }

    /// Adds a subscription to a layer.
    pub(super) fn add(
        &mut self,
        key: Key<'_>,
        request: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> SubscriptionId {
        self.budget.charge(change_cost(key));
        let pattern = match self.patterns.find(key) {
            Some(id) => id,
            None => self.add_pattern(key),
        };

        // List it with the pattern's plain subscriptions or in its queue group. `weight` is set if
        // other shards must learn of the change.
        let subscriptions = &mut self.local.subscriptions;
        let id = subscriptions.next_key();
        let is_first = self.patterns[pattern].first_plain == NONE;
        let (position, weight) = if request.queue.is_empty() {
            let next = std::mem::replace(&mut self.patterns[pattern].first_plain, id);
            let mut count_before = 0;
            if next != NONE {
                subscriptions[next].position.set_previous(id);
                let others = plain_slots(subscriptions, next);
                count_before = self.subscription_counts.join(pattern, request.slot, others) - 1;
            }
            let position = ListPosition::Plain {
                next,
                previous: NONE,
            };
            (position, weight_change(count_before, count_before + 1))
        } else {
            let (group, index) = self.local.groups.join(pattern, request.queue, id);
            let weight = self.local.groups.get(group).weight();
            if matches!(key.text, PatternText::Wildcard(_)) {
                self.subscription_counts.join_group(pattern, request.slot);
            }
            (ListPosition::Member { group, index }, Some(weight))
        };

        let inserted_id = subscriptions.insert(Subscription {
            slot: request.slot,
            sid: SmallBytes::new(request.sid),
            pattern,
            position: position.pack(),
        });
        debug_assert_eq!(inserted_id, id, "`next_key` predicts the slab's key");
        self.sid_bytes += request.sid.len();
        self.delivery_counts.reset(id);
        if user_inbox::is_qualified(request.pattern.as_bytes()) {
            self.delivery_counts.mark_user_inbox(id);
        }

        self.watches.record_change(key.layer.account(), key.bytes());
        invalidate(&mut self.cache, &mut self.epochs, key);
        if let Some(weight) = weight {
            announce(&InterestUpdate {
                layer: key.layer,
                pattern: key.bytes(),
                queue: request.queue,
                weight,
                is_first,
            });
        }
        id
    }

    /// Removes a subscription from a layer.
    pub(super) fn remove(
        &mut self,
        id: SubscriptionId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let Some(removed) = self.local.subscriptions.remove(id) else {
            return;
        };
        self.sid_bytes -= removed.sid.as_slice().len();
        self.delivery_counts.clear_limit(id);

        let Subscription { pattern, slot, .. } = removed;
        match removed.position.unpack() {
            ListPosition::Member { group, index } => {
                let groups = &mut self.local.groups;
                if let Some(moved) = groups.leave(group, index) {
                    self.local.subscriptions[moved].position = removed.position;
                }
                let queue = groups.get(group).name.clone();
                let weight = groups.get(group).weight();
                groups.remove_if_empty(group);

                self.subscription_counts.leave_group(pattern, slot);
                self.handle_pattern_change(pattern, &queue, Some(weight), announce);
            }
            ListPosition::Plain { next, previous } => {
                let subscriptions = &mut self.local.subscriptions;
                let first = &mut self.patterns[pattern].first_plain;
                match previous {
                    NONE => *first = next,
                    previous => subscriptions[previous].position.set_next(next),
                }
                if next != NONE {
                    subscriptions[next].position.set_previous(previous);
                }

                let mut remaining = 0;
                if *first != NONE {
                    let others = plain_slots(subscriptions, *first);
                    remaining = self.subscription_counts.leave(pattern, slot, others);
                }
                let weight = weight_change(remaining + 1, remaining);
                self.handle_pattern_change(pattern, b"", weight, announce);
            }
        }
    }

    /// Adds a subscription's import subscriptions and, for the inbox of a user with grants, an
    /// alias under the inbox's unqualified name.
    pub(super) fn add_imported(
        &mut self,
        id: SubscriptionId,
        request: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let accounts = Arc::clone(&self.local.accounts);
        for (import, pattern) in overlapping_imports(&accounts, request, &mut self.budget) {
            let child = self.add(self.import_key(import, &pattern), request, announce);
            let origin = Origin::Import {
                importer: request.account,
                import: Arc::clone(import),
            };
            self.local.imported.add(id, child, origin);
        }

        if let Some(alias) = user_inbox::unqualified(request.pattern.as_bytes())
            && let Some(pattern) = Pattern::new(&alias)
            && pattern.is_literal()
            && self.has_inbox_aliases(request.slot)
        {
            let key = self.patterns.key(Layer::clients(request.account), pattern);
            let child = self.add(key, request, announce);
            self.local.imported.add(id, child, Origin::Alias);
        }
    }

    /// The key in the exporting account of a pattern from [`overlapping_imports`].
    fn import_key<'p>(&self, import: &StreamImport, pattern: &'p [u8]) -> Key<'p> {
        let pattern = Pattern::new(pattern).expect("`overlapping_imports` yields valid patterns");
        self.patterns.key(Layer::importers(import.from), pattern)
    }

    fn imports_streams(&self, account: AccountId) -> bool {
        let account = self.local.accounts.get(account);
        account.is_some_and(|account| !account.stream_imports.is_empty())
    }

    /// Checks the limits for a subscription and its import subscriptions. `key` is its own pattern.
    ///
    /// Patterns announced by other shards or added by a reload are never rejected. Several shards
    /// may accept patterns concurrently without knowing of each other's, so the limits can briefly
    /// be exceeded by a factor of the number of shards.
    fn check_limits(
        &mut self,
        request: &NewSubscription<'_>,
        key: Key<'_>,
    ) -> Result<(), LimitExceeded> {
        if self.subscription_counts.duplicate_count(request.slot) >= IDENTICAL_SUBSCRIPTIONS_MAX
            && self.has_duplicate(request, key)
        {
            return Err(LimitExceeded::Duplicates);
        }
        self.check_pattern_limits(key, request.queue)?;

        if self.imports_streams(request.account) {
            let accounts = Arc::clone(&self.local.accounts);
            for (import, pattern) in overlapping_imports(&accounts, request, &mut self.budget) {
                self.check_pattern_limits(self.import_key(import, &pattern), request.queue)?;
            }
        }
        Ok(())
    }

    /// Whether the connection has another subscription with the same pattern.
    fn has_duplicate(&self, request: &NewSubscription<'_>, key: Key<'_>) -> bool {
        let Some(id) = self.patterns.find(key) else {
            return false;
        };
        if request.queue.is_empty() {
            let connections = plain_slots(&self.local.subscriptions, self.patterns[id].first_plain);
            self.subscription_counts
                .has_plain(id, request.slot, connections)
        } else {
            self.subscription_counts.is_in_group(id, request.slot)
        }
    }

    pub(super) fn check_pattern_limits(
        &mut self,
        key: Key<'_>,
        queue: &[u8],
    ) -> Result<(), LimitExceeded> {
        if !queue.is_empty()
            && let Some(id) = self.patterns.find(key)
            && self.local.groups.count(id) >= QUEUE_GROUPS_MAX
            && self.local.groups.find(id, queue).is_none()
        {
            return Err(LimitExceeded::Groups);
        }

        // A new wildcard pattern adds at most one visit per token to a walk of the trie.
        let PatternText::Wildcard(pattern) = key.text else {
            return Ok(());
        };
        if self.patterns.wildcards.visits_max(key.layer) + pattern.token_count() <= WALK_NODES_MAX
            || self.patterns.find(key).is_some()
        {
            return Ok(());
        }

        // The exact number of visits is only known after adding the pattern.
        self.budget.charge(2 * change_cost(key));
        let (before, after) = self.patterns.visits_before_after(key.layer, pattern);
        if after > WALK_NODES_MAX && after > before {
            return Err(LimitExceeded::Wildcards);
        }
        Ok(())
    }

    pub(super) fn add_pattern(&mut self, key: Key<'_>) -> PatternId {
        if key.layer.is_importers() {
            self.local.imported.pattern_added(key.layer.account());
        }
        self.remote.count_added(key.layer);
        // The wildcard patterns of clients go into the trie, whose walk finds their depth.
        if key.layer.is_links() || matches!(key.text, PatternText::Literal { .. }) {
            self.hashed_depths.record(key, &self.hasher);
        }
        self.patterns.add(key)
    }

    /// Handles a change to a pattern's subscriptions. Announces the new `weight`, if given, and
    /// removes the pattern if no subscription is left.
    pub(super) fn handle_pattern_change(
        &mut self,
        id: PatternId,
        queue: &[u8],
        weight: Option<u32>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let key = self.patterns.key_of(id);
        self.budget.charge(change_cost(key));
        self.watches.record_change(key.layer.account(), key.bytes());
        invalidate(&mut self.cache, &mut self.epochs, key);

        if let Some(weight) = weight {
            announce(&InterestUpdate {
                layer: key.layer,
                pattern: key.bytes(),
                queue,
                weight,
                // Only a link's pattern can be new here, because `add` announces new client
                // subscriptions.
                is_first: key.layer.is_links() && weight > 0,
            });
        }

        if self.patterns[id].has_plain() || self.local.groups.count(id) > 0 {
            return;
        }
        if key.layer.is_importers() {
            self.local.imported.pattern_removed(key.layer.account());
        }
        self.remote.count_removed(key.layer);
        let hash = key.hash();
        self.patterns.remove(id, hash);
    }
}

/// Invalidates the cached answers that a pattern can affect.
fn invalidate(cache: &mut Cache, epochs: &mut Epochs, key: Key<'_>) {
    let account = key.layer.account();
    match key.text {
        PatternText::Literal { bytes, hash } => cache.invalidate(account, bytes, hash),
        PatternText::Wildcard(pattern) => epochs.advance(account, pattern),
    }
}

/// The cost of adding or removing a subscription, locally or on another shard. The trie stores
/// wildcard patterns token by token.
fn change_cost(key: Key<'_>) -> usize {
    match key.text {
        PatternText::Literal { .. } => cost::SUBSCRIPTION,
        PatternText::Wildcard(pattern) => {
            cost::SUBSCRIPTION + cost::WILDCARD_TOKEN * pattern.token_count()
        }
    }
}

/// Iterates over the connections of a pattern's plain subscriptions, starting at subscription
/// `cursor`.
fn plain_slots(
    subscriptions: &Slab<Subscription>,
    mut cursor: SubscriptionId,
) -> impl Iterator<Item = Slot> + Clone {
    std::iter::from_fn(move || {
        let subscription = subscriptions.get(cursor)?;
        cursor = subscription.position.next();
        Some(subscription.slot)
    })
}

/// The weight to announce, if any, when a pattern's plain subscription count changes from `before`
/// to `after`.
fn weight_change(before: u32, after: u32) -> Option<u32> {
    let weight = announced_weight(after);
    (weight != announced_weight(before)).then_some(weight)
}

/// Yields each stream import that overlaps a subscription, with the pattern in the exporting
/// account. Charges the search to `budget`.
fn overlapping_imports<'a, 'w>(
    accounts: &'a Accounts,
    request: &NewSubscription<'w>,
    budget: &mut Budget,
) -> impl Iterator<Item = (&'a Arc<StreamImport>, Vec<u8>)> + use<'a, 'w> {
    let account = accounts.get(request.account);
    let imports = account.map_or(&[][..], |account| &account.stream_imports);
    let pattern = request.pattern;
    let cost_per_import = cost::NODE + pattern.as_bytes().len() / cost::COPIED_BYTES_PER_STEP;
    budget.charge(imports.len() * cost_per_import);

    imports.iter().filter_map(move |import| {
        let exporter_pattern = import.translate_pattern(pattern)?;
        Pattern::new(&exporter_pattern)?;
        Some((import, exporter_pattern))
    })
}
