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
use super::patterns::{Key, Text};
use super::prefixed::Prefixed;
use super::space::Layer;
use super::subscribers::{ListPosition, Subscription};
use super::subscription_counts::announced;
use super::{Interest, NONE, PatternId, SubscriptionId};
use crate::account::{Accounts, StreamImport};
use std::sync::Arc;
use trunkline_base::budget::{Budget, price};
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
    Twins,
    /// Lookups would have to visit more than [`WALK_NODES_MAX`] trie nodes.
    Wildcards,
}

impl Interest {
    /// Adds a local subscription, and calls `announce` with the updates for other shards.
    pub fn subscribe(
        &mut self,
        wish: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> Result<SubscriptionId, LimitExceeded> {
        let key = self.patterns.key(Layer::own(wish.account), wish.pattern);
        self.check(wish, key)?;
        Ok(self.subscribe_checked(key, wish, announce))
    }

    /// Adds a subscription whose connection migrated from another shard. Limits are not checked:
    /// that shard already checked them, and still announces the same pattern.
    pub fn subscribe_moved(
        &mut self,
        wish: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> SubscriptionId {
        let key = self.patterns.key(Layer::own(wish.account), wish.pattern);
        self.subscribe_checked(key, wish, announce)
    }

    fn subscribe_checked(
        &mut self,
        key: Key<'_>,
        wish: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> SubscriptionId {
        let id = self.add(key, wish, announce);
        if self.imports_streams(wish.account) || self.delivery_counts.is_user_inbox(id) {
            self.add_imported(id, wish, announce);
        }
        self.count_subscribed(wish.account);
        id
    }

    /// Removes a local subscription and its import subscriptions.
    pub fn unsubscribe(
        &mut self,
        id: SubscriptionId,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        for import_subscription in self.own.imported.take_of(id) {
            self.remove(import_subscription, announce);
        }
        self.count_unsubscribed(id);
        self.remove(id, announce);
    }

    /// Applies an interest update from another shard.
    pub fn apply_peer_update(&mut self, peer: ShardId, wants: &InterestUpdate<'_>) {
        let layer = wants.layer;
        let queue = wants.queue;
        let weight = wants.weight;
        if layer.is_links() && !queue.is_empty() {
            return self.apply_peer_link_update(peer, wants);
        }
        let pattern = Pattern::new(wants.pattern).expect("other shards announce only valid patterns");
        let key = self.patterns.key(layer, pattern);
        if layer.is_links()
            && let Some(prefixed) = Prefixed::new(pattern)
        {
            // Ignore an update in which a removal and an addition were coalesced, because they
            // cancel out.
            if wants.is_first == (weight > 0) {
                self.digest(peer, key, prefixed, weight > 0);
            }
            return;
        }
        let found = self.patterns.find(key);
        let is_named = |id: PatternId| self.patterns[id].shards.contains(peer);
        if queue.is_empty() && !found.is_some_and(is_named) && self.keeps_hashed(peer, key, wants) {
            return;
        }
        let id = match found {
            Some(id) => id,
            None if weight == 0 => return,
            None => self.add_pattern(key),
        };
        if queue.is_empty() {
            let shards = &mut self.patterns[id].shards;
            if weight > 0 {
                shards.insert(peer);
            } else {
                shards.remove(peer);
            }
            self.subscription_counts.set_elsewhere(id, peer, weight);
        } else {
            self.own.groups.set_elsewhere(id, queue, peer, weight);
        }
        self.changed(id, b"", None, &mut |_| {});
    }

    /// Records that another shard's links gained or lost interest in a pattern.
    #[inline(never)]
    fn digest(&mut self, peer: ShardId, key: Key<'_>, pattern: Prefixed<'_>, is_wanted: bool) {
        if is_wanted {
            self.remote.digest.add(key.layer, pattern, peer);
            self.remote.count_added(key.layer);
        } else if self.remote.digest.remove(key.layer, pattern, peer) {
            self.remote.count_removed(key.layer);
        }
        self.hashes_changed(key);
    }

    /// Tries to record another shard's plain subscriptions by hash alone, if `patterns` has no
    /// entry for that shard. Returns `true` if no entry is needed.
    fn keeps_hashed(&mut self, peer: ShardId, key: Key<'_>, wants: &InterestUpdate<'_>) -> bool {
        let Some(hashed) = &mut self.hashed else {
            return false;
        };
        let is_kept = match (wants.is_first, wants.weight) {
            (true, _) if hashed.is_ending => false,
            (false, weight) if hashed.is_ending => {
                hashed.remove(key, peer);
                weight == 0
            }
            (true, 0) | (false, 1) => return true,
            (true, 1) => hashed.add(key, peer),
            (true, _) => false,
            (false, weight) => {
                hashed.remove(key, peer);
                weight == 0
            }
        };
        if is_kept {
            self.hashes_changed(key);
        }
        is_kept
    }

    fn hashes_changed(&mut self, key: Key<'_>) {
        self.hashed_depths.note(key, &self.hasher);
        self.budget
            .charge(price::LOOK_UP + key.bytes().len() / price::SUBJECT_BYTES);
        self.watches.note(key.layer.account(), key.bytes());
        invalidate(&mut self.cache, &mut self.epochs, key);
    }

    /// Adds a subscription to a layer.
    pub(super) fn add(
        &mut self,
        key: Key<'_>,
        wish: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> SubscriptionId {
        self.budget.charge(change_cost(key));
        let pattern = match self.patterns.find(key) {
            Some(id) => id,
            None => self.add_pattern(key),
        };
        let subscriptions = &mut self.own.subscriptions;
        let id = subscriptions.next_key();
        let is_first = self.patterns[pattern].plain == NONE;
        let (position, weight) = if wish.queue.is_empty() {
            let next = std::mem::replace(&mut self.patterns[pattern].plain, id);
            let mut before = 0;
            if next != NONE {
                subscriptions[next].position.set_previous(id);
                let others = slots(subscriptions, next);
                before = self.subscription_counts.join(pattern, wish.slot, others) - 1;
            }
            let previous = NONE;
            let position = ListPosition::Plain { next, previous };
            (position, change_of(before, before + 1))
        } else {
            let (group, index) = self.own.groups.join(pattern, wish.queue, id);
            let weight = self.own.groups.get(group).weight();
            if matches!(key.text, Text::Wildcard(_)) {
                self.subscription_counts.join_group(pattern, wish.slot);
            }
            (ListPosition::Member { group, index }, Some(weight))
        };
        let given = subscriptions.insert(Subscription {
            slot: wish.slot,
            sid: SmallBytes::new(wish.sid),
            pattern,
            position: position.pack(),
        });
        debug_assert_eq!(given, id, "the slab has foretold it");
        self.delivery_counts.begin(id);
        if user_inbox::is_qualified(wish.pattern.as_bytes()) {
            self.delivery_counts.mark_user_inbox(id);
        }
        self.watches.note(key.layer.account(), key.bytes());
        invalidate(&mut self.cache, &mut self.epochs, key);
        if let Some(weight) = weight {
            announce(&InterestUpdate {
                layer: key.layer,
                pattern: key.bytes(),
                queue: wish.queue,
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
        let Some(gone) = self.own.subscriptions.remove(id) else {
            return;
        };
        self.delivery_counts.end(id);
        let subscriptions = &mut self.own.subscriptions;
        match gone.position.unpack() {
            ListPosition::Member { group, index } => {
                let groups = &mut self.own.groups;
                if let Some(moved) = groups.leave(group, index) {
                    subscriptions[moved].position = gone.position;
                }
                let queue = groups.get(group).name.clone();
                let weight = groups.get(group).weight();
                groups.drop_if_empty(group);
                self.subscription_counts
                    .leave_group(gone.pattern, gone.slot);
                self.changed(gone.pattern, &queue, Some(weight), announce);
            }
            ListPosition::Plain { next, previous } => {
                let first = &mut self.patterns[gone.pattern].plain;
                match previous {
                    NONE => *first = next,
                    previous => subscriptions[previous].position.set_next(next),
                }
                if next != NONE {
                    subscriptions[next].position.set_previous(previous);
                }
                let mut left = 0;
                if *first != NONE {
                    let others = slots(subscriptions, *first);
                    left = self
                        .subscription_counts
                        .leave(gone.pattern, gone.slot, others);
                }
                self.changed(gone.pattern, b"", change_of(left + 1, left), announce);
            }
        }
    }

    /// Adds a subscription's import subscriptions and, for the inbox of a user with grants, an
    /// alias under the inbox's unqualified name.
    pub(super) fn add_imported(
        &mut self,
        id: SubscriptionId,
        wish: &NewSubscription<'_>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let accounts = Arc::clone(&self.own.accounts);
        for (import, layer, theirs) in imported_of(&accounts, wish, &mut self.budget) {
            let pattern = Pattern::new(&theirs).expect("`overlapping_imports` yields only valid patterns");
            let import_subscription = self.add(self.patterns.key(layer, pattern), wish, announce);
            let import = Arc::clone(import);
            self.own
                .imported
                .add(id, import_subscription, Some((wish.account, import)));
        }
        if let Some(alias) = user_inbox::unqualified(wish.pattern.as_bytes())
            && let Some(pattern) = Pattern::new(&alias).filter(|it| it.is_literal())
            && self.own.delivery_permissions.may_share_consumers(wish.slot)
        {
            let import_subscription = self.add(
                self.patterns.key(Layer::own(wish.account), pattern),
                wish,
                announce,
            );
            self.own.imported.add(id, import_subscription, None);
        }
    }

    fn imports_streams(&self, account: AccountId) -> bool {
        let account = self.own.accounts.get(account);
        account.is_some_and(|account| !account.streams.is_empty())
    }

    /// Checks the limits for a subscription and its import subscriptions. `key` is its own pattern.
    ///
    /// Patterns announced by other shards or added by a reload are never rejected. Several shards
    /// may accept patterns concurrently without knowing of each other's, so the limits can briefly
    /// be exceeded by a factor of the number of shards.
    fn check(&mut self, wish: &NewSubscription<'_>, key: Key<'_>) -> Result<(), LimitExceeded> {
        if self.subscription_counts.twins_of(wish.slot) >= IDENTICAL_SUBSCRIPTIONS_MAX
            && self.has_twin(wish, key)
        {
            return Err(LimitExceeded::Twins);
        }
        self.check_one(key, wish.queue)?;
        if !self.imports_streams(wish.account) {
            return Ok(());
        }
        let accounts = Arc::clone(&self.own.accounts);
        for (_, layer, theirs) in imported_of(&accounts, wish, &mut self.budget) {
            let pattern = Pattern::new(&theirs).expect("`overlapping_imports` yields only valid patterns");
            self.check_one(self.patterns.key(layer, pattern), wish.queue)?;
        }
        Ok(())
    }

    /// Whether the connection has another subscription with the same pattern.
    fn has_twin(&self, wish: &NewSubscription<'_>, key: Key<'_>) -> bool {
        let Some(id) = self.patterns.find(key) else {
            return false;
        };
        if wish.queue.is_empty() {
            let all = slots(&self.own.subscriptions, self.patterns[id].plain);
            self.subscription_counts.has(id, wish.slot, all)
        } else {
            self.subscription_counts.is_in_group(id, wish.slot)
        }
    }

    pub(super) fn check_one(&mut self, key: Key<'_>, queue: &[u8]) -> Result<(), LimitExceeded> {
        if !queue.is_empty() {
            self.check_groups(key, queue)?;
        }
        let Text::Wildcard(pattern) = key.text else {
            return Ok(());
        };
        if self.patterns.visits_max(key.layer) + pattern.token_count() <= WALK_NODES_MAX
            || self.patterns.find(key).is_some()
        {
            return Ok(());
        }
        // The exact number of visits is only known after adding the pattern.
        self.budget.charge(2 * change_cost(key));
        let (before, after) = self.patterns.visits_with(key.layer, pattern);
        if after > WALK_NODES_MAX && after > before {
            return Err(LimitExceeded::Wildcards);
        }
        Ok(())
    }

    fn check_groups(&self, key: Key<'_>, queue: &[u8]) -> Result<(), LimitExceeded> {
        let groups = &self.own.groups;
        match self.patterns.find(key) {
            Some(id) if groups.count(id) < QUEUE_GROUPS_MAX => Ok(()),
            Some(id) if groups.find(id, queue).is_none() => Err(LimitExceeded::Groups),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn add_pattern(&mut self, key: Key<'_>) -> PatternId {
        if key.layer.is_importers() {
            self.own.imported.pattern_added(key.layer.account());
        }
        self.remote.count_added(key.layer);
        self.hashed_depths.note(key, &self.hasher);
        self.patterns.add(key)
    }

    /// Handles a change to a pattern's subscriptions. Announces the new `weight`, if given, and
    /// removes the pattern if no subscription is left.
    pub(super) fn changed(
        &mut self,
        id: PatternId,
        queue: &[u8],
        weight: Option<u32>,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let key = self.patterns.key_of(id);
        self.budget.charge(change_cost(key));
        self.watches.note(key.layer.account(), key.bytes());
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
        let wanted = &self.patterns[id];
        if wanted.plain != NONE || !wanted.shards.is_empty() || self.own.groups.count(id) > 0 {
            return;
        }
        if key.layer.is_importers() {
            self.own.imported.pattern_removed(key.layer.account());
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
        Text::Literal { bytes, hash } => cache.invalidate(account, bytes, hash),
        Text::Wildcard(pattern) => epochs.advance(account, pattern),
    }
}

/// The cost of adding or removing a subscription, locally or on another shard. The trie stores
/// wildcard patterns token by token.
fn change_cost(key: Key<'_>) -> usize {
    match key.text {
        Text::Literal { .. } => price::SUBSCRIPTION,
        Text::Wildcard(pattern) => {
            price::SUBSCRIPTION + price::WILDCARD_TOKEN * pattern.token_count()
        }
    }
}

/// Iterates over the connections of a pattern's plain subscriptions, starting at subscription `at`.
fn slots(
    subscriptions: &Slab<Subscription>,
    mut at: SubscriptionId,
) -> impl Iterator<Item = Slot> + Clone {
    std::iter::from_fn(move || {
        let subscription = subscriptions.get(at)?;
        at = subscription.position.next();
        Some(subscription.slot)
    })
}

/// The weight to announce, if any, when a pattern's plain subscription count changes from `before`
/// to `now`.
fn change_of(before: u32, now: u32) -> Option<u32> {
    let told = announced(now);
    (told != announced(before)).then_some(told)
}

/// Yields a subscription's import subscriptions: for each overlapping stream import, the layer and
/// the pattern in the exporting account. Charges the search to `budget`.
fn imported_of<'a, 'w>(
    accounts: &'a Accounts,
    wish: &NewSubscription<'w>,
    budget: &mut Budget,
) -> impl Iterator<Item = (&'a Arc<StreamImport>, Layer, Vec<u8>)> + use<'a, 'w> {
    let streams = accounts.get(wish.account).map(|account| &account.streams);
    let pattern = wish.pattern;
    let each = price::NODE + pattern.as_bytes().len() / price::COPIED;
    budget.charge(streams.map_or(0, Vec::len) * each);
    let imports = streams.into_iter().flatten();
    imports.filter_map(move |import| {
        let theirs = import.pattern_there(pattern)?;
        Pattern::new(&theirs)?;
        Some((import, Layer::importers(import.from), theirs))
    })
}
