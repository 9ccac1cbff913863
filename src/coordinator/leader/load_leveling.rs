//! Chooses moves that balance the [levels](super::scale) of a set of servers. A *level* is a
//! server's load, scaled by its capacity. *Control path.* Performs no I/O.
//!
//! Invariant: a move leaves both of its servers below the previous level of the higher one, and an
//! item moves at most once. The algorithm therefore terminates.

use super::scale::Scale;
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

/// A movable item on a server. Servers are identified by their index in a list.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub(super) id: usize,
    pub(super) server: usize,
    pub(super) weight: u64,
}

/// When leveling stops.
#[derive(Clone, Copy, Debug)]
pub(super) struct LevelingLimits {
    /// The tolerated deviation from the fair level, in percent.
    pub(super) percent: u64,
    pub(super) moves_max: usize,
}

/// The levels that are within `percent` of the mean.
pub(super) fn fair_levels(loads: &[u64], scales: &[Scale], percent: u64) -> RangeInclusive<u64> {
    let mean = Scale::mean_level(scales, loads);
    let margin = mean.saturating_mul(percent) / 100;
    mean - margin..=mean.saturating_add(margin)
}

/// Moves items until every level is within `percent` of the mean, no move helps, or `moves_max` is
/// reached. `try_move` is called with an item and its target server, and returns whether the item
/// moved. Returns the number of moves.
///
/// Items are tried in the given order rather than by size, so that a new server gets a
/// representative sample.
pub(super) fn even_out(
    loads: &mut [u64],
    scales: &[Scale],
    items: impl Iterator<Item = Item>,
    limits: LevelingLimits,
    mut try_move: impl FnMut(Item, usize) -> bool,
) -> usize {
    let LevelingLimits { percent, moves_max } = limits;
    let mut queues = vec![VecDeque::new(); loads.len()];
    for item in items {
        queues[item.server].push_back(item);
    }
    let fair_range = fair_levels(loads, scales, percent);

    let mut exhausted_pairs = BTreeSet::new();
    let mut moves = 0;
    while moves < moves_max {
        let level = |server: usize| scales[server].level(loads[server]);
        let pairs = (0..loads.len()).flat_map(|from| (0..loads.len()).map(move |to| (from, to)));
        let widest_gap = pairs
            .filter(|(from, to)| {
                level(*from) > *fair_range.end() || level(*to) < *fair_range.start()
            })
            .filter(|(from, to)| {
                level(*from) > level(*to) && !exhausted_pairs.contains(&(*from, *to))
            })
            .max_by_key(|(from, to)| level(*from) - level(*to));
        let Some((from, to)) = widest_gap else {
            break;
        };

        // Do not move small items off a server to compensate for one large item that cannot move.
        let gap = level(from) - level(to);
        let queue = &mut queues[from];
        let item_level_min = gap / (10 * queue.len().max(1) as u64);
        // An item must be well below the gap, so that its move narrows the gap instead of reversing
        // it.
        let item_level_max = gap.saturating_mul(7) / 10;
        let moved = queue.iter().position(|item| {
            scales[from].level(item.weight) >= item_level_min
                && scales[to].level(item.weight) <= item_level_max
                && try_move(*item, to)
        });
        let Some(index) = moved else {
            exhausted_pairs.insert((from, to));
            continue;
        };

        // Move the skipped items to the back, so that the next search starts after them.
        queue.rotate_left(index);
        let item = queue
            .pop_front()
            .expect("the item was just rotated to the front");
        loads[from] -= item.weight;
        loads[to] += item.weight;
        moves += 1;
    }
    moves
}

