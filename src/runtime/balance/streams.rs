//! Decides which shard runs a stream, with `placement: pack`. *Ten times per second on a busy
//! shard.*
//!
//! Streams follow the same rules as connections, but more slowly:
//! - A busy shard moves streams to the shard with the least stream work, if that evens out the two.
//!   Connections then even out the rest.
//! - A shard moves its active streams to a lower-numbered shard, if that one can easily absorb its
//!   whole load.
//!
//! A stream's work is counted in steps (the unit of a shard's work budget), and is only compared
//! with that of other streams.

use super::loads::{STREAM_LOAD_TTL, load_from_busy_time};
use super::{FULL_LOAD, Loads, MIN_GAIN, merge_target};
use std::cmp::Reverse;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::ShardId;

/// The length of a measurement window for streams.
const WINDOW: Duration = Duration::from_millis(100);
/// The time that it takes for a stream to move and for its new shard to measure it.
const MEASUREMENT_DELAY: Duration = Duration::from_millis(200);
/// The load, in thousandths of the time, at which a shard looks for another to take some of its
/// streams.
const BUSY_LOAD: u64 = 500;
/// The number of consecutive busy windows after which a shard sheds streams.
const BUSY_WINDOWS: u32 = 2;
/// How long another shard must be able to absorb all of this one's load before they merge.
const MERGE_DELAY: Duration = Duration::from_secs(1);
/// Minimum number of windows with stream work before a merge. They need not be consecutive.
const ACTIVE_WINDOWS: u32 = 10;
/// A move must take at least `1 / MIN_GAIN_DIVISOR` of the stream work off the busier shard.
const MIN_GAIN_DIVISOR: u64 = 5;
/// Maximum number of streams that a shard moves at once.
const MAX_MOVES: usize = 16;

/// One shard's measurements for deciding which streams to move. All times are on the load clock.
#[derive(Debug)]
pub(crate) struct StreamBalancer {
    shard: ShardId,
    loads: Loads,
    /// The start of the current window. `busy_time` is the busy time since then.
    window_start: MonoTime,
    busy_time: Duration,
    is_due: bool,
    /// Consecutive windows in which the shard was busy.
    busy_windows: u32,
    /// How long another shard has been able to absorb all of this one's load. A sleep counts as at
    /// most [`STREAM_LOAD_TTL`].
    mergeable_time: Duration,
    /// Windows with stream work since the shard was last busy for [`BUSY_WINDOWS`].
    active_windows: u32,
}

impl StreamBalancer {
    pub(super) fn new(shard: ShardId, loads: Loads) -> StreamBalancer {
        StreamBalancer {
            shard,
            loads,
            window_start: MonoTime::ZERO,
            busy_time: Duration::ZERO,
            is_due: false,
            busy_windows: 0,
            mergeable_time: Duration::ZERO,
            active_windows: 0,
        }
    }

    /// Adds the shard's busy time since the last call.
    pub(super) fn add_work(&mut self, time: Duration, now: MonoTime) {
        self.busy_time += time;
        self.is_due = now.since(self.window_start) >= WINDOW;
    }

