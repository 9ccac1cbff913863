//! A histogram of durations with power-of-two buckets. *Hot path.*
//!
//! Invariant: each recorded duration is counted in exactly one bucket and in the sum. A negative
//! duration counts as zero.

use super::clock::MonoTime;
use std::time::Duration;

/// The number of durations in each bucket, and their sum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Histogram {
    counts: [u64; BUCKETS],
    sum_nanos: u64,
}

/// Number of buckets: up to 1 µs, 2 µs, 4 µs and so on. The last is unbounded.
const BUCKETS: usize = 17;

impl Histogram {
    /// The upper bounds of all buckets but the last.
    pub fn bounds() -> impl Iterator<Item = Duration> {
        (0..BUCKETS - 1).map(|bucket| Duration::from_nanos(1024 << bucket))
    }

    /// Records the time from `started_at` to `ended_at`.
    #[inline]
    pub fn record(&mut self, started_at: MonoTime, ended_at: MonoTime) {
        let nanos = ended_at.nanos().saturating_sub(started_at.nanos());
        // The bucket is the bit length of the duration in units of 1,024 ns.
        let bucket = u64::BITS - (nanos >> 10).leading_zeros();
        self.counts[(bucket as usize).min(BUCKETS - 1)] += 1;
        self.sum_nanos = self.sum_nanos.saturating_add(nanos);
    }

    /// The number of durations in each bucket.
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }

    /// The sum of all durations.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(took: Duration) -> Histogram {
        let mut histogram = Histogram::default();
        histogram.record(MonoTime::ZERO, MonoTime::ZERO.after(took));
        histogram
    }

    #[test]
    fn a_class_ends_at_its_step() {
        for (step, bucket) in Histogram::bounds().zip(0..) {
            for (took, bucket) in [(step - Duration::from_nanos(1), bucket), (step, bucket + 1)] {
                let histogram = after(took);
                assert_eq!(histogram.counts()[bucket], 1, "{took:?}");
                assert_eq!(histogram.sum(), took);
            }
        }
        assert_eq!(Histogram::bounds().count() + 1, BUCKETS);
    }

    #[test]
    fn extreme_durations_are_counted() {
        let longest = after(Duration::MAX);
        assert_eq!(longest.counts()[BUCKETS - 1], 1);
        let mut ahead = longest;
        ahead.record(MonoTime::ZERO.after(Duration::from_secs(1)), MonoTime::ZERO);
        assert_eq!(
            (ahead.counts()[0], ahead.sum()),
            (1, longest.sum()),
            "it counts as no time"
        );
        ahead.record(MonoTime::ZERO, MonoTime::NEVER);
        assert_eq!(ahead.sum(), longest.sum(), "the sum does not wrap");
    }
}
