//! Which connections leave a shard, and where to. *Per decision.*
//!
//! A load is the fraction of time that a shard is busy. Elsewhere it is in thousandths, but here it
//! is in millionths, because one connection among thousands causes less than a thousandth.

use super::{Connections, EASY, FULL, GAIN_MIN};
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::limits::MOVED_SUBSCRIPTIONS_MAX;

/// Maximum number of connections that a shard moves at once, not counting the subscribers that move
/// along with their publishers.
const MOVES_MAX: usize = 128;
/// A shard stops trying after this many connections that cannot move.
const REFUSALS_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) moves: Vec<(ConnectionId, ShardId)>,
    targets: Vec<Target>,
}

#[derive(Debug)]
struct Target {
    shard: ShardId,
    load: u64,
    /// The load of the connections assigned to this target.
    given: u64,
}

impl Plan {
    /// Plans to relieve a full shard, using as few other shards as possible without filling any.
    /// `shares` are its connections with their loads, busiest first.
    pub(super) fn relief(
        shard: ShardId,
        loads: &[(ShardId, u64)],
        parts: Vec<(ConnectionId, u64)>,
        connections: &impl Connections,
    ) -> Plan {
        let (_, here) = loads[shard.index()];
        let mut others = loads.to_vec();
        others.remove(shard.index());
        // Treat all nearly idle shards as equally loaded, so that they fill in order of ID. If each
        // got a little, they would soon merge again.
        others.sort_cold_by_key(|(other, load)| ((*load).max(EASY / 2), *other));
        let mut targets = Vec::new();
        let mut sum = here;
        for ((other, load), sharing) in others.into_iter().zip(2..) {
            targets.push(Target::new(other, load));
            sum += load;
            // Stop once these shards, with this one, can share the load without any being full.
            if sum <= sharing * (FULL - GAIN_MIN) {
                break;
            }
        }
        // The target must end up at least `MIN_GAIN` below this shard's remaining load.
        let pays = |there: u64, given: u64| there + given + 1000 * GAIN_MIN <= 1000 * here;
        Plan::distribute(targets, parts, connections, pays)
    }

    /// Plans to move all of a shard's connections to `to`.
    pub(super) fn merge(
        to: ShardId,
        parts: Vec<(ConnectionId, u64)>,
        connections: &impl Connections,
    ) -> Plan {
        Plan::distribute(vec![Target::new(to, 0)], parts, connections, |_, _| true)
    }

    /// The load that each target gets, in thousandths.
    pub(super) fn given(&self) -> impl Iterator<Item = (ShardId, u64)> {
        let targets = self.targets.iter().filter(|target| target.given > 0);
        targets.map(|target| (target.shard, target.given / 1000))
    }

    /// Assigns each connection to the least busy target. `is_worthwhile` decides whether a move is
    /// worthwhile, given the target's resulting load and the load already moved.
    fn distribute(
        mut targets: Vec<Target>,
        parts: Vec<(ConnectionId, u64)>,
        connections: &impl Connections,
        pays: impl Fn(u64, u64) -> bool,
    ) -> Plan {
        let mut moves = Vec::new();
        let mut given = 0;
        let mut subscriptions = 0;
        let mut refusals = 0;
        for (id, part) in parts {
            let has_enough = moves.len() == MOVES_MAX || refusals == REFUSALS_MAX;
            let emptiest = targets.iter_mut().min_by_key(|it| it.load + it.given);
            let Some(target) = emptiest.filter(|_| !has_enough) else {
                break;
            };
            if !pays(target.load + target.given + part, given) {
                continue;
            }
            match connections.subscriptions_to_move(id, target.shard) {
                Some(count) if subscriptions + count <= MOVED_SUBSCRIPTIONS_MAX => {
                    moves.push((id, target.shard));
                    target.given += part;
                    given += part;
                    subscriptions += count;
                }
                _ => refusals += 1,
            }
        }
        Plan { moves, targets }
    }
}

impl Target {
    fn new(shard: ShardId, thousandths: u64) -> Target {
        Target {
            shard,
            load: 1000 * thousandths,
            given: 0,
        }
    }
}