    /// Whether [`StreamBalancer::decide`] should be called.
    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Ends a window. `streams` lists the active streams with their steps. Returns those that
    /// should move now, with their targets.
    pub(crate) fn decide<S>(
        &mut self,
        now: MonoTime,
        mut streams: Vec<(S, u64)>,
    ) -> Vec<(S, ShardId)> {
        let now = self.loads.load_time(now);
        let window = now.since(self.window_start);
        let window_micros = u64::try_from(window.as_micros()).unwrap_or(u64::MAX);
        let load = load_from_busy_time(std::mem::take(&mut self.busy_time), window);
        self.window_start = now;
        self.is_due = false;

        let steps: u64 = streams.iter().map(|(_, steps)| steps).sum();
        // In steps per 100 µs, so that a fully used core has about 15,000.
        self.loads
            .streams
            .write(self.shard, steps * 100 / window_micros, now);

        let mut loads: Vec<_> = self.loads.shards.read(now).collect();
        loads[self.shard.index()].1 = load;
        let merge_to = merge_target(self.shard, &loads);

        self.busy_windows = if load < BUSY_LOAD {
            0
        } else {
            self.busy_windows + 1
        };
        self.mergeable_time = merge_to.map_or(Duration::ZERO, |_| {
            self.mergeable_time + window.min(STREAM_LOAD_TTL)
        });
        self.active_windows = if self.busy_windows < BUSY_WINDOWS {
            self.active_windows.saturating_add(u32::from(steps > 0))
        } else {
            0
        };

        let should_merge =
            self.mergeable_time >= MERGE_DELAY && self.active_windows >= ACTIVE_WINDOWS;
        streams.sort_cold_by_key(|(_, steps)| Reverse(*steps));
        if should_merge && let Some(to) = merge_to {
            if !streams.is_empty() {
                self.loads.shards.add_expected(to, load, now, WINDOW);
            }
            let moved = streams.into_iter().take(MAX_MOVES);
            return moved.map(|(stream, _)| (stream, to)).collect();
        }

        // A shard that has been busy for long enough sheds streams to the least loaded one.
        if self.busy_windows < BUSY_WINDOWS {
            return Vec::new();
        }
        let rates = self.loads.streams.read(now).zip(loads);
        // Skip shards that are both full and clearly busier than this one.
        let others = rates.filter(|(_, (shard, other_work))| {
            *shard != self.shard && *other_work <= load.max(FULL_LOAD) + MIN_GAIN
        });
        let least_loaded = others.min_by_key(|((_, rate), (_, load))| (*rate, *load));
        let Some(((to, rate), _)) = least_loaded else {
            return Vec::new();
        };

        // Move the busiest streams first, while this shard remains the busier of the two.
        let mut own_steps = steps;
        let mut other_work = rate * window_micros / 100;
        let mut moves = Vec::new();
        for (stream, stream_steps) in streams {
            if moves.len() < MAX_MOVES
                && other_work + stream_steps + steps / MIN_GAIN_DIVISOR <= own_steps
            {
                moves.push((stream, to));
                own_steps -= stream_steps;
                other_work += stream_steps;
            }
        }

        if !moves.is_empty() {
            // Restart the count, because the next window still includes some of these streams'
            // work.
            self.busy_windows = 0;
            let rate = (steps - own_steps) * 100 / window_micros;
            self.loads
                .streams
                .add_expected(to, rate, now, MEASUREMENT_DELAY);
        }
        moves
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates streams with these initial shards and loads for ten seconds. Returns each shard's
    /// final load, and the number of moves.
    fn run(shards: u8, streams: &[(u8, u64)]) -> (Vec<u64>, usize) {
        let loads = Loads::new(shards, shards.into());
        let mut balances: Vec<_> = (0..shards)
            .map(|shard| StreamBalancer::new(ShardId(shard), loads.clone()))
            .collect();
        let mut streams = streams.to_vec();
        let mut moved = 0;
        let load_of = |streams: &[(u8, u64)], shard: u8| -> u64 {
            let own_steps = streams.iter().filter(|(place, _)| *place == shard);
            own_steps.map(|(_, load)| load).sum::<u64>().min(1000)
        };
        for window in 1..=100 {
            let now = MonoTime::ZERO.after(WINDOW * window);
            let before = streams.clone();
            for shard in 0..shards {
                loads
                    .shards
                    .write(ShardId(shard), load_of(&before, shard), now);
            }
            for (shard, balance) in (0..).zip(&mut balances) {
                balance.add_work(WINDOW.mul_f64(load_of(&before, shard) as f64 / 1000.0), now);
                let own_steps = before.iter().enumerate().filter(|(_, one)| one.0 == shard);
                let work = own_steps.map(|(index, (_, load))| (index, load * 10_000));
                for (index, to) in balance.decide(now, work.collect()) {
                    streams[index].0 = to.0;
                    moved += 1;
                }
            }
        }
        let loads = (0..shards).map(|shard| load_of(&streams, shard));
        (loads.collect(), moved)
    }

    #[test]
    fn light_streams_gather_on_the_first_shard() {
        let streams = [(0, 20), (1, 50), (2, 10), (3, 100), (3, 1)];
        assert_eq!(run(4, &streams), (vec![181, 0, 0, 0], 4));
    }

    #[test]
    fn a_stream_that_seldom_works_moves_between_the_bursts_of_the_first_shard() {
        let loads = Loads::new(2, 2);
        let mut balance = StreamBalancer::new(ShardId(1), loads.clone());
        let moves_in = |window: &u32| {
            let now = MonoTime::ZERO.after(WINDOW * *window);
            let load = if window % 20 == 1 { 900 } else { 50 };
            loads.shards.write(ShardId(0), load, now);
            let work = window.is_multiple_of(5).then_some(((), 100));
            !balance.decide(now, Vec::from_iter(work)).is_empty()
        };
        assert_eq!((1..100).find(moves_in), Some(55));
    }

    #[test]
    fn busy_streams_get_a_shard_each() {
        assert_eq!(run(2, &[(1, 450), (1, 450)]), (vec![450, 450], 1));
        let (loads, moves) = run(4, &[(0, 700); 4]);
        assert_eq!(loads, [700; 4]);
        assert_eq!(
            moves, 4,
            "two go to the second shard, and then one from each"
        );
    }

    #[test]
    fn shards_that_merge_at_once_do_not_fill_their_successor() {
        let streams: Vec<_> = (0..8).map(|shard| (shard, 150)).collect();
        let (loads, _) = run(8, &streams);
        assert_eq!(loads, [300, 300, 300, 300, 0, 0, 0, 0]);
    }

    #[test]
    fn many_streams_are_divided_evenly() {
        let (loads, moves) = run(2, &[(0, 5); 200]);
        assert!(loads.iter().all(|load| *load <= 600), "{loads:?}");
        assert!(moves <= 100, "{moves}");
    }

    #[test]
    fn streams_do_not_go_back_and_forth() {
        assert_eq!(run(2, &[(1, 950)]), (vec![0, 950], 0));
        assert_eq!(run(2, &[(0, 400), (0, 400), (1, 400)]).1, 0);
        assert_eq!(run(2, &[(0, 200), (1, 250)]).1, 0);
        assert_eq!(run(2, &[(0, 200), (0, 250)]).1, 0);
    }
}
