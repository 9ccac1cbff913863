//! When a shard lets the allocator give freed memory back to the system. *Between turns.*
//!
//! mimalloc does that only while it allocates. So a server that becomes idle would keep what the
//! cache of its streams has given up.

use std::time::Duration;
use trunkline_configuration::base::clock::Now;

/// A shard trims when it has slept for so long. A busy one trims before a sleep, but seldom: it
/// may take milliseconds, and the memory is soon needed again.
const QUIET: Duration = Duration::from_secs(1);
const BUSY_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Trimming {
    /// Since when the shard has worked without a trim.
    works_since: Option<Now>,
    /// The last sleep was cut short for a trim.
    is_due: bool,
}

impl Trimming {
    /// The shard is about to sleep. Returns whether it must [`trim`] first.
    pub(super) fn falls_asleep(&mut self, now: Now) -> bool {
        let since = *self.works_since.get_or_insert(now);
        let is_due = std::mem::take(&mut self.is_due) || now.since(since) >= BUSY_EVERY;
        if is_due {
            self.works_since = None;
        }
        is_due
    }

    /// How long this sleep may be.
    pub(super) fn sleep_max(&self) -> Option<Duration> {
        self.works_since.map(|_| QUIET)
    }

    pub(super) fn has_slept(&mut self, time: Duration) {
        self.is_due = self.sleep_max().is_some_and(|most| time >= most);
    }
}

/// Gives back what this thread holds without a use, and what any thread has freed.
#[allow(unsafe_code, reason = "the allocator's crate has no safe call for it")]
pub(super) fn trim() {
    #[cfg(not(system_allocator))]
    {
        use mimalloc as _;
        // SAFETY: this is the declaration of mimalloc.h, and any thread may call it at any time.
        unsafe extern "C" {
            safe fn mi_collect(force: bool);
        }
        mi_collect(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_trims_once_when_it_becomes_quiet_and_seldom_while_it_is_busy() {
        let (mut trimming, mut now, mut trims) = (Trimming::default(), Now::ZERO, 0);
        for _ in 0..250 {
            trims += u32::from(trimming.falls_asleep(now));
            trimming.has_slept(QUIET / 10);
            now = now.after(QUIET / 10);
        }
        assert_eq!(trims, 2);
        assert!(!trimming.falls_asleep(now));
        assert_eq!(trimming.sleep_max(), Some(QUIET));
        trimming.has_slept(QUIET);
        assert!(trimming.falls_asleep(now.after(QUIET)));
        assert_eq!(trimming.sleep_max(), None);
    }
}
