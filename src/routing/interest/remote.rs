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
use super::linked_groups::group_of_link;
use super::patterns::Key;
use super::stream_leaders::Leaders;
use super::{Interest, InterestUpdate, Layer, LimitExceeded, LinkLayer, NONE, PatternId};
use std::hash::BuildHasher;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, ShardId, ShardSet, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::Keyed;
use trunkline_base::slab::Slab;
use trunkline_base::subject::Pattern;

/// Flag in a link's weight: its members are on leaf nodes or in other clusters. They get a message
/// only if no member in this cluster does.
pub const FAR: u32 = 1 << 31;

/// The links with plain interest in each pattern.
#[derive(Debug)]
pub(super) struct Remote {
    /// The nodes of linked lists, each a link and the index of the next node. There is one list per
    /// pattern. A list has at most one node per link on this shard.
    entries: Slab<(Slot, u32)>,
    /// The interest of other shards' links.
    pub(super) digest: Digest,
    pub(super) leaders: Leaders,
    /// The pattern count of each link layer, including the digest. `pattern_count` is the total.
    of_layers: [usize; LinkLayer::ALL.len()],
    patterns: usize,
    /// Per layer, the shards whose last link of that layer has closed. They withdraw their patterns
    /// incrementally, and those patterns are ignored in the meantime.
    deserted: [ShardSet; LinkLayer::ALL.len()],
    /// The number of patterns and queue groups announced by this shard's links, per account.
    /// `announced` is the total.
    pub(super) by_account: KeyMap<AccountId, usize>,
    pub(super) announced: usize,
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
    left: usize,
}

/// A sweep visits all patterns, so it is used only for a link that has at least `1 / SWEEP_DIVISOR`
/// of them.
const SWEPT_PART: usize = 8;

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

impl Remote {
    pub(super) fn new(hasher: Keyed) -> Remote {
        Remote {
            entries: Slab::new(),
            digest: Digest::new(hasher),
            leaders: Leaders::new(),
            of_layers: Default::default(),
            patterns: 0,
            deserted: Default::default(),
            by_account: KeyMap::new(),
            announced: 0,
        }
    }

    #[inline]
    pub(super) fn has_patterns(&self) -> bool {
        self.patterns > 0
    }

    /// The layers of links that have patterns, in any account.
    #[inline]
    pub(super) fn layers(&self) -> impl Iterator<Item = LinkLayer> + use<> {
        let all = LinkLayer::ALL.into_iter().zip(self.of_layers);
        all.filter_map(|(layer, count)| (count > 0).then_some(layer))
    }

    /// Filters out of `shards` those that no longer have links in `layer`.
    #[inline]
    pub(super) fn counting(&self, layer: Layer, shards: ShardSet) -> ShardSet {
        let deserted = layer.link_layer_index().map(|place| self.deserted[place]);
        shards.without(deserted.unwrap_or(ShardSet::EMPTY))
    }

    /// Counts a new pattern, if it is in a layer of links.
    #[inline]
    pub(super) fn count_added(&mut self, layer: Layer) {
        if let Some(place) = layer.link_layer_index() {
            self.of_layers[place] += 1;
            self.patterns += 1;
        }
    }

    #[inline]
    pub(super) fn count_removed(&mut self, layer: Layer) {
        if let Some(place) = layer.link_layer_index() {
            self.of_layers[place] -= 1;
            self.patterns -= 1;
        }
    }

    fn count_begun(&mut self, account: AccountId) {
        self.announced += 1;
        *self.by_account.get_or_default(account) += 1;
    }

    fn count_ended(&mut self, account: AccountId) {
        self.announced -= 1;
        let count = self.by_account.get_or_default(account);
        *count -= 1;
        if *count == 0 {
            self.by_account.remove(account);
        }
    }

    /// Appends the links of the list that starts at `at`.
    pub(super) fn add_links(&self, at: u32, links: &mut Vec<Slot>) {
        links.extend(self.links(at));
    }

    fn links(&self, at: u32) -> impl Iterator<Item = Slot> {
        let listed =
            std::iter::successors(self.entries.get(at), |(_, next)| self.entries.get(*next));
        listed.map(|(link, _)| *link)
    }

