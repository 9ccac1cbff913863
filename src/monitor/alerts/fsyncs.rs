//! Tracks the recent latency of store writes, including fsync, and detects a stalling disk.

use super::history::{RECENT_MINUTES, RECENT_SAMPLES};
use super::rules::Alert;
use serde::Serialize;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_disk::stats::{STALL_THRESHOLD, StoreMetrics};

/// The number of recent samples with a stall that raises an alert. A single stall raises none.
const STALLS_MIN: usize = 2;

#[derive(Debug, Default)]
pub struct WriteLatency {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// The cumulative number and duration of writes, as of the last sample.
    write_count: u64,
    write_time: Duration,
    /// Since when data has been waiting to be written without any write completing. `None` if no
    /// data is waiting.
    waiting_since: Option<MonoTime>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    writes: u64,
    total_time: Duration,
    /// The longest write, which may be one that is still in progress.
    longest: Duration,
}

/// Write latencies over the last few minutes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct WriteTimes {
    pub mean_seconds: f64,
    pub longest_seconds: f64,
}

impl WriteLatency {
    /// Records a sample. `longest` is the longest write that has completed since the previous call.
    pub(super) fn record(&mut self, stats: &StoreMetrics, longest: Duration, now: MonoTime) {
        let histogram = &stats.commit_batches;
        let write_count: u64 = histogram.counts().iter().sum();
        let write_time = histogram.sum();

        // A write that completes ends the wait.
        if write_count != self.write_count {
            self.waiting_since = None;
        }
        let waiting_since = self.waiting_since.unwrap_or(now);
        self.waiting_since = (stats.waiting_bytes > 0).then_some(waiting_since);

        if self.samples.len() == RECENT_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            writes: write_count - self.write_count,
            total_time: write_time.saturating_sub(self.write_time),
            longest: longest.max(now.since(waiting_since)),
        });
        self.write_count = write_count;
        self.write_time = write_time;
    }

    fn longest(&self) -> Duration {
        let durations = self.samples.iter().map(|sample| sample.longest);
        durations.max().unwrap_or_default()
    }

    /// `None` if nothing was written.
    pub fn times(&self) -> Option<WriteTimes> {
        let writes: u64 = self.samples.iter().map(|sample| sample.writes).sum();
        let total_time: Duration = self.samples.iter().map(|sample| sample.total_time).sum();
        let mean = total_time.checked_div(u32::try_from(writes).unwrap_or(u32::MAX));
        (!self.longest().is_zero()).then(|| WriteTimes {
            mean_seconds: mean.unwrap_or_else(|| self.longest()).as_secs_f64(),
            longest_seconds: self.longest().as_secs_f64(),
        })
    }

    pub(super) fn alert(&self) -> Option<Alert> {
        let stalls = self
            .samples
            .iter()
            .filter(|sample| sample.longest >= STALL_THRESHOLD);
        (stalls.count() >= STALLS_MIN).then(|| {
            let text = format!(
                "has a stalling disk: in the last {RECENT_MINUTES} minutes, several fsyncs took \
                 over a second, and the longest took {:.1} s",
                self.longest().as_secs_f64()
            );
            Alert::warning("slow_disk", text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sample is the duration of its one write in milliseconds, or 0 while a write is stuck.
    fn after(samples: &[u64]) -> WriteLatency {
        let mut flushes = WriteLatency::default();
        let mut stats = StoreMetrics::default();
        let mut now = MonoTime::ZERO;
        for millis in samples {
            let took = Duration::from_millis(*millis);
            stats.waiting_bytes = u64::from(took.is_zero());
            if !took.is_zero() {
                stats.commit_batches.record(now, now.after(took));
            }
            now = now.after(Duration::from_secs(5));
            flushes.record(&stats, took, now);
        }
        flushes
    }

    #[test]
    fn a_disk_raises_an_alert_if_it_stalls_again_or_stands_still() {
        assert!(after(&[2, 3000, 2, 0, 2]).alert().is_none());
        let alert = after(&[2, 3000, 2, 3100]).alert().expect("two stalls");
        assert!(alert.text.ends_with("the longest took 3.1 s"), "{alert:?}");
        let alert = after(&[2, 0, 0, 0]).alert().expect("no write ends");
        assert!(alert.text.ends_with("the longest took 10.0 s"), "{alert:?}");
    }

    #[test]
    fn old_writes_are_forgotten() {
        let flushes = after(&[&[3000, 3000][..], &[250; RECENT_SAMPLES]].concat());
        let times = flushes.times().expect("it has written");
        assert_eq!((times.mean_seconds, times.longest_seconds), (0.25, 0.25));
        assert!(flushes.alert().is_none() && after(&[]).times().is_none());
    }
}
