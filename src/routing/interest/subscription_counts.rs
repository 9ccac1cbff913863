//! Counts subscriptions that share a pattern. *Off the hot path*: used when a subscription is added
//! or removed, and when a subject is resolved.
//!
//! A message costs a shard one delivery per subscription, and that work cannot be split. Therefore:
//! - The publisher is charged for all deliveries, including those on other shards. So every shard
//!   knows roughly how many subscriptions the others have.
//! - A connection may have only a limited number of *duplicates*: subscriptions that repeat the
//!   pattern of another of its subscriptions. Without duplicates, a message reaches a connection
//!   once per matching pattern, and the trie bounds the number of those.
//!
//! Plain and queue subscriptions are counted separately. Queue subscriptions to a literal pattern
//! are not counted, because a subject matches only one literal pattern, and its number of groups is
//! limited.
//!
//! Invariants
//! - A pattern with more than [`SCAN_THRESHOLD`] plain subscriptions has an entry in `local`, and
//!   its subscriptions are counted per connection. With fewer, they are scanned linearly.
//! - A connection's duplicate count is exact.

use super::PatternId;
use trunkline_base::ids::{ShardId, Slot};
use trunkline_base::key_map::KeyMap;

/// Up to this many plain subscriptions to a pattern are scanned linearly, and are announced to
/// other shards as one.
pub(super) const SCAN_THRESHOLD: u32 = 16;

/// Subscription counts by pattern.
#[derive(Debug, Default)]
pub(super) struct SubscriptionCounts {
    /// Plain subscriptions on this shard.
    local: KeyMap<PatternId, u32>,
    /// The counts in `local`, broken down by connection.
    by_connection: KeyMap<(PatternId, Slot), u32>,
    /// Each connection's queue subscriptions to a wildcard pattern.
    queue_counts: KeyMap<(PatternId, Slot), u32>,
    /// Approximate counts of plain subscriptions on other shards.
    peer_counts: KeyMap<PatternId, Vec<(ShardId, u32)>>,
    /// Duplicate counts, indexed by slot.
    duplicates: Vec<u32>,
}

impl SubscriptionCounts {
    /// The number of local plain subscriptions to a pattern. May be 0 if there are only a few.
    pub(super) fn local_count(&self, pattern: PatternId) -> u32 {
        self.local.get(pattern).copied().unwrap_or(0)
    }

    /// Counts a new plain subscription. `others` yields the connections of the pattern's other
    /// plain subscriptions. Returns the new count.
    pub(super) fn join(
        &mut self,
        pattern: PatternId,
        slot: Slot,
        others: impl Iterator<Item = Slot> + Clone,
    ) -> u32 {
        let (count, is_duplicate) = match self.local.get_mut(pattern) {
            Some(count) => {
                *count += 1;
                let count = *count;
                (count, self.increment_for_connection(pattern, slot) > 1)
            }
            None => {
                let is_duplicate = others.clone().any(|other| other == slot);
                (to_u32(others.clone().count()) + 1, is_duplicate)
            }
        };

        // Past the threshold, switch from scanning to counting per connection.
        if count > SCAN_THRESHOLD && !self.local.contains(pattern) {
            self.local.insert(pattern, count);
            for member in others.chain([slot]) {
                self.increment_for_connection(pattern, member);
            }
        }
        if is_duplicate {
            self.add_duplicate(slot);
        }
        count
    }

    /// Counts the removal of a plain subscription. `others` yields the connections of the remaining
    /// ones, of which there is at least one. Returns the new count.
    pub(super) fn leave(
        &mut self,
        pattern: PatternId,
        slot: Slot,
        others: impl Iterator<Item = Slot> + Clone,
    ) -> u32 {
        let Some(count) = self.local.get_mut(pattern) else {
            if others.clone().any(|other| other == slot) {
                self.duplicates[slot.index()] -= 1;
            }
            return to_u32(others.count());
        };

        *count -= 1;
        let count = *count;
        if decrement(&mut self.by_connection, pattern, slot) {
            self.duplicates[slot.index()] -= 1;
        }

        // Stop counting only at half the threshold, so that a count near the threshold does not
        // switch back and forth.
        if count <= SCAN_THRESHOLD / 2 {
            self.local.remove(pattern);
            for other in others {
                self.by_connection.remove((pattern, other));
            }
        }
        count
    }

