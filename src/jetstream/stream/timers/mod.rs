//! The per-message timers of a stream: TTLs and schedules. *Hot path.*

mod backfill;
pub(super) mod ended;
mod lifetimes;
mod schedules;
mod timetable;

use backfill::ScanCursors;
use trunkline_log::Sequence;

pub(super) use backfill::MissingTimers;
pub(super) use lifetimes::{Lifetime, Lifetimes};
pub(super) use schedules::{Schedules, StoredSchedule, check_schedule};
pub(super) use timetable::Occurrence;

#[derive(Debug, Default)]
pub(super) struct Timers {
    pub(super) lifetimes: Lifetimes,
    pub(super) schedules: Schedules,
    scan_cursors: ScanCursors,
}

impl Timers {
    /// Drops the timers of a removed message.
    #[inline]
    pub(super) fn remove(&mut self, sequence: Sequence) {
        self.lifetimes.remove(sequence);
        self.schedules.remove(sequence);
    }

    /// Iterates over the messages up to `last` that have a timer. A message with both a TTL and a
    /// schedule appears twice.
    pub(super) fn up_to(&self, last: Sequence) -> impl Iterator<Item = Sequence> {
        self.lifetimes.up_to(last).chain(self.schedules.up_to(last))
    }

    /// Returns the approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.lifetimes.bytes() + self.schedules.bytes()
    }

    pub(super) fn check_invariants(&self) {
        let Timers {
            lifetimes,
            schedules,
            // Any range of messages may be unscanned.
            scan_cursors: _,
        } = self;
        lifetimes.check_invariants();
        schedules.check_invariants();
    }
}