    /// Removes a link from the list that starts at `first`. Returns the new head.
    fn unlist(&mut self, first: u32, link: Slot) -> u32 {
        let mut before = NONE;
        let mut at = first;
        while let Some(&(listed, next)) = self.entries.get(at) {
            if listed == link {
                self.entries.remove(at);
                match self.entries.get_mut(before) {
                    Some((_, after)) => *after = next,
                    None => return next,
                }
                break;
            }
            before = at;
            at = next;
        }
        first
    }
}

impl Interest {
    /// Records whether another shard has any links of a layer.
    pub fn set_has_links(&mut self, shard: ShardId, layer: LinkLayer, has_links: bool) {
        let deserted = &mut self.remote.deserted[layer as usize];
        if deserted.contains(shard) == has_links {
            deserted.set(shard, !has_links);
            self.invalidate_all_answers();
        }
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
        self.plain.len() + self.groups.len() + self.sweep.left
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The weight that the link last announced, or 0 if none.
    pub fn weight(&self, interest: &Interest, wish: &RemoteSubscription<'_>) -> u32 {
        let Some(pattern) = interest.patterns.find(self.key_of(interest, wish)) else {
            return 0;
        };
        if wish.queue.is_empty() {
            return u32::from(has(&self.plain, interest, pattern));
        }
        let group = interest.own.groups.find(pattern, wish.queue);
        group.map_or(0, |group| self.weight_in(interest, group) & !FAR)
    }

    /// Sets a weight, and calls `announce` with the updates for other shards. Returns whether the
    /// link had a weight before.
    ///
    /// # Errors
    /// If the pattern or group would exceed a limit. Nothing is changed in that case.
    pub fn set(
        &mut self,
        interest: &mut Interest,
        wish: &RemoteSubscription<'_>,
        weight: u32,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> Result<bool, LimitExceeded> {
        let key = self.key_of(interest, wish);
        if weight > 0 {
            interest.check_one(key, wish.queue)?;
        }
        Ok(self.set_checked(interest, key, wish.queue, weight, announce))
    }

    /// Exports all of the link's interest, for [`LinkInterest::adopt`] on another shard.
    pub fn wishes(&self, interest: &Interest) -> Vec<OwnedSubscription> {
        let wish = |pattern: PatternId, queue: &[u8], weight| OwnedSubscription {
            layer: interest.patterns[pattern].layer(),
            pattern: interest.patterns[pattern].text().into(),
            queue: queue.into(),
            weight,
        };
        let plain = self.plain.keys().map(|pattern| wish(pattern, b"", 1));
        let groups = self.groups.keys().map(|id| {
            let group = interest.own.groups.get(id);
            wish(group.pattern, &group.name, self.weight_in(interest, id))
        });
        plain.chain(groups).collect()
    }

    /// Adds interest that migrated with its link from another shard. Limits are not checked,
    /// because that shard already checked them.
    pub fn adopt(
        &mut self,
        interest: &mut Interest,
        wish: &OwnedSubscription,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let pattern = Pattern::new(&wish.pattern).expect("the link's previous shard validated the pattern");
        let key = interest.patterns.key(wish.layer, pattern);
        self.set_checked(interest, key, &wish.queue, wish.weight, announce);
    }

    pub fn layer(&self) -> LinkLayer {
        self.layer
    }

    fn key_of<'w>(&self, interest: &Interest, wish: &RemoteSubscription<'w>) -> Key<'w> {
        let layer = self.layer.of(wish.account);
        interest.patterns.key(layer, wish.pattern)
    }

    fn set_checked(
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
        let (table, id) = match queue {
            b"" => (&mut self.plain, pattern),
            queue => (&mut self.groups, interest.own.groups.made(pattern, queue)),
        };
        let was_listed = has(table, interest, id);
        match (was_listed, weight > 0) {
            (false, true) => {
                table.insert(hash(interest, id), id);
                interest.remote.count_begun(key.layer.account());
            }
            (true, false) => {
                table.remove(hash(interest, id), id);
                interest.remote.count_ended(key.layer.account());
            }
            (false, false) | (true, true) => {}
        }
        if !queue.is_empty() {
            self.set_group_weight(interest, id, weight, announce);
        } else if was_listed != (weight > 0) {
            self.list(interest, id, weight > 0, announce);
        }
        was_listed
    }

