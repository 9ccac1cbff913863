//! What happened in each second of a run.
//!
//! The load threads cut their counters into intervals. The run's totals, its latency distribution,
//! the progress line, the interval log and the plots are all derived from those intervals, so they
//! cannot disagree. `docs/records.md` of this package describes the fields for other programs.

use crate::latency::Histograms;
use crate::record::Latency;
use serde::{Deserialize, Serialize};
use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub};

/// Length of an interval. Only the last one of a run differs.
pub(crate) const INTERVAL_NS: u64 = 1_000_000_000;

/// A message counts as late if it has not been written this long after its scheduled time.
pub(crate) const LATE_NS: u64 = 100_000_000;

/// Event counts for one interval, or for a whole run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Publishes and requests.
    pub sent: u64,
    pub sent_bytes: u64,
    /// Successful replies: acks of a stream or an MQTT server, and responses to requests.
    pub acknowledged: u64,
    /// Deliveries to subscribers. In a request-reply load, the successful replies.
    pub delivered: u64,
    pub delivered_bytes: u64,
    /// Error replies, including "no responders".
    pub rejected: u64,
    /// Messages that got no reply within the timeout, or whose connection broke first. If the reply
    /// arrives later, the message also counts as acknowledged or rejected then.
    pub timed_out: u64,
    /// Scheduled messages that were not written within 100 ms of their time.
    pub late: u64,
    /// Scheduled messages that were never written. They also count as late.
    pub unsent: u64,
    pub disconnects: u64,
    pub reconnects: u64,
    /// Pull requests that were repeated because a consumer failed over or stopped responding.
    pub pull_retries: u64,
    /// Deliveries that arrived before their send time, which shows that two clocks disagree.
    pub early: u64,
}

impl Counts {
    fn combine(self, other: Counts, operation: fn(u64, u64) -> u64) -> Counts {
        Counts {
            sent: operation(self.sent, other.sent),
            sent_bytes: operation(self.sent_bytes, other.sent_bytes),
            acknowledged: operation(self.acknowledged, other.acknowledged),
            delivered: operation(self.delivered, other.delivered),
            delivered_bytes: operation(self.delivered_bytes, other.delivered_bytes),
            rejected: operation(self.rejected, other.rejected),
            timed_out: operation(self.timed_out, other.timed_out),
            late: operation(self.late, other.late),
            unsent: operation(self.unsent, other.unsent),
            disconnects: operation(self.disconnects, other.disconnects),
            reconnects: operation(self.reconnects, other.reconnects),
            pull_retries: operation(self.pull_retries, other.pull_retries),
            early: operation(self.early, other.early),
        }
    }

    /// Whether a connection broke or a consumer failed over. NATS then allows core messages to be
    /// dropped, and stored ones to be redelivered.
    pub(crate) fn has_failover(&self) -> bool {
        self.disconnects > 0 || self.pull_retries > 0
    }

    pub(crate) fn has_failed_requests(&self) -> bool {
        self.rejected > 0 || self.timed_out > 0 || self.pull_retries > 0
    }

    /// The counts that are zero in a healthy run, with their names for reports.
    pub(crate) fn problems(&self) -> [(&'static str, u64); 4] {
        [
            ("rejected", self.rejected),
            ("timed out", self.timed_out),
            ("not sent in time", self.late),
            ("reconnects", self.reconnects),
        ]
    }
}

/// Saturates, because counts may come from files.
impl Add for Counts {
    type Output = Counts;

    fn add(self, other: Counts) -> Counts {
        self.combine(other, u64::saturating_add)
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        *self = *self + other;
    }
}

impl Sub for Counts {
    type Output = Counts;

    fn sub(self, earlier: Counts) -> Counts {
        self.combine(earlier, |now, earlier| now - earlier)
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Counts>>(counts: I) -> Counts {
        counts.fold(Counts::default(), Add::add)
    }
}

/// One second of a run. The last interval covers the remainder, between 0.5 s and 1.5 s unless the
/// run is shorter.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    /// Offset from the start of the measurement.
    pub start_s: f64,
    pub duration_s: f64,
    #[serde(flatten)]
    pub counts: Counts,
    /// Latencies of the deliveries that arrived in this interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency: Option<Latency>,
}

impl Interval {
    /// Converts a count of this interval to a rate.
    pub fn per_s(&self, count: u64) -> f64 {
        if self.duration_s > 0.0 {
            count as f64 / self.duration_s
        } else {
            0.0
        }
    }

    pub(crate) fn end_s(&self) -> f64 {
        self.start_s + self.duration_s
    }

    /// Adds the events of `other`, and extends this interval to its end.
    ///
    /// # Errors
    /// If a histogram cannot be decoded.
    pub(crate) fn merge(&mut self, other: &Interval) -> Result<(), String> {
        let latencies = [&self.latency, &other.latency].into_iter().flatten();
        self.latency = Histograms::decode(latencies)?.map(|sum| sum.latency());
        self.counts += other.counts;
        self.duration_s = self.end_s().max(other.end_s()) - self.start_s;
        Ok(())
    }
}

/// The counts of all intervals together.
pub fn totals(timeline: &[Interval]) -> Counts {
    timeline.iter().map(|interval| interval.counts).sum()
}

/// Cuts the timeline at `end_s`, and adds what was counted afterwards to its last interval.
///
/// A run notices its end only after waiting for missing deliveries. That wait is not part of the
/// measurement. A last interval of less than half a second is also merged into the previous one,
/// because its rates would be mostly noise.
pub(crate) fn truncate_at(timeline: &mut Vec<Interval>, end_s: f64) {
    while let [.., previous, last] = &mut timeline[..]
        && last.start_s + 0.5 > end_s
    {
        previous
            .merge(last)
            .expect("this process encoded both histograms");
        timeline.pop();
    }
    if let Some(last) = timeline.last_mut() {
        last.duration_s = (end_s - last.start_s).max(0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(start_s: f64, sent: u64, latency_ns: u64) -> Interval {
        let mut histograms = Histograms::default();
        histograms.record(latency_ns, latency_ns);
        Interval {
            start_s,
            duration_s: 1.0,
            counts: Counts {
                sent,
                ..Counts::default()
            },
            latency: Some(histograms.latency()),
        }
    }

    #[test]
    fn a_short_remainder_joins_the_interval_before_it() {
        let mut timeline = vec![
            interval(0.0, 100, 10),
            interval(1.0, 20, 20),
            interval(2.0, 3, 900),
            interval(3.0, 0, 30),
        ];
        truncate_at(&mut timeline, 2.25);
        assert_eq!(totals(&timeline).sent, 123);
        let [_, last] = &timeline[..] else {
            panic!("{timeline:?}");
        };
        assert_eq!((last.start_s, last.duration_s), (1.0, 1.25));
        let latency = &last.latency.as_ref().unwrap().corrected;
        assert_eq!((latency.count, latency.max_ns), (3, 900));
    }

    #[test]
    fn a_short_run_keeps_its_only_interval() {
        let mut timeline = vec![interval(0.0, 7, 10)];
        truncate_at(&mut timeline, 0.25);
        assert_eq!(timeline[0].per_s(7), 28.0);
    }
}
