//! Queue groups, by pattern. Most patterns have none, so groups are stored apart from the pattern's
//! entry. A *weight* is a member count, and a *link* is a connection to another server.
//!
//! Joining, leaving and looking up a group by name take constant time. One client may have many
//! thousands of groups or members, and the shard's other clients wait while its subscriptions are
//! removed.

use super::{LinkLocation, PatternId, SubscriptionId};
use std::hash::BuildHasher;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::key_table::KeyTable;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::slab::Slab;

/// Identifies one pattern's queue group. Valid while the group has members.
pub(super) type GroupId = u32;

/// Queue groups by pattern.
#[derive(Debug)]
pub(super) struct Groups {
    groups: Slab<Group>,
    by_pattern: KeyMap<PatternId, Vec<GroupId>>,
    /// An index by pattern and group name.
    by_name: KeyTable,
    name_bytes: usize,
    hasher: KeyedHasher,
}

/// The members of a queue group that subscribe to the same pattern.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) name: Box<[u8]>,
    pub(super) members: Vec<SubscriptionId>,
    /// The member count of each other shard.
    pub(super) peer_weights: Vec<(ShardId, u32)>,
    /// The member count behind each link on this shard.
    pub(super) links: Vec<(Slot, u32)>,
    /// The member count behind each link on other shards.
    pub(super) peer_links: Vec<(LinkLocation, u32)>,
    pub(super) pattern: PatternId,
    /// The group's index in its pattern's list of groups.
    index: usize,
}

