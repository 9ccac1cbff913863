//! The shards' monotonic clock, and wall-clock time.
#![allow(clippy::disallowed_methods, reason = "this is where the clock is read")]

use rustix::time::ClockId;
use std::time::{Duration, Instant, SystemTime};
use trunkline_base::clock::{MonoTime, WallClock};

/// If a spinning thread has not run for this long, it was preempted by another thread.
const PREEMPTION_THRESHOLD: Duration = Duration::from_micros(20);

/// The smallest wall-clock discrepancy that counts as a clock step.
const STEP_MIN: Duration = Duration::from_millis(10);

/// The CPU time that this thread has used.
pub fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// A monotonic clock. Copies have the same origin.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin: Instant,
}

/// The wall-clock time, in seconds since the Unix epoch.
pub fn unix_seconds() -> i64 {
    i64::try_from(since_epoch().as_secs()).unwrap_or(i64::MAX)
}

#[inline]
fn since_epoch() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Clock {
    pub fn start() -> Clock {
        Clock {
            origin: Instant::now(),
        }
    }

    /// Returns the mapping to wall-clock time. It stays valid until [`Clock::detect_step`] returns
    /// a new one.
    pub fn wall(self) -> WallClock {
        // Preemption between the two readings makes the result too early, so take the latest of
        // three.
        let read = || WallClock::from_reading(since_epoch(), self.now());
        read().max(read()).max(read())
    }

    /// Returns a new wall clock if the system clock was set, or the machine suspended, since
    /// `previous` was read. `now` is a recent reading of this clock.
    #[inline]
    pub fn detect_step(self, previous: WallClock, now: MonoTime) -> Option<WallClock> {
        if since_epoch().abs_diff(previous.at(now)) < STEP_MIN {
            return None;
        }
        Some(self.wall()).filter(|new| new.distance(previous) >= STEP_MIN)
    }

    #[inline]
    pub fn now(self) -> MonoTime {
        MonoTime::from_duration(self.origin.elapsed())
    }

    /// Busy-waits until `is_done` returns `true`, for at most `budget`. Yields the core regularly,
    /// and stops early once another thread has run on that core. Returns whether `is_done` became
    /// true in time.
    #[inline]
    pub fn spin(self, budget: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let start = Instant::now();
        let mut checked_at = start;
        loop {
            for _ in 0..16 {
                if is_done() {
                    return true;
                }
                std::hint::spin_loop();
            }
            rustix::thread::sched_yield();
            let now = Instant::now();
            if now - start >= budget || now - checked_at >= PREEMPTION_THRESHOLD {
                return is_done();
            }
            checked_at = now;
        }
    }
}
