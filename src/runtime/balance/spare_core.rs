//! Detects whether the machine has a spare core for another shard.
//!
//! If other programs occupy the other cores, another shard must share time with them. Its clients
//! then wait for milliseconds, and each message costs more because it crosses from one shard to
//! another.

use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_os::machine::idle_times::IdleTimes;

/// Minimum sampling interval: six ticks of the kernel's idle time counters.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(60);
/// Maximum sampling interval. An older sample says little about the present.
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct SpareCore {
    read_idle_times: fn() -> IdleTimes,
    last_sample: Option<(MonoTime, IdleTimes)>,
}

impl SpareCore {
    pub(super) fn new(read_idle_times: fn() -> IdleTimes) -> SpareCore {
        SpareCore {
            read_idle_times,
            last_sample: None,
        }
    }

    /// Whether some core was idle for at least half of the time since the previous sample, or the
    /// kernel reports no idle times. Returns `false` if the previous sample is missing, too recent
    /// or too old to compare with.
    pub(super) fn is_available(&mut self, now: MonoTime) -> bool {
        if (self.last_sample.as_ref()).is_some_and(|(at, _)| now.since(*at) < MIN_SAMPLE_INTERVAL) {
            return false;
        }

        let times = (self.read_idle_times)();
        if times == IdleTimes::default() {
            return true;
        }

        let is_available = match &self.last_sample {
            Some((at, previous)) if now.since(*at) <= MAX_SAMPLE_INTERVAL => times
                .longest_since(previous)
                .is_none_or(|idle| 2 * idle >= now.since(*at)),
            _ => false,
        };
        self.last_sample = Some((now, times));
        is_available
    }
}