impl Groups {
    pub(super) fn new(seed: u64) -> Groups {
        Groups {
            groups: Slab::new(),
            by_pattern: KeyMap::new(),
            by_name: KeyTable::new(),
            name_bytes: 0,
            hasher: KeyedHasher::with_seed(seed),
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.by_pattern.is_empty() && self.by_name.is_empty()
    }

    /// An estimate of the memory for all groups, with their entries in the indexes.
    #[inline]
    pub(super) fn memory_bytes(&self) -> usize {
        const INDEX_BYTES: usize = 100;
        self.groups.len() * (size_of::<Group>() + INDEX_BYTES) + self.name_bytes
    }

    /// The groups of a pattern.
    pub(super) fn for_pattern(
        &self,
        pattern: PatternId,
    ) -> impl Iterator<Item = (GroupId, &Group)> {
        self.ids_of(pattern)
            .iter()
            .map(|id| (*id, &self.groups[*id]))
    }

    pub(super) fn ids_of(&self, pattern: PatternId) -> &[GroupId] {
        self.by_pattern.get(pattern).map_or(&[], Vec::as_slice)
    }

    pub(super) fn count(&self, pattern: PatternId) -> usize {
        self.by_pattern.get(pattern).map_or(0, Vec::len)
    }

    pub(super) fn get(&self, id: GroupId) -> &Group {
        &self.groups[id]
    }

    pub(super) fn find(&self, pattern: PatternId, name: &[u8]) -> Option<GroupId> {
        self.by_name.find(self.hash(pattern, name), |id| {
            let group = &self.groups[id];
            group.pattern == pattern && *group.name == *name
        })
    }

    /// Adds a member, creating the group if needed. Returns the group and the member's index in it.
    pub(super) fn join(
        &mut self,
        pattern: PatternId,
        name: &[u8],
        member: SubscriptionId,
    ) -> (GroupId, u32) {
        let id = self.get_or_create(pattern, name);
        let members = &mut self.groups[id].members;
        members.push(member);
        (id, to_u32(members.len() - 1))
    }

    /// Removes a member. Returns the member that was moved into its index, if any.
    pub(super) fn leave(&mut self, id: GroupId, index: u32) -> Option<SubscriptionId> {
        let members = &mut self.groups[id].members;
        members.swap_remove(index as usize);
        shrink(members);
        members.get(index as usize).copied()
    }

    /// Sets the member count of another shard.
    pub(super) fn set_peer_weight(
        &mut self,
        pattern: PatternId,
        name: &[u8],
        peer: ShardId,
        weight: u32,
    ) {
        let id = match self.find(pattern, name) {
            Some(id) => id,
            None if weight == 0 => return,
            None => self.get_or_create(pattern, name),
        };
        set_weight(&mut self.groups[id].peer_weights, peer, weight);
        self.remove_if_empty(id);
    }

    /// Sets the member count behind a link on this shard.
    pub(super) fn set_link_weight(&mut self, id: GroupId, link: Slot, weight: u32) {
        set_weight(&mut self.groups[id].links, link, weight);
    }

    /// Sets the member count behind a link on another shard.
    pub(super) fn set_peer_link_weight(&mut self, id: GroupId, link: LinkLocation, weight: u32) {
        set_weight(&mut self.groups[id].peer_links, link, weight);
    }

    /// Removes a group if it has no members on any shard or link.
    pub(super) fn remove_if_empty(&mut self, id: GroupId) {
        let group = &self.groups[id];
        let has_links = !group.links.is_empty() || !group.peer_links.is_empty();
        if !group.members.is_empty() || !group.peer_weights.is_empty() || has_links {
            return;
        }

        let pattern = group.pattern;
        let index = group.index;
        self.by_name.remove(self.hash(pattern, &group.name), id);
        self.name_bytes -= group.name.len();
        self.groups.remove(id);

        // Remove it from its pattern's list, whose last group takes its index.
        let Some(ids) = self.by_pattern.get_mut(pattern) else {
            unreachable!("the groups of a pattern are listed");
        };
        ids.swap_remove(index);
        shrink(ids);
        if let Some(moved) = ids.get(index) {
            self.groups[*moved].index = index;
        }
        if ids.is_empty() {
            self.by_pattern.remove(pattern);
        }
    }

    /// Returns the group with this name, creating it if needed.
    pub(super) fn get_or_create(&mut self, pattern: PatternId, name: &[u8]) -> GroupId {
        if let Some(id) = self.find(pattern, name) {
            return id;
        }

        let ids = self.by_pattern.get_or_default(pattern);
        let id = self.groups.insert(Group {
            name: name.into(),
            members: Vec::new(),
            peer_weights: Vec::new(),
            links: Vec::new(),
            peer_links: Vec::new(),
            pattern,
            index: ids.len(),
        });

        ids.push(id);
        self.name_bytes += name.len();
        self.by_name.insert(self.hash(pattern, name), id);
        id
    }

    /// Hashes a group name, for tables keyed by name.
    pub(super) fn name_hash(&self, name: &[u8]) -> u64 {
        self.hasher.hash_one(name)
    }

    fn hash(&self, pattern: PatternId, name: &[u8]) -> u64 {
        self.hasher.hash_one((pattern, name))
    }
}

impl Group {
    /// The number of members on this shard.
    pub(super) fn weight(&self) -> u32 {
        to_u32(self.members.len())
    }
}

/// Sets the weight of a shard or link. A weight of 0 removes its entry.
fn set_weight<K: Copy + Eq>(weights: &mut Vec<(K, u32)>, key: K, weight: u32) {
    weights.retain(|(other, _)| *other != key);
    if weight > 0 {
        // Most groups have one entry, and every shard has a copy of it.
        if weights.capacity() == 0 {
            weights.reserve_exact(1);
        }
        weights.push((key, weight));
    }
}

/// The total member count of these shards or links.
pub(crate) fn total_weight<K>(weights: &[(K, u32)]) -> u32 {
    let weights = weights.iter().map(|(_, weight)| *weight);
    weights.fold(0, u32::saturating_add)
}

/// Adds `weights` to `into`, keeping one entry per shard or link.
pub(super) fn merge_weights<K: Copy + Ord>(
    into: &mut Vec<(K, u32)>,
    weights: impl Iterator<Item = (K, u32)>,
) {
    let was_empty = into.is_empty();
    into.extend(weights);
    if !was_empty {
        coalesce_weights(into);
    }
}

/// Combines entries for the same shard or link by summing their weights.
pub(super) fn coalesce_weights<K: Copy + Ord>(weights: &mut Vec<(K, u32)>) {
    weights.sort_unstable_by_key(|(key, _)| *key);
    // `dedup_by` passes the later entry first. Add its weight to the earlier entry before it is
    // dropped.
    weights.dedup_by(|(key, weight), (first, total_weight)| {
        *total_weight = total_weight.saturating_add(if key == first { *weight } else { 0 });
        key == first
    });
}

/// Shrinks a list that uses little of its capacity.
fn shrink(list: &mut Vec<u32>) {
    if list.capacity() > 64 && list.len() < list.capacity() / 8 {
        list.shrink_to(list.len() * 2);
    }
}

/// Member counts fit in 32 bits, because subscription IDs do.
fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
