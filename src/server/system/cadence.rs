//! The schedule on which the server publishes its statistics: often at first, then every ten
//! seconds (nats-server `heartbeatStatsz`, `limitStatsz`).

use std::time::Duration;
use trunkline_base::clock::Now;

const FIRST: Duration = Duration::from_millis(250);
const LAST: Duration = Duration::from_secs(10);
/// A scheduled publication is postponed until this long after the previous one, or until the
/// current interval has passed if that is shorter.
const APART_MIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Cadence {
    interval: Duration,
    next_at: Now,
    published_at: Option<Now>,
}

impl Cadence {
    pub(super) fn starting(now: Now) -> Cadence {
        Cadence {
            interval: FIRST,
            next_at: now.after(FIRST),
            published_at: None,
        }
    }

    /// When to call [`Cadence::take_due`] again.
    pub(super) fn next_at(&self) -> Now {
        self.next_at
    }

    /// Whether the statistics must be published now. Advances the schedule.
    pub(super) fn take_due(&mut self, now: Now) -> bool {
        if now < self.next_at {
            return false;
        }
        self.interval = (self.interval * 2).min(LAST);
        self.next_at = now.after(self.interval);
        let apart = self.interval.min(APART_MIN);
        if let Some(published_at) = self.published_at
            && now.since(published_at) < apart
        {
            self.next_at = published_at.after(apart);
            return false;
        }
        self.published_at = Some(now);
        true
    }

    /// Records a publication that a request triggered.
    pub(super) fn published(&mut self, now: Now) {
        self.published_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_to_ten_seconds() {
        let mut cadence = Cadence::starting(Now::ZERO);
        let mut published = Vec::new();
        while published.len() < 8 {
            let now = cadence.next_at();
            if cadence.take_due(now) {
                published.push(now.since(Now::ZERO).as_millis());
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
        let mut cadence = Cadence::starting(Now::ZERO);
        let at = |ms| Now::ZERO.after(Duration::from_millis(ms));
        assert!(!cadence.take_due(at(249)));
        cadence.published(at(200));
        assert!(!cadence.take_due(at(250)), "too close");
        assert_eq!(cadence.next_at(), at(700));
        assert!(cadence.take_due(at(1_200)));
    }
}
