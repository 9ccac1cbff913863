//! The NATS Streaming adapter's timers.

use std::collections::{BTreeMap, BTreeSet};
use trunkline_base::clock::MonoTime;
use trunkline_log::Sequence;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Probe,
    Publishes,
    Listing,
    Call(u64),
    Client(Sequence),
    Channel(u64),
    Group(u64),
}

/// The set of timers. Each has at most one deadline.
#[derive(Debug, Default)]
pub(super) struct Timers {
    deadlines: BTreeMap<Timer, MonoTime>,
    by_deadline: BTreeSet<(MonoTime, Timer)>,
}

impl Timers {
    pub(super) fn set(&mut self, timer: Timer, at: MonoTime) {
        self.cancel(timer);
        if at < MonoTime::NEVER {
            self.deadlines.insert(timer, at);
            self.by_deadline.insert((at, timer));
        }
    }

    /// Sets a timer unless it is already due earlier. The timer may thus fire before `at`, so its
    /// handler must recheck what is due.
    pub(super) fn set_at_latest(&mut self, timer: Timer, at: MonoTime) {
        if self.deadlines.get(&timer).is_none_or(|set| at < *set) {
            self.set(timer, at);
        }
    }

    pub(super) fn cancel(&mut self, timer: Timer) {
        if let Some(at) = self.deadlines.remove(&timer) {
            self.by_deadline.remove(&(at, timer));
        }
    }

    pub(super) fn take_due(&mut self, now: MonoTime) -> Option<Timer> {
        let (_, timer) = *self.by_deadline.first().filter(|(at, _)| *at <= now)?;
        self.cancel(timer);
        Some(timer)
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.by_deadline
            .first()
            .map_or(MonoTime::NEVER, |(at, _)| *at)
    }
}
