//! Tracks the recent latency of store writes, including fsync, and detects a stalling disk.

use super::history::{RECENT_MINUTES, RECENT_SAMPLES};
use super::rules::Trouble;
use serde::Serialize;
use std::collections::VecDeque;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_disk::figures::{FLUSH_STALL, Figures};

/// The number of recent samples with a stall that raises an alert. A single stall raises none.
const STALLS_MIN: usize = 2;

#[derive(Debug, Default)]
pub struct Flushes {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// The cumulative number and duration of writes, as of the last sample.
    counted: (u64, Duration),
    /// Since when data has been waiting to be written without any write completing. `None` if no
    /// data is waiting.
    waiting_since: Option<Now>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    writes: u64,
    sum: Duration,
    /// The longest write, which may be one that is still in progress.
    longest: Duration,
}

/// Write latencies over the last few minutes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct FlushTimes {
    pub mean_seconds: f64,
    pub longest_seconds: f64,
}

impl Flushes {
    /// Records a sample. `longest` is the longest write that has completed since the previous call.
    pub(super) fn add(&mut self, figures: &Figures, longest: Duration, now: Now) {
        let times = &figures.commit_batches;
        let counted = (times.counts().iter().sum::<u64>(), times.sum());
        let before = std::mem::replace(&mut self.counted, counted);
        let still_since = self.waiting_since.filter(|_| counted.0 == before.0);
        self.waiting_since = (figures.waiting_bytes > 0).then(|| still_since.unwrap_or(now));
        if self.samples.len() == RECENT_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            writes: counted.0 - before.0,
            sum: counted.1.saturating_sub(before.1),
            longest: longest.max(now.since(still_since.unwrap_or(now))),
        });
    }

    fn longest(&self) -> Duration {
        let all = self.samples.iter().map(|one| one.longest);
        all.max().unwrap_or_default()
    }

    /// `None` if nothing was written.
    pub fn times(&self) -> Option<FlushTimes> {
        let writes: u64 = self.samples.iter().map(|one| one.writes).sum();
        let sum: Duration = self.samples.iter().map(|one| one.sum).sum();
        let mean = sum.checked_div(u32::try_from(writes).unwrap_or(u32::MAX));
        (!self.longest().is_zero()).then(|| FlushTimes {
            mean_seconds: mean.unwrap_or_else(|| self.longest()).as_secs_f64(),
            longest_seconds: self.longest().as_secs_f64(),
        })
    }

    pub(super) fn trouble(&self) -> Option<Trouble> {
        let stalls = self.samples.iter().filter(|one| one.longest >= FLUSH_STALL);
        (stalls.count() >= STALLS_MIN).then(|| {
            let text = format!(
                "has a stalling disk: in the last {RECENT_MINUTES} minutes, several fsyncs took \
                 over a second, and the longest took {:.1} s",
                self.longest().as_secs_f64()
            );
            Trouble::warning("slow_disk", text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sample is the duration of its one write in milliseconds, or 0 while a write is stuck.
    fn after(samples: &[u64]) -> Flushes {
        let mut flushes = Flushes::default();
        let mut figures = Figures::default();
        let mut now = Now::ZERO;
        for millis in samples {
            let took = Duration::from_millis(*millis);
            figures.waiting_bytes = u64::from(took.is_zero());
            if !took.is_zero() {
                figures.commit_batches.record(now, now.after(took));
            }
            now = now.after(Duration::from_secs(5));
            flushes.add(&figures, took, now);
        }
        flushes
    }

    #[test]
    fn a_disk_is_a_trouble_if_it_stalls_again_or_stands_still() {
        assert!(after(&[2, 3000, 2, 0, 2]).trouble().is_none());
        let trouble = after(&[2, 3000, 2, 3100]).trouble().expect("two stalls");
        assert!(
            trouble.text.ends_with("the longest took 3.1 s"),
            "{trouble:?}"
        );
        let trouble = after(&[2, 0, 0, 0]).trouble().expect("no write ends");
        assert!(
            trouble.text.ends_with("the longest took 10.0 s"),
            "{trouble:?}"
        );
    }

    #[test]
    fn old_writes_are_forgotten() {
        let flushes = after(&[&[3000, 3000][..], &[250; RECENT_SAMPLES]].concat());
        let times = flushes.times().expect("it has written");
        assert_eq!((times.mean_seconds, times.longest_seconds), (0.25, 0.25));
        assert!(flushes.trouble().is_none() && after(&[]).times().is_none());
    }
}
