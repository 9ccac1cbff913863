//! The interest of other servers, kept on the shard that owns the link (connection) to them. *Off
//! the hot path.*
//!
//! Their patterns are stored in the link layers, apart from the patterns of clients. Other shards
//! see such a pattern as this shard's interest: they forward one copy, and this shard sends it on
//! to the links. Those shards store most of these patterns only as hashes (`digest`). Queue groups
//! are announced per link (`linked_groups`).
//!
//! Invariants
//! - A link is listed once per pattern or queue group, with the weight that it last announced. A
//!   weight is only a count of queue group members, and is never expanded into members.
//! - The limits on queue groups and wildcards are the same as for clients.

use super::digest::Digest;
use super::groups::{Group, GroupId};
use super::linked_groups::link_group_name;
use super::patterns::Key;
use super::stream_leaders::Leaders;
use super::{Interest, InterestUpdate, Layer, LimitExceeded, LinkLayer, NONE, PatternId};
use std::hash::BuildHasher;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, ShardId, ShardSet, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;
use trunkline_base::subject::Pattern;

/// Flag in a link's weight: its members are on leaf nodes or in other clusters. They get a message
/// only if no member in this cluster does.
pub const FAR: u32 = 1 << 31;

/// The links with plain interest in each pattern.
#[derive(Debug)]
pub(super) struct RemoteInterest {
    /// The nodes of linked lists. There is one list per pattern, with at most one node per link on
    /// this shard.
    entries: Slab<LinkNode>,
    /// The interest of other shards' links.
    pub(super) digest: Digest,
    pub(super) leaders: Leaders,
    /// The pattern count of each link layer, including the digest. `pattern_count` is the total.
    layer_counts: [usize; LinkLayer::ALL.len()],
    pattern_count: usize,
    /// Per layer, the shards whose last link of that layer has closed. They withdraw their patterns
    /// incrementally, and those patterns are ignored in the meantime.
    linkless_shards: [ShardSet; LinkLayer::ALL.len()],
    /// The number of patterns and queue groups announced by this shard's links, per account.
    /// `announced_count` is the total.
    pub(super) by_account: KeyMap<AccountId, usize>,
    pub(super) announced_count: usize,
}

#[derive(Clone, Copy, Debug)]
struct LinkNode {
    link: Slot,
    /// The next node of the pattern's list, or `NONE`.
    next: u32,
}

/// The patterns and queue groups that one link has announced.
#[derive(Debug)]
pub struct LinkInterest {
    link: Slot,
    layer: LinkLayer,
    plain: KeyTable,
    groups: KeyTable,
    /// Replaces `plain` while a very large number of patterns is being removed.
    sweep: Sweep,
}

/// Removes a link's patterns in order of ID, which is their order in memory. In hash table order,
/// each would cost several cache misses.
#[derive(Debug, Default)]
struct Sweep {
    next: PatternId,
    remaining: usize,
}

/// A sweep visits all patterns, so it is used only for a link that has at least `1 / SWEEP_DIVISOR`
/// of them.
const SWEEP_DIVISOR: usize = 8;

/// A pattern, with an optional queue group, to which another server subscribes.
#[derive(Clone, Copy, Debug)]
pub struct RemoteSubscription<'a> {
    pub account: AccountId,
    pub pattern: Pattern<'a>,
    /// Empty for plain subscriptions.
    pub queue: &'a [u8],
}

/// A [`RemoteSubscription`] and its weight, in transit to another shard.
#[derive(Clone, Debug)]
pub struct OwnedSubscription {
    pub layer: Layer,
    pub pattern: Box<[u8]>,
    pub queue: Box<[u8]>,
    pub weight: u32,
}

impl RemoteInterest {
    pub(super) fn new(hasher: KeyedHasher) -> RemoteInterest {
        RemoteInterest {
            entries: Slab::new(),
            digest: Digest::new(hasher),
            leaders: Leaders::new(),
            layer_counts: Default::default(),
            pattern_count: 0,
            linkless_shards: Default::default(),
            by_account: KeyMap::new(),
            announced_count: 0,
        }
    }