    /// Performs one step of removing all of the link's interest. Returns `false` if nothing was
    /// left. The link must not announce anything after the first call.
    pub fn end_one(
        &mut self,
        interest: &mut Interest,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) -> bool {
        let count = |interest: &mut Interest, pattern: PatternId| {
            let account = interest.patterns[pattern].layer().account();
            interest.remote.count_ended(account);
        };
        let all = (interest.remote.announced).max(interest.patterns.bound() as usize);
        if !self.plain.is_empty() && self.plain.len() * SWEPT_PART >= all {
            self.sweep.left = std::mem::take(&mut self.plain).len();
        }
        if self.sweep.left > 0 {
            let pattern = self.sweep.next;
            assert!(
                pattern < interest.patterns.bound(),
                "what is left is still to come"
            );
            self.sweep.next += 1;
            let wanted = interest
                .patterns
                .get(pattern)
                .filter(|it| it.layer().is_links());
            let first = wanted.map_or(NONE, |it| it.plain);
            interest.budget.charge(price::NODE);
            if interest.remote.links(first).any(|link| link == self.link) {
                self.sweep.left -= 1;
                count(interest, pattern);
                self.list(interest, pattern, false, announce);
            }
        } else if let Some(pattern) = self.plain.pop() {
            count(interest, pattern);
            self.list(interest, pattern, false, announce);
        } else if let Some(group) = self.groups.pop() {
            let pattern = interest.own.groups.get(group).pattern;
            count(interest, pattern);
            self.set_group_weight(interest, group, 0, announce);
        } else {
            return false;
        }
        true
    }

    /// Calls `found` with the account, pattern and queue group of the link's interest, scanning
    /// pattern IDs from `from`. Scans `count` patterns, or stops early after that many groups.
    /// Returns the ID to resume from.
    pub fn describe(
        &self,
        interest: &Interest,
        from: u32,
        count: u32,
        mut found: impl FnMut(AccountId, &[u8], &[u8]),
    ) -> Option<u32> {
        let bound = interest.patterns.bound();
        let end = from.saturating_add(count);
        let mut groups = 0;
        for id in from..end.min(bound) {
            if groups >= count as usize {
                return Some(id);
            }
            groups += interest.own.groups.count(id);
            let wanted = interest.patterns.get(id);
            let Some(wanted) = wanted.filter(|wanted| wanted.layer().is_links()) else {
                continue;
            };
            let account = wanted.layer().account();
            if has(&self.plain, interest, id) {
                found(account, wanted.text(), b"");
            }
            for (group, Group { name, .. }) in interest.own.groups.of(id) {
                if self.weight_in(interest, group) > 0 {
                    found(account, wanted.text(), name);
                }
            }
        }
        (end < bound).then_some(end)
    }

    /// The link's weight in a group, including the [`FAR`] flag.
    fn weight_in(&self, interest: &Interest, group: GroupId) -> u32 {
        let mut links = interest.own.groups.get(group).links.iter();
        let own = links.find(|(link, _)| *link == self.link);
        own.map_or(0, |(_, weight)| *weight)
    }

    /// Adds the link to a pattern's list, or removes it.
    fn list(
        &self,
        interest: &mut Interest,
        pattern: PatternId,
        is_wanted: bool,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let before = interest.patterns[pattern].plain;
        let after = if is_wanted {
            interest.remote.entries.insert((self.link, before))
        } else {
            interest.remote.unlist(before, self.link)
        };
        interest.patterns[pattern].plain = after;
        let is_news = before == NONE || after == NONE;
        let weight = is_news.then_some(u32::from(is_wanted));
        interest.changed(pattern, b"", weight, announce);
    }

    fn set_group_weight(
        &self,
        interest: &mut Interest,
        group: GroupId,
        weight: u32,
        announce: &mut impl FnMut(&InterestUpdate<'_>),
    ) {
        let groups = &mut interest.own.groups;
        groups.set_linked(group, self.link, weight);
        let pattern = groups.get(group).pattern;
        let name = group_of_link(&groups.get(group).name, self.link);
        groups.drop_if_empty(group);
        interest.changed(pattern, &name, Some(weight), announce);
    }
}

fn hash(interest: &Interest, id: u32) -> u64 {
    interest.hasher.hash_one(id)
}

fn has(table: &KeyTable, interest: &Interest, id: u32) -> bool {
    let found = table.find(hash(interest, id), |other| other == id);
    found.is_some()
}
