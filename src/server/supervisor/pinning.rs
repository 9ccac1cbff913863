//! Decides whether the shards are pinned to their cores or left to the scheduler. *Control path*,
//! on the main thread, once per second.
//!
//! A pinned shard waits for other threads on its core, even if another core is idle. The main
//! thread measures how long the shards wait. If other programs are the cause (*crowding*), it
//! unpins all shards, and pins them again after a calm period.
//!
//! ```text
//! Pinned ─── crowding >= CROWDING_HIGH ───► Unpinned
//!    ▲                                         │
//!    └── crowding < CROWDING_LOW for a while ──┘
//! ```
//!
//! Invariants
//! - Clients cannot cause a change. CPU time of this process's other threads, which write the log,
//!   check passwords and render pages, does not count as crowding.
//! - A check reads one small file per shard. If those files do not exist, nothing changes.
//!
//! This applies with `pin: auto`, unless the cores are reserved (`cores::are_reserved`). A
//! container cannot detect that, and relies on the wait times. `unpinned` on `/varz` gives the
//! reason, and `trunkline_shard_waited_for_core_seconds_total` shows the waits.

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_os::machine::cores::{self, SchedStats, ThreadId};
use trunkline_os::machine::usage;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What `/varz` reports while the shards are not pinned.
pub(super) const CROWDED_REASON: &str =
    "Other processes are competing with the shards for their cores";

/// Pins and unpins the shards' threads.
#[derive(Debug)]
pub(super) struct Pinning {
    shards: Vec<ThreadId>,
    policy: Policy,
    sample: Option<CpuSample>,
    check_at: MonoTime,
}

/// A sample of the cumulative CPU time of the process and its shards.
#[derive(Clone, Debug)]
struct CpuSample {
    at: MonoTime,
    process: Duration,
    shards: Vec<SchedStats>,
}

/// A change to the affinity of the shards' threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PinChange {
    /// The scheduler may run the shards on any core.
    Unpin,
    /// Each shard runs on one core only.
    Pin,
}

impl Pinning {
    /// Starts watching `shards`, which must currently be pinned.
    pub(super) fn new(shards: Vec<ThreadId>, now: MonoTime) -> Pinning {
        Pinning {
            shards,
            policy: Policy::default(),
            sample: None,
            check_at: now,
        }
    }

    /// The time until the next check.
    pub(super) fn time_until_check(&self, now: MonoTime) -> Duration {
        self.check_at.since(now)
    }

    /// Measures how long the shards have waited since the last check, and pins or unpins them as
    /// needed.
    pub(super) fn check(&mut self, now: MonoTime) -> Option<PinChange> {
        self.check_at = now.after(POLL_INTERVAL);

        let shards = self.shards.iter().map(|shard| shard.sched_stats());
        let sample = CpuSample {
            at: now,
            process: usage::cpu_time(),
            shards: shards.collect::<Option<_>>()?,
        };
        let previous = self.sample.replace(sample.clone())?;

        let is_pinned = self.policy.is_pinned();
        let change = self
            .policy
            .update(now, sample.crowding(&previous, is_pinned))?;

        match change {
            PinChange::Unpin => {
                for shard in &self.shards {
                    // This fails only if the thread has exited, and then the process exits too.
                    let _ = shard.unpin();
                }
            }
            PinChange::Pin => {
                let Some(cores) = cores::assign_current_cores(&self.shards) else {
                    // The process now has fewer cores than at startup.
                    self.policy.restart_calm_period(now);
                    return None;
                };
                for (shard, core) in self.shards.iter().zip(cores) {
                    // If the core has just been taken away, the thread stays unpinned.
                    let _ = shard.pin(core);
                }
            }
        }
        Some(change)
    }
}