    #[inline]
    pub(super) fn has_patterns(&self) -> bool {
        self.pattern_count > 0
    }

    /// The layers of links that have patterns, in any account.
    #[inline]
    pub(super) fn layers(&self) -> impl Iterator<Item = LinkLayer> + use<> {
        let counts = LinkLayer::ALL.into_iter().zip(self.layer_counts);
        counts.filter_map(|(layer, count)| (count > 0).then_some(layer))
    }

    /// Filters out of `shards` those that no longer have links in `layer`.
    #[inline]
    pub(super) fn retain_linked(&self, layer: Layer, shards: ShardSet) -> ShardSet {
        match layer.link_layer_index() {
            Some(index) => shards.without(self.linkless_shards[index]),
            None => shards,
        }
    }

    /// Counts a new pattern, if it is in a layer of links.
    #[inline]
    pub(super) fn count_added(&mut self, layer: Layer) {
        if let Some(index) = layer.link_layer_index() {
            self.layer_counts[index] += 1;
            self.pattern_count += 1;
        }
    }

    #[inline]
    pub(super) fn count_removed(&mut self, layer: Layer) {
        if let Some(index) = layer.link_layer_index() {
            self.layer_counts[index] -= 1;
            self.pattern_count -= 1;
        }
    }

    fn count_announced(&mut self, account: AccountId) {
        self.announced_count += 1;
        *self.by_account.get_or_default(account) += 1;
    }

    fn count_withdrawn(&mut self, account: AccountId) {
        self.announced_count -= 1;
        let count = self.by_account.get_or_default(account);
        *count -= 1;
        if *count == 0 {
            self.by_account.remove(account);
        }
    }

    /// The links of the list that starts at `first`.
    pub(super) fn links(&self, first: u32) -> impl Iterator<Item = Slot> {
        std::iter::successors(self.entries.get(first), |node| self.entries.get(node.next))
            .map(|node| node.link)
    }

    /// Removes a link from the list that starts at `first`. Returns the new head.
    fn unlink(&mut self, first: u32, link: Slot) -> u32 {
        let mut previous = NONE;
        let mut cursor = first;
        while let Some(&node) = self.entries.get(cursor) {
            if node.link == link {
                self.entries.remove(cursor);
                match self.entries.get_mut(previous) {
                    Some(previous) => previous.next = node.next,
                    None => return node.next,
                }
                break;
            }
            previous = cursor;
            cursor = node.next;
        }
        first
    }
}

impl Interest {
    /// Records whether another shard has any links of a layer.
    pub fn set_has_links(&mut self, shard: ShardId, layer: LinkLayer, has_links: bool) {
        let linkless_shards = &mut self.remote.linkless_shards[layer as usize];
        if linkless_shards.contains(shard) == has_links {
            linkless_shards.set(shard, !has_links);
            self.invalidate_all_answers();
        }
    }

    /// Counts that a link has withdrawn its plain interest in `pattern`, or one of its groups.
    fn count_withdrawn_from(&mut self, pattern: PatternId) {
        let account = self.patterns[pattern].layer().account();
        self.remote.count_withdrawn(account);
    }
}

impl LinkInterest {
    pub fn new(link: Slot, layer: LinkLayer) -> LinkInterest {
        LinkInterest {
            link,
            layer,
            plain: KeyTable::new(),
            groups: KeyTable::new(),
            sweep: Sweep::default(),
        }
    }

