//! When the segments of a replica are written. *Hot path* of replicated streams.
//!
//! No client waits for them, because the write-ahead log has their entries. So they follow in large
//! pieces: when much waits, when memory or the write-ahead log is short, and when the group
//! quiesces. Flushes on quiescing are limited, or a group that quiesces between all its messages
//! would pay a flush for each.
//!
//! Gain: `streams-64-busy --replicas 3` takes 2.2 times the processor time without it.

use crate::stream::Stream;
use std::time::Duration;
use trunkline_base::clock::Now;

/// No change stays out of the segments for longer.
const AGE_MAX: Duration = Duration::from_secs(10);

/// The limit for changes that erase a message or free space.
const PROMPT_AGE_MAX: Duration = Duration::from_millis(500);

/// So many flushes on quiescing may follow each other closely. Then one is allowed in [`AGE_MAX`].
const QUIESCENT_FLUSHES_MAX: u32 = 8;

/// The flushes that a replica has made because its group quiesces.
#[derive(Debug)]
pub(super) struct QuiescentFlushes {
    /// From then on it may make [`QUIESCENT_FLUSHES_MAX`] of them again.
    paid_at: Now,
}

impl QuiescentFlushes {
    pub(super) const NONE: QuiescentFlushes = QuiescentFlushes { paid_at: Now::ZERO };

    /// Counts one more, if it is allowed.
    pub(super) fn take(&mut self, now: Now) -> bool {
        let is_allowed = self.paid_at < now.after(AGE_MAX * QUIESCENT_FLUSHES_MAX);
        if is_allowed {
            self.paid_at = self.paid_at.max(now).after(AGE_MAX);
        }
        is_allowed
    }
}

/// How long the changes of a replica may wait for others.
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
