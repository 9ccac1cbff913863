//! Decides when a replica's segments are written. *Hot path* of replicated streams.
//!
//! No client waits for the segments, because the write-ahead log already has their entries. So they
//! are written late and in large batches: when much is pending, when memory or the write-ahead log
//! runs short, and when the Raft group quiesces (goes idle). Flushes on quiescence are
//! rate-limited. Otherwise a group that quiesces between all of its messages would pay for one
//! flush per message.
//!
//! Gain: without this delay, `streams-64-busy --replicas 3` uses 2.2 times the CPU time.

use crate::stream::Stream;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// Maximum time before a change is written to the segments.
const MAX_FLUSH_DELAY: Duration = Duration::from_secs(10);

/// Maximum time before a change that erases a message or frees space is written to the segments.
const MAX_URGENT_FLUSH_DELAY: Duration = Duration::from_millis(500);

/// Burst size for flushes on quiescence. After the burst, one is allowed per [`MAX_FLUSH_DELAY`].
const QUIESCENT_FLUSH_BURST: u32 = 8;

/// Rate-limits the flushes that a replica makes when its group quiesces.
#[derive(Debug)]
pub(super) struct FlushRateLimiter {
    /// The time at which a full burst of [`QUIESCENT_FLUSH_BURST`] is available again.
    refilled_at: MonoTime,
}

impl FlushRateLimiter {
    pub(super) const FULL: FlushRateLimiter = FlushRateLimiter {
        refilled_at: MonoTime::ZERO,
    };

    /// Takes a permit for one flush. Returns `false` if none is available.
    pub(super) fn try_acquire(&mut self, now: MonoTime) -> bool {
        let is_allowed = self.refilled_at < now.after(MAX_FLUSH_DELAY * QUIESCENT_FLUSH_BURST);
        if is_allowed {
            self.refilled_at = self.refilled_at.max(now).after(MAX_FLUSH_DELAY);
        }
        is_allowed
    }
}

/// How long a replica's changes may be batched before they are written.
#[inline]
pub(super) fn max_flush_delay(stream: &Stream) -> Duration {
    let log = stream.log();
    let has_unwritten_erasure = log.stored().erased_at < log.applied().erased_at;
    if has_unwritten_erasure || log.files().has_empty_files() || stream.is_disk_full() {
        MAX_URGENT_FLUSH_DELAY
    } else {
        MAX_FLUSH_DELAY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_rests_every_second_fsyncs_once_in_ten() {
        let mut flushes = FlushRateLimiter::FULL;
        let mut count = |seconds: std::ops::Range<u64>| {
            let times = seconds.map(|second| MonoTime::ZERO.after(Duration::from_secs(second)));
            times.filter(|now| flushes.try_acquire(*now)).count()
        };
        assert_eq!(count(0..8), 8);
        count(8..20);
        assert_eq!(count(20..120), 10);
        assert_eq!(count(300..308), 8);
    }
}