    /// The number of patterns and queue groups.
    pub fn len(&self) -> usize {
        self.plain.len() + self.groups.len() + self.sweep.remaining
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The weight that the link last announced, or 0 if none.
    pub fn weight(&self, interest: &Interest, subscription: &RemoteSubscription<'_>) -> u32 {
        let Some(pattern) = interest.patterns.find(self.key_of(interest, subscription)) else {
            return 0;
        };
        if subscription.queue.is_empty() {
            return u32::from(contains_id(&self.plain, interest, pattern));
        }
        let group = interest.local.groups.find(pattern, subscription.queue);
        group.map_or(0, |group| self.weight_in(interest, group) & !FAR)
    }

    /// Sets a weight, and calls `announce` with the updates for other shards. Returns whether the
    /// link had a weight before.
    ///
    /// # Errors
    /// If the pattern or group would exceed a limit. Nothing is changed in that case.
    pub fn set_weight(
        &mut self,
        interest: &mut Interest,
        subscription: &RemoteSubscription<'_>,
        weight: u32,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> Result<bool, LimitExceeded> {
        let key = self.key_of(interest, subscription);
        if weight > 0 {
            interest.check_pattern_limits(key, subscription.queue)?;
        }
        Ok(self.set_within_limits(interest, key, subscription.queue, weight, announce))
    }

    /// Exports all of the link's interest, for [`LinkInterest::adopt`] on another shard.
    pub fn export(&self, interest: &Interest) -> Vec<OwnedSubscription> {
        let to_owned = |pattern: PatternId, queue: &[u8], weight| OwnedSubscription {
            layer: interest.patterns[pattern].layer(),
            pattern: interest.patterns[pattern].text().into(),
            queue: queue.into(),
            weight,
        };
        let plain = self.plain.keys().map(|pattern| to_owned(pattern, b"", 1));
        let groups = self.groups.keys().map(|id| {
            let group = interest.local.groups.get(id);
            to_owned(group.pattern, &group.name, self.weight_in(interest, id))
        });
        plain.chain(groups).collect()
    }

    /// Adds interest that migrated with its link from another shard. Limits are not checked,
    /// because that shard already checked them.
    pub fn adopt(
        &mut self,
        interest: &mut Interest,
        subscription: &OwnedSubscription,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let pattern = Pattern::new(&subscription.pattern)
            .expect("the link's previous shard validated the pattern");
        let key = interest.patterns.key(subscription.layer, pattern);
        let queue = &subscription.queue;
        self.set_within_limits(interest, key, queue, subscription.weight, announce);
    }

    pub fn layer(&self) -> LinkLayer {
        self.layer
    }

    fn key_of<'w>(&self, interest: &Interest, subscription: &RemoteSubscription<'w>) -> Key<'w> {
        let layer = self.layer.layer(subscription.account);
        interest.patterns.key(layer, subscription.pattern)
    }

