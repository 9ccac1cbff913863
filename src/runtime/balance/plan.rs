//! Which connections leave a shard, and where to. *Per decision.*
//!
//! A load is the fraction of time that a shard is busy. Elsewhere it is in thousandths, but here it
//! is in millionths, because one connection among thousands causes less than a thousandth.

use super::{Connections, FULL_LOAD, MERGE_LOAD, MIN_GAIN};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{ConnectionId, ShardId};

/// Maximum number of connections in one plan, not counting the subscribers that move along with
/// their publishers. Planning this many takes about a millisecond.
const MAX_MOVES: usize = 4096;
/// A shard stops trying after this many connections that cannot move.
const MAX_REJECTIONS: usize = 1024;

#[derive(Debug)]
pub(super) struct MovePlan {
    pub(super) moves: Vec<(ConnectionId, ShardId)>,
    targets: Vec<Target>,
}

#[derive(Debug)]
struct Target {
    shard: ShardId,
    load: u64,
    /// The load of the connections assigned to this target.
    assigned_load: u64,
}

impl MovePlan {
    /// Plans to relieve a full shard, using as few other shards as possible without filling any.
    /// `shares` are its connections with their loads, busiest first.
    pub(super) fn shed_load(
        shard: ShardId,
        loads: &[(ShardId, u64)],
        shares: Vec<(ConnectionId, u64)>,
        connections: &impl Connections,
    ) -> MovePlan {
        let (_, own_load) = loads[shard.index()];
        let mut others = loads.to_vec();
        others.remove(shard.index());

        // Treat all nearly idle shards as equally loaded, so that they fill in order of ID. If each
        // got a little, they would soon merge again.
        others.sort_cold_by_key(|(other, load)| ((*load).max(MERGE_LOAD / 2), *other));

        let mut targets = Vec::new();
        let mut total_load = own_load;
        for ((other, load), shard_count) in others.into_iter().zip(2..) {
            targets.push(Target::new(other, load));
            total_load += load;
            // Stop once these shards, with this one, can share the load without any being full.
            if total_load <= shard_count * (FULL_LOAD - MIN_GAIN) {
                break;
            }
        }

        // The target must end up at least `MIN_GAIN` below this shard's remaining load.
        let is_worthwhile = |target_load: u64, moved_load: u64| {
            target_load + moved_load + 1000 * MIN_GAIN <= 1000 * own_load
        };
        MovePlan::distribute(targets, shares, connections, is_worthwhile)
    }

    /// Plans to move all of a shard's connections to `to`.
    pub(super) fn merge(
        to: ShardId,
        shares: Vec<(ConnectionId, u64)>,
        connections: &impl Connections,
    ) -> MovePlan {
        MovePlan::distribute(vec![Target::new(to, 0)], shares, connections, |_, _| true)
    }

    /// The load that each target gets, in thousandths.
    pub(super) fn assigned_loads(&self) -> impl Iterator<Item = (ShardId, u64)> {
        let targets = self
            .targets
            .iter()
            .filter(|target| target.assigned_load > 0);
        targets.map(|target| (target.shard, target.assigned_load / 1000))
    }

    /// Assigns each connection to the least busy target. `is_worthwhile` decides whether a move is
    /// worthwhile, given the target's resulting load and the load already moved.
    fn distribute(
        mut targets: Vec<Target>,
        shares: Vec<(ConnectionId, u64)>,
        connections: &impl Connections,
        is_worthwhile: impl Fn(u64, u64) -> bool,
    ) -> MovePlan {
        let mut moves = Vec::new();
        let mut moved_load = 0;
        let mut rejections = 0;
        for (id, share) in shares {
            if moves.len() == MAX_MOVES || rejections == MAX_REJECTIONS {
                break;
            }

            let least_loaded = targets
                .iter_mut()
                .min_by_key(|target| target.load + target.assigned_load);
            let Some(target) = least_loaded else {
                break;
            };
            if !is_worthwhile(target.load + target.assigned_load + share, moved_load) {
                continue;
            }

            if connections.can_move(id, target.shard) {
                moves.push((id, target.shard));
                target.assigned_load += share;
                moved_load += share;
            } else {
                rejections += 1;
            }
        }

        MovePlan { moves, targets }
    }
}

impl Target {
    fn new(shard: ShardId, thousandths: u64) -> Target {
        Target {
            shard,
            load: 1000 * thousandths,
            assigned_load: 0,
        }
    }
}