impl CpuSample {
    /// The fraction of its busy time that a shard spent waiting for other programs, from 0 to 1.
    /// Returns the maximum over all shards.
    fn crowding(&self, previous: &CpuSample, is_pinned: bool) -> f64 {
        let elapsed = self.at.since(previous.at);
        let process = self.process.saturating_sub(previous.process);
        let shards = self.shards.iter().zip(&previous.shards);
        let deltas: Vec<SchedStats> = shards.map(|(now, earlier)| now.since(*earlier)).collect();
        let all_shards_run_time: Duration = deltas.iter().map(|shard| shard.run_time).sum();

        let shares = deltas.iter().map(|shard| {
            // Discount the time that this process's own threads may have used on the shard's core.
            // Other shards count among those threads only while unpinned, since pinned shards never
            // share a core.
            let shard_time = if is_pinned {
                all_shards_run_time
            } else {
                shard.run_time
            };
            let other_threads_time = process.saturating_sub(shard_time);

            let slices = u32::try_from(shard.slices).unwrap_or(u32::MAX);
            let waited = shard
                .wait_time
                .saturating_sub(other_threads_time + slices * WAKEUP_LATENCY);
            let runnable = (waited + shard.run_time).max(elapsed / MIN_BUSY_DIVISOR);
            waited.div_duration_f64(runnable)
        });
        shares.fold(0.0, f64::max)
    }
}

/// The latency of a wake-up, even on an idle machine.
const WAKEUP_LATENCY: Duration = Duration::from_micros(20);
/// A shard counts as busy for at least 1/`MIN_BUSY_DIVISOR` of the time, because even an idle shard
/// occasionally waits for other programs.
const MIN_BUSY_DIVISOR: u32 = 50;

/// The pinning policy: unpin as soon as other programs interfere, and pin again after a calm
/// period. That period doubles if the interference returns soon. On a machine that other programs
/// keep busy, the shards are therefore rarely pinned.
#[derive(Debug, Default)]
struct Policy {
    state: State,
    /// The calm period required before the shards are pinned again.
    calm_period: Duration,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Pinned {
        since: MonoTime,
    },
    /// The scheduler moves the shards.
    Unpinned {
        crowded_at: MonoTime,
    },
}

impl Default for State {
    fn default() -> State {
        State::Pinned {
            since: MonoTime::ZERO,
        }
    }
}

/// Hysteresis thresholds: crowding starts at the high value, and ends below the low one.
const CROWDING_HIGH: f64 = 0.2;
const CROWDING_LOW: f64 = 0.1;
const MIN_CALM_PERIOD: Duration = Duration::from_secs(30);
const MAX_CALM_PERIOD: Duration = Duration::from_secs(3600);

impl Policy {
    fn is_pinned(&self) -> bool {
        matches!(self.state, State::Pinned { .. })
    }

    /// Records a new measurement, and returns the change that it calls for.
    fn update(&mut self, now: MonoTime, crowding: f64) -> Option<PinChange> {
        match self.state {
            State::Pinned { since } if crowding >= CROWDING_HIGH => {
                self.calm_period = if now.since(since) < self.calm_period {
                    (self.calm_period * 2).min(MAX_CALM_PERIOD)
                } else {
                    MIN_CALM_PERIOD
                };
                self.state = State::Unpinned { crowded_at: now };
                Some(PinChange::Unpin)
            }
            State::Unpinned { .. } if crowding >= CROWDING_LOW => {
                self.restart_calm_period(now);
                None
            }
            State::Unpinned { crowded_at } if now.since(crowded_at) >= self.calm_period => {
                self.state = State::Pinned { since: now };
                Some(PinChange::Pin)
            }
            State::Pinned { .. } | State::Unpinned { .. } => None,
        }
    }

