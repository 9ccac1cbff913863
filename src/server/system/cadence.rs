//! The schedule on which the server publishes its statistics: often at first, then every ten
//! seconds (nats-server `heartbeatStatsz`, `limitStatsz`).

use std::time::Duration;
use trunkline_base::clock::MonoTime;

const INITIAL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// A scheduled publication is postponed until this long after the previous one, or until the
/// current interval has passed if that is shorter.
const MIN_SPACING: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct StatsSchedule {
    interval: Duration,
    next_at: MonoTime,
    published_at: Option<MonoTime>,
}

impl StatsSchedule {
    pub(super) fn new(now: MonoTime) -> StatsSchedule {
        StatsSchedule {
            interval: INITIAL_INTERVAL,
            next_at: now.after(INITIAL_INTERVAL),
            published_at: None,
        }
    }

    /// When to call [`StatsSchedule::take_due`] again.
    pub(super) fn next_at(&self) -> MonoTime {
        self.next_at
    }

    /// Whether the statistics must be published now. Advances the schedule.
    pub(super) fn take_due(&mut self, now: MonoTime) -> bool {
        if now < self.next_at {
            return false;
        }

        self.interval = (self.interval * 2).min(MAX_INTERVAL);
        self.next_at = now.after(self.interval);

        let spacing = self.interval.min(MIN_SPACING);
        if let Some(published_at) = self.published_at
            && now.since(published_at) < spacing
        {
            self.next_at = published_at.after(spacing);
            return false;
        }
        self.published_at = Some(now);
        true
    }

    /// Records a publication that a request triggered.
    pub(super) fn record_published(&mut self, now: MonoTime) {
        self.published_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_to_ten_seconds() {
        let mut cadence = StatsSchedule::new(MonoTime::ZERO);
        let mut published = Vec::new();
        while published.len() < 8 {
            let now = cadence.next_at();
            if cadence.take_due(now) {
                published.push(now.since(MonoTime::ZERO).as_millis());
            }
        }
        // These times match nats-server's.
        assert_eq!(
            published,
            [250, 1_250, 3_250, 7_250, 15_250, 25_250, 35_250, 45_250]
        );
    }

    #[test]
    fn a_requested_publication_replaces_the_next() {
        let mut cadence = StatsSchedule::new(MonoTime::ZERO);
        let at = |ms| MonoTime::ZERO.after(Duration::from_millis(ms));
        assert!(!cadence.take_due(at(249)));
        cadence.record_published(at(200));
        assert!(!cadence.take_due(at(250)), "too close");
        assert_eq!(cadence.next_at(), at(700));
        assert!(cadence.take_due(at(1_200)));
    }
}