/// Balances the `counts` of items when a few large items prevent balancing the `loads`. Only
/// servers below their share of the load receive items, so [`even_out`] never moves the items back.
pub(super) fn even_out_counts(
    loads: &mut [u64],
    counts: &mut [u64],
    scales: &[Scale],
    items: &[Item],
    limits: LevelingLimits,
    mut try_move: impl FnMut(Item, usize) -> bool,
) {
    let min_fair_level = *fair_levels(loads, scales, limits.percent).start();
    let unit_items = items.iter().enumerate().map(|(id, item)| Item {
        id,
        weight: 1,
        ..*item
    });
    even_out(counts, scales, unit_items, limits, |unit, to| {
        let item = items[unit.id];
        let target_load = loads[to] + item.weight;
        let level = scales[to].level(target_load);
        let source_level = scales[item.server].level(loads[item.server] - item.weight);
        let is_moved = level < min_fair_level && level <= source_level && try_move(item, to);
        if is_moved {
            loads[item.server] -= item.weight;
            loads[to] = target_load;
        }
        is_moved
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the loads after balancing, and the number of moves. Each weight starts on the first
    /// `copies` servers.
    fn evened(servers: usize, copies: usize, weights: &[u64]) -> (Vec<u64>, usize) {
        let mut places = vec![Vec::from_iter(0..copies); weights.len()];
        let mut loads = vec![0; servers];
        loads[..copies].fill(weights.iter().sum());
        let items = weights.iter().copied().enumerate();
        let items = items
            .flat_map(|(id, weight)| (0..copies).map(move |server| Item { id, server, weight }));
        let mut moves = 0;
        even_out(
            &mut loads,
            &vec![Scale::EQUAL; servers],
            items,
            LevelingLimits {
                percent: 5,
                moves_max: usize::MAX,
            },
            |item, to| {
                let is_free = !places[item.id].contains(&to);
                if is_free {
                    places[item.id][item.server] = to;
                    moves += 1;
                }
                is_free
            },
        );
        (loads, moves)
    }

    #[test]
    fn unequal_streams_spread_from_three_servers_to_five() {
        let weights = Vec::from_iter((0..500_u64).map(|it| 1000 << (it * 7 % 11)));
        let (loads, moves) = evened(5, 3, &weights);
        let mean = weights.iter().sum::<u64>() * 3 / 5;
        assert!(
            loads.iter().all(|it| it.abs_diff(mean) <= mean / 20),
            "{loads:?}"
        );
        assert!(moves < 800, "{moves}");
    }

    #[test]
    fn small_items_spread_beside_a_large_one() {
        let weights = [[1_000_000].as_slice(), &[10; 29]].concat();
        let item = |(id, weight)| Item {
            id,
            server: 0,
            weight,
        };
        let items = Vec::from_iter(weights.iter().copied().enumerate().map(item));
        let mut loads = [1_000_290, 0, 0];
        let mut counts = [30, 0, 0];
        let servers = loads.len();
        even_out_counts(
            &mut loads,
            &mut counts,
            &vec![Scale::EQUAL; servers],
            &items,
            LevelingLimits {
                percent: 5,
                moves_max: usize::MAX,
            },
            |_, _| true,
        );
        assert_eq!((loads, counts), ([1_000_090, 100, 100], [10; 3]));

        let mut loads = [1_000_290; 2];
        let mut counts = [30, 1];
        let servers = loads.len();
        even_out_counts(
            &mut loads,
            &mut counts,
            &vec![Scale::EQUAL; servers],
            &items,
            LevelingLimits {
                percent: 5,
                moves_max: usize::MAX,
            },
            |_, _| true,
        );
        assert_eq!(counts, [30, 1]);
    }

    #[test]
    fn loads_follow_the_capacities() {
        let scales = Scale::from_capacities(&[4000, 3900, 1000, 10]);
        for server in 0..4 {
            let mut loads = [0; 4];
            loads[server] = 9000;
            let items = (0..90).map(|id| Item {
                id,
                server,
                weight: 100,
            });
            even_out(
                &mut loads,
                &scales,
                items,
                LevelingLimits {
                    percent: 2,
                    moves_max: usize::MAX,
                },
                |_, _| true,
            );
            let shares = loads.iter().zip([4000, 4000, 1000, 0]);
            assert!(
                shares
                    .clone()
                    .all(|(load, share)| load.abs_diff(share) <= 100),
                "{loads:?}"
            );
            assert_eq!(loads[3], 0);
        }
    }

    #[test]
    fn nothing_moves_that_does_not_help() {
        assert_eq!(evened(3, 3, &[5, 6, 7]).1, 0);
        assert_eq!(evened(2, 1, &[1]).1, 0);
        assert_eq!(evened(2, 1, &[1_000_000, 1, 1, 1]).1, 0);
        assert_eq!(evened(2, 1, &[1, 1, 1]), (vec![2, 1], 1));
        assert_eq!(evened(0, 0, &[]).1, 0);
    }
}
