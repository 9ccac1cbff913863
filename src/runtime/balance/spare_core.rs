//! Detects whether the machine has a spare core for another shard.
//!
//! If other programs occupy the other cores, another shard must share time with them. Its clients
//! then wait for milliseconds, and each message costs more because it crosses from one shard to
//! another.

use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_os::machine::idle_times::IdleTimes;

/// Minimum sampling interval: six ticks of the kernel's idle time counters.
const WATCHED: Duration = Duration::from_millis(60);
/// Maximum sampling interval. An older sample says little about the present.
const WATCHED_MAX: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct SpareCore {
    read: fn() -> IdleTimes,
    last: Option<(Now, IdleTimes)>,
}

impl SpareCore {
    pub(super) fn new(read: fn() -> IdleTimes) -> SpareCore {
        SpareCore { read, last: None }
    }

    /// Whether some core was idle for at least half of the time since the previous sample, or the
    /// kernel reports no idle times. Returns `false` if the previous sample is missing, too recent
    /// or too old to compare with.
    pub(super) fn is_there(&mut self, now: Now) -> bool {
        if (self.last.as_ref()).is_some_and(|(at, _)| now.since(*at) < WATCHED) {
            return false;
        }
        let times = (self.read)();
        let is_there = match &self.last {
            _ if times == IdleTimes::default() => return true,
            Some((at, earlier)) if now.since(*at) <= WATCHED_MAX => times
                .longest_since(earlier)
                .is_none_or(|idle| 2 * idle >= now.since(*at)),
            _ => false,
        };
        self.last = Some((now, times));
        is_there
    }
}
