//! Decides when a shard *trims*: makes the allocator return freed memory to the system. *Between
//! turns.*
//!
//! mimalloc only does that while it allocates. So a server that goes idle would otherwise keep the
//! memory of evicted stream cache entries, client backlogs, and old copies of tables.

use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// A shard trims after sleeping for this long. A busy shard with streams never sleeps that long, so
/// it trims before a short sleep, but only every `BUSY_INTERVAL`, because a trim may take
/// milliseconds and the memory is soon needed again.
const IDLE_DELAY: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_secs(10);
/// The trim interval while the shard's streams exceed their memory budget.
const OVERLOADED_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct TrimSchedule {
    /// When the shard first went to sleep after its last trim, which marks the start of untrimmed
    /// work.
    untrimmed_since: Option<MonoTime>,
    /// Whether the last sleep lasted the full `IDLE_DELAY`, so that a trim is due.
    is_due: bool,
    /// When the shard next checks the streams' memory budget.
    check_at: MonoTime,
}

impl TrimSchedule {
    /// Called at the end of a turn. Returns whether the shard must [`trim`]. The allocator keeps
    /// freed memory for a while, and a server that is over its budget has none to spare.
    #[inline]
    pub(super) fn end_turn(
        &mut self,
        now: MonoTime,
        is_over_budget: impl FnOnce() -> bool,
    ) -> bool {
        if now < self.check_at {
            return false;
        }
        self.check_at = now.after(OVERLOADED_INTERVAL);
        is_over_budget()
    }

    /// Called before a sleep. Returns whether the shard must [`trim`] first.
    pub(super) fn before_sleep(&mut self, now: MonoTime, has_streams: bool) -> bool {
        let since = *self.untrimmed_since.get_or_insert(now);
        let is_due =
            std::mem::take(&mut self.is_due) || has_streams && now.since(since) >= BUSY_INTERVAL;
        if is_due {
            self.untrimmed_since = None;
        }
        is_due
    }

    /// The maximum duration of this sleep. It is limited while there is untrimmed work, so that the
    /// shard wakes to trim.
    pub(super) fn max_sleep(&self) -> Option<Duration> {
        self.untrimmed_since.map(|_| IDLE_DELAY)
    }

    pub(super) fn record_sleep(&mut self, time: Duration) {
        self.is_due = self.max_sleep().is_some_and(|max| time >= max);
    }
}

/// A shard trims when its tables have grown by `1 / GROWTH_DIVISOR` and by at least `MIN_GROWTH`
/// entries. It does so at most every `GROWTH_INTERVAL`, because subscriptions may churn constantly.
const GROWTH_DIVISOR: usize = 64;
const MIN_GROWTH: usize = 512;
const GROWTH_INTERVAL: Duration = Duration::from_millis(250);

/// Decides when to trim because tables have grown.
#[derive(Debug, Default)]
pub(super) struct GrowthTracker {
    /// The lowest entry count since the last trim.
    min_entries: usize,
    /// The earliest time for the next trim.
    next_at: MonoTime,
    has_grown: bool,
}

impl GrowthTracker {
    /// Called before a sleep. Returns whether the shard must [`trim`] first.
    pub(super) fn before_sleep(&mut self, now: MonoTime, entries: usize) -> bool {
        self.min_entries = self.min_entries.min(entries);
        self.has_grown =
            entries - self.min_entries >= MIN_GROWTH.max(self.min_entries / GROWTH_DIVISOR);
        let is_due = self.has_grown && now >= self.next_at;
        if is_due {
            self.min_entries = entries;
            self.has_grown = false;
            self.next_at = now.after(GROWTH_INTERVAL);
        }
        is_due
    }

    /// When the shard must wake for a postponed trim.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.has_grown.then_some(self.next_at)
    }
}

/// Returns this thread's unused memory, and memory that any thread has freed, to the system.
#[allow(unsafe_code, reason = "the allocator's crate has no safe call for it")]
pub(super) fn trim() {
    #[cfg(not(system_allocator))]
    {
        use mimalloc as _;
        // SAFETY: this matches the declaration in mimalloc.h, and any thread may call it at any
        // time.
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
    fn a_shard_trims_when_its_tables_have_grown_but_not_at_each_step() {
        let mut growth = GrowthTracker::default();
        let now = MonoTime::ZERO;
        assert!(!growth.before_sleep(now, MIN_GROWTH - 1));
        assert!(growth.before_sleep(now, 100_000));
        assert!(!growth.before_sleep(now, 101_000));
        assert_eq!(growth.deadline(), None);
        assert!(!growth.before_sleep(now, 102_000));
        let later = growth.deadline().expect("it was put off");
        assert!(growth.before_sleep(later, 102_000));
        assert!(!growth.before_sleep(later.after(IDLE_DELAY), 0));
        assert!(growth.before_sleep(later.after(IDLE_DELAY), MIN_GROWTH));
    }

    #[test]
    fn a_shard_trims_once_when_it_becomes_quiet_and_seldom_while_it_is_busy() {
        let mut trimming = TrimSchedule::default();
        let mut now = MonoTime::ZERO;
        let mut trims = 0;
        for _ in 0..250 {
            trims += u32::from(trimming.before_sleep(now, true));
            trimming.record_sleep(IDLE_DELAY / 10);
            now = now.after(IDLE_DELAY / 10);
        }
        assert_eq!(trims, 2);
        assert!(!trimming.before_sleep(now.after(BUSY_INTERVAL), false));
        assert_eq!(trimming.max_sleep(), Some(IDLE_DELAY));
        trimming.record_sleep(IDLE_DELAY);
        assert!(trimming.before_sleep(now.after(IDLE_DELAY), false));
        assert_eq!(trimming.max_sleep(), None);
    }
}
