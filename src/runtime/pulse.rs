//! Statistics of the pump (a shard's event loop), updated at most once per turn (one pass of that
//! loop). *Hot path.*
//!
//! This module reads no clock. A busy turn is taken to last until the next one starts or the shard
//! goes idle.

use trunkline_base::clock::MonoTime;
use trunkline_base::histogram::Histogram;

/// Cumulative counters since the shard started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PumpStats {
    pub turns: u64,
    /// The durations of busy turns.
    pub turn_times: Histogram,
    /// The number of times the shard busy-polled. `useful_spins` counts those during which work
    /// arrived.
    pub spins: u64,
    pub useful_spins: u64,
    /// The number of times the shard lingered: slept briefly so that messages could accumulate.
    pub lingers: u64,
    /// The number of times the shard went to sleep.
    pub parks: u64,
    /// The number of receives that returned data.
    pub reads: u64,
    pub sends: u64,
    /// The start of the last turn, if it was busy.
    busy_since: Option<MonoTime>,
}

impl PumpStats {
    #[inline]
    pub(super) fn start_turn(&mut self, now: MonoTime) {
        self.turns += 1;
        if let Some(busy_since) = self.busy_since {
            self.turn_times.record(busy_since, now);
        }
    }

    /// Records that the shard has gone idle.
    #[inline]
    pub(super) fn record_idle(&mut self, now: MonoTime) {
        if let Some(busy_since) = self.busy_since.take() {
            self.turn_times.record(busy_since, now);
        }
    }

    #[inline]
    pub(super) fn end_turn(&mut self, started_at: MonoTime, is_busy: bool) {
        self.busy_since = is_busy.then_some(started_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_busy_turn_lasts_until_the_shard_rests() {
        let at = |micros| MonoTime::ZERO.after(Duration::from_micros(micros));
        let mut pulse = PumpStats::default();
        pulse.start_turn(at(5));
        pulse.end_turn(at(5), true);
        pulse.record_idle(at(7));
        pulse.start_turn(at(1000));
        assert_eq!(pulse.turn_times.sum(), Duration::from_micros(2));
    }

    #[test]
    fn a_busy_turn_lasts_until_the_next_and_an_idle_one_is_not_measured() {
        let at = |micros| MonoTime::ZERO.after(Duration::from_micros(micros));
        let mut pulse = PumpStats::default();
        for (begin, is_busy) in [
            (0, true),
            (3, false),
            (500, true),
            (501, true),
            (101_000, false),
        ] {
            pulse.start_turn(at(begin));
            pulse.end_turn(at(begin), is_busy);
        }
        assert_eq!(
            (pulse.turns, pulse.turn_times.sum()),
            (5, Duration::from_micros(3 + 1 + 100_499))
        );
        let mut expected = Histogram::default();
        for took in [3, 1, 100_499] {
            expected.record(at(0), at(took));
        }
        assert_eq!(pulse.turn_times, expected);
    }
}