    fn set_within_limits(
        &mut self,
        interest: &mut Interest,
        key: Key<'_>,
        queue: &[u8],
        weight: u32,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> bool {
        let pattern = match interest.patterns.find(key) {
            Some(pattern) => pattern,
            None if weight == 0 => return false,
            None => interest.add_pattern(key),
        };

        // Update this link's own table of patterns or of groups.
        let (table, id) = if queue.is_empty() {
            (&mut self.plain, pattern)
        } else {
            let group = interest.local.groups.get_or_create(pattern, queue);
            (&mut self.groups, group)
        };
        let was_listed = contains_id(table, interest, id);
        match (was_listed, weight > 0) {
            (false, true) => {
                table.insert(hash(interest, id), id);
                interest.remote.count_announced(key.layer.account());
            }
            (true, false) => {
                table.remove(hash(interest, id), id);
                interest.remote.count_withdrawn(key.layer.account());
            }
            (false, false) | (true, true) => {}
        }

        // Update the shard's index, which also notifies the other shards.
        if !queue.is_empty() {
            self.set_group_weight(interest, id, weight, announce);
        } else if was_listed != (weight > 0) {
            self.set_listed(interest, id, weight > 0, announce);
        }
        was_listed
    }

    /// Performs one step of removing all of the link's interest. Returns `false` if nothing was
    /// left. The link must not announce anything after the first call.
    pub fn remove_next(
        &mut self,
        interest: &mut Interest,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> bool {
        let total = interest
            .remote
            .announced_count
            .max(interest.patterns.id_bound() as usize);
        if !self.plain.is_empty() && self.plain.len() * SWEEP_DIVISOR >= total {
            self.sweep.remaining = std::mem::take(&mut self.plain).len();
        }

        if self.sweep.remaining > 0 {
            if let Some(pattern) = self.advance_sweep(interest) {
                interest.count_withdrawn_from(pattern);
                self.set_listed(interest, pattern, false, announce);
            }
        } else if let Some(pattern) = self.plain.pop() {
            interest.count_withdrawn_from(pattern);
            self.set_listed(interest, pattern, false, announce);
        } else if let Some(group) = self.groups.pop() {
            interest.count_withdrawn_from(interest.local.groups.get(group).pattern);
            self.set_group_weight(interest, group, 0, announce);
        } else {
            return false;
        }
        true
    }

    /// Visits the sweep's next pattern. Returns it if this link has plain interest in it.
    fn advance_sweep(&mut self, interest: &mut Interest) -> Option<PatternId> {
        let pattern = self.sweep.next;
        assert!(
            pattern < interest.patterns.id_bound(),
            "the remaining patterns are ahead of the sweep"
        );
        self.sweep.next += 1;
        interest.budget.charge(cost::NODE);

        let entry = interest.patterns.get(pattern)?;
        if !entry.layer().is_links()
            || !interest
                .remote
                .links(entry.first_plain)
                .any(|link| link == self.link)
        {
            return None;
        }
        self.sweep.remaining -= 1;
        Some(pattern)
    }

    /// Calls `on_entry` with the account, pattern and queue group of the link's interest, scanning
    /// pattern IDs from `from`. Scans `count` patterns, or stops early after that many groups.
    /// Returns the ID to resume from.
    pub fn scan(
        &self,
        interest: &Interest,
        from: u32,
        count: u32,
        mut on_entry: impl FnMut(AccountId, &[u8], &[u8]),
    ) -> Option<u32> {
        let bound = interest.patterns.id_bound();
        let end = from.saturating_add(count);
        let mut groups = 0;

        for id in from..end.min(bound) {
            if groups >= count as usize {
                return Some(id);
            }
            groups += interest.local.groups.count(id);

            let entry = interest.patterns.get(id);
            let Some(entry) = entry.filter(|entry| entry.layer().is_links()) else {
                continue;
            };
            let account = entry.layer().account();
            if contains_id(&self.plain, interest, id) {
                on_entry(account, entry.text(), b"");
            }
            for (group, Group { name, .. }) in interest.local.groups.for_pattern(id) {
                if self.weight_in(interest, group) > 0 {
                    on_entry(account, entry.text(), name);
                }
            }
        }
        (end < bound).then_some(end)
    }

    /// The link's weight in a group, including the [`FAR`] flag.
    fn weight_in(&self, interest: &Interest, group: GroupId) -> u32 {
        let mut links = interest.local.groups.get(group).links.iter();
        let entry = links.find(|(link, _)| *link == self.link);
        entry.map_or(0, |(_, weight)| *weight)
    }

    /// Adds the link to a pattern's list, or removes it.
    fn set_listed(
        &self,
        interest: &mut Interest,
        pattern: PatternId,
        has_interest: bool,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let old_head = interest.patterns[pattern].first_plain;
        let new_head = if has_interest {
            interest.remote.entries.insert(LinkNode {
                link: self.link,
                next: old_head,
            })
        } else {
            interest.remote.unlink(old_head, self.link)
        };
        interest.patterns[pattern].first_plain = new_head;

        let should_announce = old_head == NONE || new_head == NONE;
        let weight = should_announce.then_some(u32::from(has_interest));
        interest.handle_pattern_change(pattern, b"", weight, announce);
    }

    fn set_group_weight(
        &self,
        interest: &mut Interest,
        group: GroupId,
        weight: u32,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let groups = &mut interest.local.groups;
        groups.set_link_weight(group, self.link, weight);
        let pattern = groups.get(group).pattern;
        let name = link_group_name(&groups.get(group).name, self.link);
        groups.remove_if_empty(group);
        interest.handle_pattern_change(pattern, &name, Some(weight), announce);
    }
}

fn hash(interest: &Interest, id: u32) -> u64 {
    interest.hasher.hash_one(id)
}

fn contains_id(table: &KeyTable, interest: &Interest, id: u32) -> bool {
    let entry = table.find(hash(interest, id), |other| other == id);
    entry.is_some()
}