    /// Counts a new queue subscription to a wildcard pattern.
    pub(super) fn join_group(&mut self, pattern: PatternId, slot: Slot) {
        let count = self.queue_counts.get_or_default((pattern, slot));
        *count += 1;
        if *count > 1 {
            self.add_duplicate(slot);
        }
    }

    /// Counts the removal of a queue subscription. The pattern may be literal.
    pub(super) fn leave_group(&mut self, pattern: PatternId, slot: Slot) {
        if decrement(&mut self.queue_counts, pattern, slot) {
            self.duplicates[slot.index()] -= 1;
        }
    }

    /// Whether a connection has a queue subscription to a wildcard pattern.
    pub(super) fn is_in_group(&self, pattern: PatternId, slot: Slot) -> bool {
        self.queue_counts.contains((pattern, slot))
    }

    /// Whether a connection has a plain subscription to the pattern. `connections` are the
    /// connections of the pattern's plain subscriptions.
    pub(super) fn has_plain(
        &self,
        pattern: PatternId,
        slot: Slot,
        mut connections: impl Iterator<Item = Slot>,
    ) -> bool {
        if self.local.contains(pattern) {
            return self.by_connection.contains((pattern, slot));
        }
        connections.any(|other| other == slot)
    }

    /// The number of a connection's duplicate subscriptions.
    pub(super) fn duplicate_count(&self, slot: Slot) -> usize {
        let duplicates = self.duplicates.get(slot.index());
        duplicates.map_or(0, |duplicates| *duplicates as usize)
    }

    /// Records another shard's approximate count of plain subscriptions.
    pub(super) fn set_peer_count(&mut self, pattern: PatternId, peer: ShardId, count: u32) {
        if count <= 1 && !self.peer_counts.contains(pattern) {
            return;
        }

        let counts = self.peer_counts.get_or_default(pattern);
        counts.retain(|(shard, _)| *shard != peer);
        if count > 1 {
            counts.push((peer, count));
        } else if counts.is_empty() {
            self.peer_counts.remove(pattern);
        }
    }

    /// Whether no other shard has more than a few subscriptions to any pattern.
    pub(super) fn has_no_peer_counts(&self) -> bool {
        self.peer_counts.is_empty()
    }

    /// The other shards with more than a few subscriptions to `pattern`, and their approximate
    /// counts.
    pub(super) fn peer_counts(&self, pattern: PatternId) -> &[(ShardId, u32)] {
        self.peer_counts.get(pattern).map_or(&[], Vec::as_slice)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.local.is_empty()
            && self.by_connection.is_empty()
            && self.queue_counts.is_empty()
            && self.peer_counts.is_empty()
            && self.duplicates.iter().all(|duplicates| *duplicates == 0)
    }

    fn increment_for_connection(&mut self, pattern: PatternId, slot: Slot) -> u32 {
        let connection_count = self.by_connection.get_or_default((pattern, slot));
        *connection_count += 1;
        *connection_count
    }

    fn add_duplicate(&mut self, slot: Slot) {
        let index = slot.index();
        if self.duplicates.len() <= index {
            self.duplicates.resize(index + 1, 0);
        }
        self.duplicates[index] += 1;
    }
}

/// Decrements a connection's count for a pattern, if it has one. Returns whether the connection
/// has further such subscriptions, in which case the removed one was a duplicate.
fn decrement(counts: &mut KeyMap<(PatternId, Slot), u32>, pattern: PatternId, slot: Slot) -> bool {
    let Some(count) = counts.get_mut((pattern, slot)) else {
        return false;
    };
    *count -= 1;
    if *count == 0 {
        counts.remove((pattern, slot));
        return false;
    }
    true
}

/// The weight to announce for `count` plain subscriptions. It is 1 for a few, and then changes only
/// when the count doubles, so most subscriptions need no announcement.
pub(super) fn announced_weight(count: u32) -> u32 {
    if count > SCAN_THRESHOLD {
        count.next_power_of_two()
    } else {
        count.min(1)
    }
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
