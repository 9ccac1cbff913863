//! Decides when a replica's segments are written. *Hot path* of replicated streams.
//!
//! No client waits for the segments, because the write-ahead log already has their entries. So they
//! are written late and in large batches: when much is pending, when memory or the write-ahead log
//! runs short, and when the Raft group quiesces (goes idle). Flushes on quiescence are
//! rate-limited. Otherwise a group that quiesces between all of its messages would pay for one
//! flush per message.
//!
//! Without this delay, the benchmark `streams-64-busy --replicas 3` uses 2.2 times the CPU time.

use crate::stream::Stream;
use std::time::Duration;
use trunkline_base::clock::Now;

/// Maximum time before a change is written to the segments.
const AGE_MAX: Duration = Duration::from_secs(10);

/// Maximum time before a change that erases a message or frees space is written to the segments.
const PROMPT_AGE_MAX: Duration = Duration::from_millis(500);

/// Burst size for flushes on quiescence. After the burst, one is allowed per [`AGE_MAX`].
const QUIESCENT_FLUSHES_MAX: u32 = 8;

/// Rate-limits the flushes that a replica makes when its group quiesces.
#[derive(Debug)]
pub(super) struct QuiescentFlushes {
    /// The time at which a full burst of [`QUIESCENT_FLUSHES_MAX`] is available again.
    paid_at: Now,
}

impl QuiescentFlushes {
    pub(super) const NONE: QuiescentFlushes = QuiescentFlushes { paid_at: Now::ZERO };

    /// Takes a permit for one flush. Returns `false` if none is available.
    pub(super) fn take(&mut self, now: Now) -> bool {
        let is_allowed = self.paid_at < now.after(AGE_MAX * QUIESCENT_FLUSHES_MAX);
        if is_allowed {
            self.paid_at = self.paid_at.max(now).after(AGE_MAX);
        }
        is_allowed
    }
}

/// How long a replica's changes may be batched before they are written.
#[inline]
pub(super) fn age_max(stream: &Stream) -> Duration {
    let log = stream.log();
    let has_erased = log.stored().erased_at < log.applied().erased_at;
    if has_erased || log.files().has_empty_files() || stream.is_disk_full() {
        PROMPT_AGE_MAX
    } else {
        AGE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_rests_every_second_flushes_once_in_ten() {
        let mut flushes = QuiescentFlushes::NONE;
        let mut count = |seconds: std::ops::Range<u64>| {
            let times = seconds.map(|second| Now::ZERO.after(Duration::from_secs(second)));
            times.filter(|now| flushes.take(*now)).count()
        };
        assert_eq!(count(0..8), 8);
        count(8..20);
        assert_eq!(count(20..120), 10);
        assert_eq!(count(300..308), 8);
    }
}
