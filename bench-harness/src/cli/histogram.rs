//! Renders a latency histogram as a bar chart for the terminal, with logarithmically spaced rows.

use crate::columns::{align, row};
use crate::report::quantity::{count, time};
use hdrhistogram::Histogram;

/// Draws a row for each bucket from the minimum to the maximum latency.
pub(super) fn text(title: &str, histogram: &Histogram<u64>) -> String {
    let buckets = buckets(histogram);
    let Some(max_count) = buckets.iter().map(|bucket| bucket.count).max() else {
        return String::new();
    };
    let mut rows = vec![row([title, "count", "share"])];
    let mut bars = vec![String::new()];
    for bucket in &buckets {
        let percent = 100.0 * bucket.count as f64 / histogram.len() as f64;
        rows.push(vec![
            format!("< {:>8}", time(bucket.upper_bound_ns as f64)),
            count(bucket.count),
            format!("{percent:.2} %"),
        ]);
        bars.push(bar(bucket.count, max_count));
    }
    let line = |(columns, bar)| format!("{columns}  {bar}").trim_end().to_owned() + "\n";
    align(&rows, "  ").lines().zip(bars).map(line).collect()
}

/// Counts the latencies from the previous bucket's upper bound to `upper_bound_ns`.
struct Bucket {
    upper_bound_ns: u64,
    count: u64,
}

fn buckets(histogram: &Histogram<u64>) -> Vec<Bucket> {
    let mut bounds = (0..DECADES).flat_map(|decade| STEPS.map(|step| step * 10_u64.pow(decade)));
    let mut buckets: Vec<Bucket> = Vec::new();
    let mut upper_bound_ns = 0;
    for value in histogram.iter_recorded() {
        while value.value_iterated_to() >= upper_bound_ns {
            upper_bound_ns = bounds
                .next()
                .expect("the bounds cover the histogram's range of about an hour");
            // Omit the empty buckets before the smallest value.
            if !buckets.is_empty() || value.value_iterated_to() < upper_bound_ns {
                buckets.push(Bucket {
                    upper_bound_ns,
                    count: 0,
                });
            }
        }
        let bucket = buckets.last_mut().expect("the value has a bucket");
        bucket.count += value.count_at_value();
    }
    let merge = |neighbours: &[Bucket]| Bucket {
        upper_bound_ns: neighbours[neighbours.len() - 1].upper_bound_ns,
        count: neighbours.iter().map(|bucket| bucket.count).sum(),
    };
    let buckets_per_row = buckets.len().div_ceil(ROWS_MAX).max(1);
    buckets.chunks(buckets_per_row).map(merge).collect()
}

/// Draws a bar with a resolution of one eighth of a column. The length is rounded up, so that a
/// single outlier is visible.
fn bar(count: u64, max_count: u64) -> String {
    let eighths = (count * BAR_COLUMNS * 8).div_ceil(max_count);
    let eighths = usize::try_from(eighths).expect("no bucket is fuller than the fullest");
    "█".repeat(eighths / 8) + EIGHTHS[eighths % 8]
}

/// Bucket bounds of the first decade, in nanoseconds. Each is about 1.5 times the previous one.
const STEPS: [u64; 6] = [10, 15, 20, 30, 45, 70];
const DECADES: u32 = 13;
const ROWS_MAX: usize = 16;
const BAR_COLUMNS: u64 = 40;
const EIGHTHS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Histograms;

    fn of(latencies: &[u64]) -> Histogram<u64> {
        let mut histograms = Histograms::default();
        latencies.iter().for_each(|&ns| histograms.record(ns, ns));
        histograms.corrected
    }

    #[test]
    fn an_outlier_is_visible_behind_empty_rows() {
        let mut latencies = vec![120_000; 999];
        latencies.push(250_000);
        let expected = format!(
            "  corrected   count    share
  <   150 µs    999  99.90 %  {}
  <   200 µs      0   0.00 %
  <   300 µs      1   0.10 %  ▏
",
            "█".repeat(40)
        );
        assert_eq!(text("corrected", &of(&latencies)), expected);
    }

    #[test]
    fn the_widest_range_fits_the_rows_and_counts_each_latency_once() {
        let buckets = buckets(&of(&[0, 10, 100_000, u64::MAX]));
        assert!(buckets.len() <= ROWS_MAX);
        assert_eq!(buckets.iter().map(|bucket| bucket.count).sum::<u64>(), 4);
    }

    #[test]
    fn an_empty_histogram_draws_nothing() {
        assert_eq!(text("corrected", &of(&[])), "");
    }
}
