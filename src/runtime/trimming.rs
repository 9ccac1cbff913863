//! When a shard lets the allocator give freed memory back to the system. *Between turns.*
//!
//! mimalloc does that only while it allocates. So a server that becomes idle would keep what the
//! cache of its streams has given up, the backlogs of its clients, and the old copies of tables.

use std::time::Duration;
use trunkline_base::clock::Now;

/// A shard trims when it has slept for so long. A busy one with streams trims before a sleep, but
/// seldom: it may take milliseconds, and the memory is soon needed again.
const QUIET: Duration = Duration::from_secs(1);
const BUSY_EVERY: Duration = Duration::from_secs(10);
/// How often it trims while its streams are over their budget.
const OVERLOADED_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Trimming {
    /// Since when the shard has worked without a trim.
    works_since: Option<Now>,
    /// The last sleep was cut short for a trim.
    is_due: bool,
    /// When the shard next looks at that budget.
    look_at: Now,
}

impl Trimming {
    /// A turn has ended. Returns whether the shard must [`trim`]. The allocator keeps freed memory
    /// for a while, and a server that is over its budget has none to spare.
    #[inline]
    pub(super) fn turn_ends(&mut self, now: Now, is_over_budget: impl FnOnce() -> bool) -> bool {
        if now < self.look_at {
            return false;
        }
        self.look_at = now.after(OVERLOADED_EVERY);
        is_over_budget()
    }

    /// The shard is about to sleep. Returns whether it must [`trim`] first.
    pub(super) fn falls_asleep(&mut self, now: Now, has_streams: bool) -> bool {
        let since = *self.works_since.get_or_insert(now);
        let is_due =
            std::mem::take(&mut self.is_due) || has_streams && now.since(since) >= BUSY_EVERY;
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

/// A shard trims when its tables have grown by this part, and by so many entries. It does so at
/// most that often, because subscriptions may come and go all the time.
const GROWTH_PART: usize = 64;
const GROWTH_MIN: usize = 512;
const GROWTH_EVERY: Duration = Duration::from_millis(250);

/// When to trim because of tables that have grown.
#[derive(Debug, Default)]
pub(super) struct Growth {
    /// The fewest entries since the last trim.
    entries: usize,
    /// The earliest time for the next trim.
    next_at: Now,
    has_grown: bool,
}

impl Growth {
    /// The shard is about to sleep. Returns whether it must [`trim`] first.
    pub(super) fn falls_asleep(&mut self, now: Now, entries: usize) -> bool {
        self.entries = self.entries.min(entries);
        self.has_grown = entries - self.entries >= GROWTH_MIN.max(self.entries / GROWTH_PART);
        let is_due = self.has_grown && now >= self.next_at;
        if is_due {
            self.entries = entries;
            self.has_grown = false;
            self.next_at = now.after(GROWTH_EVERY);
        }
        is_due
    }

    /// When the shard must wake for a trim that it has put off.
    pub(super) fn deadline(&self) -> Option<Now> {
        self.has_grown.then_some(self.next_at)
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
    fn a_shard_trims_when_its_tables_have_grown_but_not_at_each_step() {
        let mut growth = Growth::default();
        let now = Now::ZERO;
        assert!(!growth.falls_asleep(now, GROWTH_MIN - 1));
        assert!(growth.falls_asleep(now, 100_000));
        assert!(!growth.falls_asleep(now, 101_000));
        assert_eq!(growth.deadline(), None);
        assert!(!growth.falls_asleep(now, 102_000));
        let later = growth.deadline().expect("it was put off");
        assert!(growth.falls_asleep(later, 102_000));
        assert!(!growth.falls_asleep(later.after(QUIET), 0));
        assert!(growth.falls_asleep(later.after(QUIET), GROWTH_MIN));
    }

    #[test]
    fn a_shard_trims_once_when_it_becomes_quiet_and_seldom_while_it_is_busy() {
        let mut trimming = Trimming::default();
        let mut now = Now::ZERO;
        let mut trims = 0;
        for _ in 0..250 {
            trims += u32::from(trimming.falls_asleep(now, true));
            trimming.has_slept(QUIET / 10);
            now = now.after(QUIET / 10);
        }
        assert_eq!(trims, 2);
        assert!(!trimming.falls_asleep(now.after(BUSY_EVERY), false));
        assert_eq!(trimming.sleep_max(), Some(QUIET));
        trimming.has_slept(QUIET);
        assert!(trimming.falls_asleep(now.after(QUIET), false));
        assert_eq!(trimming.sleep_max(), None);
    }
}