    /// Restarts the calm period.
    fn restart_calm_period(&mut self, now: MonoTime) {
        self.state = State::Unpinned { crowded_at: now };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the crowding of two shards over one second. Each tuple has the milliseconds run,
    /// the milliseconds waited, and the number of slices. `helpers` is the CPU time of this
    /// process's other threads.
    fn crowding(is_pinned: bool, shards: [(u64, u64, u64); 2], helpers: u64) -> f64 {
        let second = Duration::from_secs(1);
        let previous = CpuSample {
            at: MonoTime::ZERO.after(second),
            process: Duration::from_secs(9),
            shards: vec![SchedStats::default(); 2],
        };
        let all_shards_run_time = shards
            .iter()
            .map(|(all_shards_run_time, _, _)| all_shards_run_time)
            .sum::<u64>()
            + helpers;
        let shards = shards.map(|(all_shards_run_time, waited, slices)| SchedStats {
            run_time: Duration::from_millis(all_shards_run_time),
            wait_time: Duration::from_millis(waited),
            slices,
        });
        let sample = CpuSample {
            at: previous.at.after(second),
            process: previous.process + Duration::from_millis(all_shards_run_time),
            shards: shards.to_vec(),
        };
        sample.crowding(&previous, is_pinned)
    }

    #[test]
    fn a_program_on_one_core_is_noticed() {
        for is_pinned in [true, false] {
            let busy = crowding(is_pinned, [(500, 500, 400), (0, 0, 0)], 0);
            assert!(busy >= CROWDING_HIGH, "{busy}");
            // A hundred messages that wait for two milliseconds each.
            let quiet = crowding(is_pinned, [(0, 0, 0), (5, 200, 100)], 5);
            assert!(quiet >= CROWDING_HIGH, "{quiet}");
        }
    }

    #[test]
    fn threads_of_the_broker_do_not_count_as_crowding() {
        // Password workers run constantly on a shard's core.
        let logins = crowding(true, [(500, 500, 400), (900, 100, 100)], 600);
        assert!(logins < CROWDING_LOW, "{logins}");
        // Both shards are on the same core.
        let together = crowding(false, [(500, 500, 400), (500, 500, 400)], 0);
        assert!(together < CROWDING_LOW, "{together}");
        // Pinned shards are on different cores.
        let apart = crowding(true, [(500, 500, 400), (500, 500, 400)], 0);
        assert!(apart >= CROWDING_HIGH, "{apart}");
    }

    #[test]
    fn wake_ups_and_idle_shards_do_not_count_as_crowding() {
        let calm = crowding(true, [(100, 100, 10_000), (1000, 10, 5)], 0);
        assert!(calm < CROWDING_LOW, "{calm}");
        let idle = crowding(true, [(0, 1, 1), (0, 0, 0)], 0);
        assert!(idle < CROWDING_LOW, "{idle}");
    }

    /// Simulates `seconds` seconds and returns the changes. Other programs are busy when
    /// `is_crowded` says so, and disturb only pinned shards.
    fn moves(seconds: u64, is_crowded: impl Fn(u64) -> bool) -> Vec<(u64, PinChange)> {
        let mut policy = Policy::default();
        let mut moves = Vec::new();
        for second in 0..seconds {
            let now = MonoTime::ZERO.after(Duration::from_secs(second));
            let is_in_the_way = policy.is_pinned() && is_crowded(second);
            let said = policy.update(now, f64::from(is_in_the_way));
            moves.extend(said.map(|what| (second, what)));
        }
        moves
    }

    #[test]
    fn shards_are_pinned_again_after_a_calm_time() {
        assert_eq!(moves(10_000, |_| false), []);
        let once = moves(10_000, |second| second == 100);
        assert_eq!(once, [(100, PinChange::Unpin), (130, PinChange::Pin)]);
        let seldom = moves(10_000, |second| second % 5_000 == 100);
        assert_eq!(seldom.len(), 4);
        assert_eq!(seldom[3], (5_130, PinChange::Pin), "it counts anew");
    }

    #[test]
    fn beside_busy_programs_shards_are_rarely_pinned() {
        let day = 24 * 3600;
        let moves = moves(day, |_| true);
        let pins = moves.iter().filter(|(_, what)| *what == PinChange::Pin);
        // 30, 60, 120 seconds and so on, then once an hour.
        let pins: Vec<u64> = pins.map(|(second, _)| *second).collect();
        assert_eq!(pins[..3], [30, 91, 212]);
        assert!((24..40).contains(&pins.len()), "{pins:?}");
    }

    #[test]
    fn shards_stay_unpinned_while_they_wait() {
        let mut policy = Policy::default();
        let at = |second| MonoTime::ZERO.after(Duration::from_secs(second));
        assert_eq!(policy.update(at(0), CROWDING_HIGH), Some(PinChange::Unpin));
        for second in 1..1_000 {
            assert_eq!(policy.update(at(second), CROWDING_LOW), None);
        }
        policy.restart_calm_period(at(1_010));
        assert_eq!(policy.update(at(1_039), 0.0), None);
        assert_eq!(policy.update(at(1_040), 0.0), Some(PinChange::Pin));
        let nearly = CROWDING_HIGH - 0.01;
        assert_eq!(policy.update(at(1_041), nearly), None, "hysteresis");
    }
}
