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
pub(super) const FEW: u32 = 16;

/// Subscription counts by pattern.
#[derive(Debug, Default)]
pub(super) struct SubscriptionCounts {
    /// Plain subscriptions on this shard.
    here: KeyMap<PatternId, u32>,
    /// The counts in `here`, broken down by connection.
    of_connections: KeyMap<(PatternId, Slot), u32>,
    /// Each connection's queue subscriptions to a wildcard pattern.
    queued: KeyMap<(PatternId, Slot), u32>,
    /// Approximate counts of plain subscriptions on other shards.
    elsewhere: KeyMap<PatternId, Vec<(ShardId, u32)>>,
    /// Duplicate counts, indexed by slot.
    twins: Vec<u32>,
}

impl SubscriptionCounts {
    /// The number of local plain subscriptions to a pattern. May be 0 if there are only a few.
    pub(super) fn count_here(&self, pattern: PatternId) -> u32 {
        self.here.get(pattern).copied().unwrap_or(0)
    }

    /// Counts a new plain subscription. `others` yields the connections of the pattern's other
    /// plain subscriptions. Returns the new count.
    pub(super) fn join(
        &mut self,
        pattern: PatternId,
        slot: Slot,
        others: impl Iterator<Item = Slot> + Clone,
    ) -> u32 {
        let (count, is_twin) = match self.here.get_mut(pattern) {
            Some(count) => {
                *count += 1;
                let count = *count;
                (count, self.count_up(pattern, slot) > 1)
            }
            None => {
                let is_twin = others.clone().any(|other| other == slot);
                (narrow(others.clone().count()) + 1, is_twin)
            }
        };
        if count > FEW && !self.here.contains(pattern) {
            self.here.insert(pattern, count);
            for member in others.chain([slot]) {
                self.count_up(pattern, member);
            }
        }
        if is_twin {
            self.count_twin(slot);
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
        let Some(count) = self.here.get_mut(pattern) else {
            let was_twin = others.clone().any(|other| other == slot);
            self.forget_twin(slot, was_twin);
            return narrow(others.count());
        };
        *count -= 1;
        let count = *count;
        let share = self.of_connections.get_mut((pattern, slot));
        let left = share.map_or(0, |share| {
            *share -= 1;
            *share
        });
        if left == 0 {
            self.of_connections.remove((pattern, slot));
        }
        self.forget_twin(slot, left > 0);
        // Stop counting only at half the threshold, so that a count near the threshold does not
        // switch back and forth.
        if count <= FEW / 2 {
            self.here.remove(pattern);
            for other in others {
                self.of_connections.remove((pattern, other));
            }
        }
        count
    }

    /// Counts a new queue subscription to a wildcard pattern.
    pub(super) fn join_group(&mut self, pattern: PatternId, slot: Slot) {
        let count = self.queued.get_or_default((pattern, slot));
        *count += 1;
        if *count > 1 {
            self.count_twin(slot);
        }
    }

    /// Counts the removal of a queue subscription. The pattern may be literal.
    pub(super) fn leave_group(&mut self, pattern: PatternId, slot: Slot) {
        let Some(count) = self.queued.get_mut((pattern, slot)) else {
            return;
        };
        *count -= 1;
        let is_last = *count == 0;
        if is_last {
            self.queued.remove((pattern, slot));
        }
        self.forget_twin(slot, !is_last);
    }

    /// Whether a connection has a queue subscription to a wildcard pattern.
    pub(super) fn is_in_group(&self, pattern: PatternId, slot: Slot) -> bool {
        self.queued.contains((pattern, slot))
    }

    /// Whether a connection has a plain subscription to the pattern. `connections` are the
    /// connections of the pattern's plain subscriptions.
    pub(super) fn has(
        &self,
        pattern: PatternId,
        slot: Slot,
        mut all: impl Iterator<Item = Slot>,
    ) -> bool {
        if self.here.contains(pattern) {
            return self.of_connections.contains((pattern, slot));
        }
        all.any(|other| other == slot)
    }

    /// The number of a connection's duplicate subscriptions.
    pub(super) fn twins_of(&self, slot: Slot) -> usize {
        let twins = self.twins.get(slot.index());
        twins.map_or(0, |twins| *twins as usize)
    }

    /// Records another shard's approximate count of plain subscriptions.
    pub(super) fn set_elsewhere(&mut self, pattern: PatternId, peer: ShardId, count: u32) {
        if count <= 1 && !self.elsewhere.contains(pattern) {
            return;
        }
        let counts = self.elsewhere.get_or_default(pattern);
        counts.retain(|(shard, _)| *shard != peer);
        if count > 1 {
            counts.push((peer, count));
        } else if counts.is_empty() {
            self.elsewhere.remove(pattern);
        }
    }

    /// Whether no other shard has more than a few subscriptions to any pattern.
    pub(super) fn is_here_only(&self) -> bool {
        self.elsewhere.is_empty()
    }

    /// The other shards with more than a few subscriptions to `pattern`, and their approximate
    /// counts.
    pub(super) fn elsewhere(&self, pattern: PatternId) -> &[(ShardId, u32)] {
        self.elsewhere.get(pattern).map_or(&[], Vec::as_slice)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.here.is_empty()
            && self.of_connections.is_empty()
            && self.queued.is_empty()
            && self.elsewhere.is_empty()
            && self.twins.iter().all(|twins| *twins == 0)
    }

    fn count_up(&mut self, pattern: PatternId, slot: Slot) -> u32 {
        let share = self.of_connections.get_or_default((pattern, slot));
        *share += 1;
        *share
    }

    fn count_twin(&mut self, slot: Slot) {
        let index = slot.index();
        if self.twins.len() <= index {
            self.twins.resize(index + 1, 0);
        }
        self.twins[index] += 1;
    }

    fn forget_twin(&mut self, slot: Slot, was_twin: bool) {
        if was_twin {
            self.twins[slot.index()] -= 1;
        }
    }
}

/// The weight to announce for `count` plain subscriptions. It is 1 for a few, and then changes only
/// when the count doubles, so most subscriptions need no announcement.
pub(super) fn announced(count: u32) -> u32 {
    if count > FEW {
        count.next_power_of_two()
    } else {
        count.min(1)
    }
}

fn narrow(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
