//! The clock of the shards.
#![allow(clippy::disallowed_methods, reason = "this is where the clock is read")]

use rustix::time::ClockId;
use std::time::{Duration, Instant, SystemTime};
use trunkline_base::clock::{Now, WallClock};

/// If a spinning thread has not run for so long, another thread had its core.
const TAKEN_BY_OTHERS: Duration = Duration::from_micros(20);

/// A smaller difference between two readings of the time of day is no step.
const STEP_MIN: Duration = Duration::from_millis(10);

/// How long this thread has run on a core.
pub fn processor_time() -> Duration {
    let time = rustix::time::clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// A monotonic clock. Copies have the same origin.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin: Instant,
}

/// The time of day, in seconds since the Unix epoch.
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

    /// The time of day. It is right until [`Clock::stepped`] has another one.
    pub fn wall(self) -> WallClock {
        // A thread that loses its core between the two readings gets too early a clock.
        let read = || WallClock::showing(since_epoch(), self.now());
        read().max(read()).max(read())
    }

    /// The new time of day, if the system's clock was set or the machine was suspended since
    /// `known` was read. `now` is a reading of this clock from a moment ago.
    #[inline]
    pub fn stepped(self, known: WallClock, now: Now) -> Option<WallClock> {
        if since_epoch().abs_diff(known.at(now)) < STEP_MIN {
            return None;
        }
        Some(self.wall()).filter(|new| new.distance(known) >= STEP_MIN)
    }

    #[inline]
    pub fn now(self) -> Now {
        Now::from_duration(self.origin.elapsed())
    }

    /// Spins until `is_done`, for `budget` at most. It offers the core to other threads again and
    /// again, and ends when one has taken it. Gives whether `is_done` came in time.
    #[inline]
    pub fn spin(self, budget: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let start = Instant::now();
        let mut looked_at = start;
        loop {
            for _ in 0..16 {
                if is_done() {
                    return true;
                }
                std::hint::spin_loop();
            }
            rustix::thread::sched_yield();
            let now = Instant::now();
            if now - start >= budget || now - looked_at >= TAKEN_BY_OTHERS {
                return is_done();
            }
            looked_at = now;
        }
    }
}
