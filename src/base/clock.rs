//! Time as a value. Pure code never reads a clock: `runtime` reads the clock once per turn of a
//! shard's event loop, and passes [`MonoTime`] down.

use std::time::Duration;

/// A point on the shard's monotonic clock, in nanoseconds since the process started.
///
/// Only differences are meaningful. All shards of a process share the origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoTime(u64);

impl MonoTime {
    /// Later than any other time.
    pub const NEVER: MonoTime = MonoTime(u64::MAX);

    /// The origin. The simulator starts here.
    pub const ZERO: MonoTime = MonoTime(0);

    /// The point `since_start` after the origin. Saturates after 584 years.
    pub fn from_duration(since_start: Duration) -> MonoTime {
        MonoTime(nanos(since_start))
    }

    /// Returns the time `duration` later, saturating at [`MonoTime::NEVER`].
    #[must_use]
    pub fn after(self, duration: Duration) -> MonoTime {
        MonoTime(self.0.saturating_add(nanos(duration)))
    }

    /// Nanoseconds since the origin.
    pub fn nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub fn since(self, earlier: MonoTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Converts a [`MonoTime`] to wall-clock time. A new `WallClock` must be created after the system
/// clock steps or the machine suspends. Of two wall clocks, the one that is ahead compares greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WallClock {
    /// The time since the Unix epoch at [`MonoTime::ZERO`].
    origin: Duration,
}

impl WallClock {
    /// Creates a wall clock that reads `since_epoch` at `now`.
    pub fn from_reading(since_epoch: Duration, now: MonoTime) -> WallClock {
        WallClock {
            origin: since_epoch.saturating_sub(now.since(MonoTime::ZERO)),
        }
    }

    /// The time since the Unix epoch.
    pub fn at(self, now: MonoTime) -> Duration {
        self.origin + now.since(MonoTime::ZERO)
    }

    /// The absolute difference between two clocks.
    pub fn distance(self, other: WallClock) -> Duration {
        self.origin.abs_diff(other.origin)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_in_the_past_is_not_later() {
        let start = MonoTime::ZERO;
        let later = start.after(Duration::from_secs(2));
        assert!(later > start);
        assert_eq!(later.since(start), Duration::from_secs(2));
        assert_eq!(start.since(later), Duration::ZERO);
    }

    #[test]
    fn never_does_not_wrap() {
        let never = MonoTime::ZERO.after(Duration::MAX);
        assert_eq!(never.after(Duration::from_secs(1)), never);
    }
}
