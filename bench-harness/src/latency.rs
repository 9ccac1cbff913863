//! Latency histograms. Each load thread has its own. The histograms are merged every second, and
//! written in HdrHistogram's file formats.
//!
//! - Histograms cover one nanosecond to one hour with three significant digits, in about 300 KiB
//!   each.
//! - Recording never allocates and never fails. Values above an hour count as an hour. *Hot path.*
//! - A `.hgrm` file has percentiles (in microseconds); a `.hlog` file is an interval log (in
//!   nanoseconds).

use crate::record::{Distribution, Latency};
use crate::timeline::Interval;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::interval_log::{
    IntervalLogWriterBuilder, IntervalLogWriterError, Tag,
};
use hdrhistogram::serialization::{Deserializer, V2DeflateSerializer};
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

/// The latencies of a run or of a thread.
#[derive(Debug, Clone)]
pub struct Histograms {
    /// Measured from the time at which the message was scheduled to be sent, which corrects for
    /// coordinated omission.
    pub corrected: Histogram<u64>,
    /// Measured from the time at which the message was actually written.
    pub service: Histogram<u64>,
}

impl Default for Histograms {
    fn default() -> Histograms {
        Histograms {
            corrected: histogram(),
            service: histogram(),
        }
    }
}

impl Histograms {
    #[inline]
    pub fn record(&mut self, corrected_ns: u64, service_ns: u64) {
        self.record_n(corrected_ns, service_ns, 1);
    }

    #[inline]
    pub(crate) fn record_n(&mut self, corrected_ns: u64, service_ns: u64, count: u64) {
        self.corrected.saturating_record_n(corrected_ns, count);
        self.service.saturating_record_n(service_ns, count);
    }

    pub fn merge(&mut self, other: &Histograms) {
        for (target, source) in [
            (&mut self.corrected, &other.corrected),
            (&mut self.service, &other.service),
        ] {
            target
                .add(source)
                .expect("all histograms here have the same bounds");
        }
    }

    /// Decodes the histograms of recorded latencies, and merges them. Returns `None` if there are
    /// none.
    ///
    /// # Errors
    /// If a histogram cannot be decoded.
    pub fn decode<'a>(
        latencies: impl IntoIterator<Item = &'a Latency>,
    ) -> Result<Option<Histograms>, String> {
        let mut sum: Option<Histograms> = None;
        for latency in latencies {
            let sum = sum.get_or_insert_default();
            for (target, recorded) in [
                (&mut sum.corrected, &latency.corrected),
                (&mut sum.service, &latency.service),
            ] {
                target
                    .add(recorded.decode()?)
                    .map_err(|error| error.to_string())?;
            }
        }
        Ok(sum)
    }

    pub fn is_empty(&self) -> bool {
        self.corrected.is_empty()
    }

    pub fn latency(&self) -> Latency {
        Latency {
            corrected: distribution(&self.corrected),
            service: distribution(&self.service),
        }
    }
}

impl Distribution {
    /// Decodes the full histogram. The error is a short description.
    pub(crate) fn decode(&self) -> Result<Histogram<u64>, String> {
        let bytes = BASE64_STANDARD
            .decode(&self.histogram)
            .map_err(|error| format!("no base64: {error}"))?;
        let histogram: Histogram<u64> = Deserializer::new()
            .deserialize(&mut bytes.as_slice())
            .map_err(|error| format!("no HdrHistogram: {error:?}"))?;
        if histogram.len() != self.count {
            return Err(format!(
                "it has {} values instead of {}",
                histogram.len(),
                self.count
            ));
        }
        Ok(histogram)
    }
}

/// Writes an interval log with the tags `corrected` and `service`. It repeats the corrected
/// histograms without a tag, because HdrHistogram's reader looks for those by default. An interval
/// without deliveries has empty histograms.
pub fn write_hlog(
    timeline: &[Interval],
    start_time: SystemTime,
    out: &mut impl Write,
) -> io::Result<()> {
    let mut serializer = V2DeflateSerializer::new();
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("[Histogram log format version 1.3]")
        .with_start_time(start_time)
        .with_base_time(start_time)
        .with_max_value_divisor(1e6)
        .begin_log_with(out, &mut serializer)?;
    let duration = |seconds| Duration::try_from_secs_f64(seconds).map_err(io::Error::other);
    for interval in timeline {
        let histograms = Histograms::decode(&interval.latency).map_err(io::Error::other)?;
        let Histograms { corrected, service } = histograms.unwrap_or_default();
        let start = duration(interval.start_s)?;
        let length = duration(interval.duration_s)?;
        for (tag, histogram) in [
            (Tag::new("corrected"), &corrected),
            (Tag::new("service"), &service),
            (None, &corrected),
        ] {
            log.write_histogram(histogram, start, length, tag)
                .map_err(|error| match error {
                    IntervalLogWriterError::IoError(error) => error,
                    IntervalLogWriterError::SerializeError(error) => io::Error::other(error),
                })?;
        }
    }
    Ok(())
}

/// Writes the percentile file of a histogram.
pub fn write_hgrm(histogram: &Histogram<u64>, out: &mut impl Write) -> io::Result<()> {
    let to_us = |ns: f64| ns / 1e3;
    #[expect(
        clippy::cast_precision_loss,
        reason = "an hour in ns is far below 2^53"
    )]
    let to_f64 = |value: u64| value as f64;
    writeln!(
        out,
        "{:>12} {:>14} {:>10} {:>14}\n",
        "Value", "Percentile", "TotalCount", "1/(1-Percentile)"
    )?;
    let mut count = 0;
    for step in histogram.iter_quantiles(TICKS_PER_HALF_DISTANCE) {
        count += step.count_since_last_iteration();
        let value = to_us(to_f64(step.value_iterated_to().min(histogram.max())));
        let quantile = step.quantile_iterated_to();
        write!(out, "{value:>12.3} {quantile:>14.12} {count:>10}")?;
        if quantile < 1.0 {
            writeln!(out, " {:>14.2}", 1.0 / (1.0 - quantile))?
        } else {
            writeln!(out)?
        }
    }
    writeln!(
        out,
        "#[Mean    = {:>12.3}, StdDeviation   = {:>12.3}]",
        to_us(histogram.mean()),
        to_us(histogram.stdev())
    )?;
    writeln!(
        out,
        "#[Max     = {:>12.3}, Total count    = {:>12}]",
        to_us(to_f64(histogram.max())),
        histogram.len()
    )?;
    writeln!(
        out,
        "#[Buckets = {:>12}, SubBuckets     = {:>12}]",
        histogram.buckets(),
        SUB_BUCKETS
    )
}

fn distribution(histogram: &Histogram<u64>) -> Distribution {
    Distribution {
        count: histogram.len(),
        min_ns: histogram.min(),
        mean_ns: histogram.mean(),
        p50_ns: histogram.value_at_quantile(0.5),
        p90_ns: histogram.value_at_quantile(0.9),
        p99_ns: histogram.value_at_quantile(0.99),
        p999_ns: histogram.value_at_quantile(0.999),
        p9999_ns: histogram.value_at_quantile(0.9999),
        max_ns: histogram.max(),
        histogram: encode(histogram),
    }
}

/// Encodes the histogram like the last field of an interval log line.
fn encode(histogram: &Histogram<u64>) -> String {
    let mut line = Vec::new();
    let mut serializer = V2DeflateSerializer::new();
    let mut log = IntervalLogWriterBuilder::new()
        .begin_log_with(&mut line, &mut serializer)
        .expect("writing to a Vec cannot fail");
    log.write_histogram(histogram, Duration::ZERO, Duration::ZERO, None)
        .expect("writing to a Vec cannot fail");
    let line = String::from_utf8_lossy(&line);
    let field = line.trim_end().rsplit(',').next();
    field.unwrap_or_default().to_owned()
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, HOUR_NS, SIGNIFICANT_DIGITS)
        .expect("the constant bounds are valid")
}

const HOUR_NS: u64 = 3_600_000_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
/// The number of sub-buckets that three significant digits require.
const SUB_BUCKETS: u32 = 2048;
const TICKS_PER_HALF_DISTANCE: u32 = 5;

#[cfg(test)]
mod tests {
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};
    use proptest::prelude::*;

    use super::*;

    fn of(delays: &[u64]) -> Histograms {
        let mut histograms = Histograms::default();
        for &delay in delays {
            histograms.record(delay, delay / 2);
        }
        histograms
    }

    proptest! {
        /// Compares with a sorted list.
        #[test]
        fn merged_threads_agree_with_a_sorted_list(
            first in prop::collection::vec(1_u64..10_000_000_000, 1..200),
            second in prop::collection::vec(1_u64..10_000_000_000, 1..200),
        ) {
            let mut merged = of(&first);
            merged.merge(&of(&second));
            let mut sorted = [first, second].concat();
            sorted.sort_unstable();
            let summary = merged.latency().corrected;
            prop_assert_eq!(summary.count, sorted.len() as u64);
            for (quantile, found) in [(0.5, summary.p50_ns), (0.9, summary.p90_ns), (0.99, summary.p99_ns)] {
                #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "below 400")]
                let rank = (quantile * sorted.len() as f64).ceil() as usize;
                let exact = sorted[rank - 1];
                prop_assert!(found.abs_diff(exact) <= exact / 500 + 1, "{} is not about {}", found, exact);
            }
        }
    }

    #[test]
    fn counts_longer_than_an_hour_as_an_hour() {
        let summary = of(&[u64::MAX]).latency().corrected;
        assert_eq!(summary.count, 1);
        assert!(summary.max_ns >= HOUR_NS);
    }

    #[test]
    fn an_interval_log_reads_back() {
        let histograms = of(&[100, 2_000, 30_000]);
        let mut log = Vec::new();
        let start_time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        let interval = Interval {
            start_s: 0.0,
            duration_s: 1.0,
            counts: crate::timeline::Counts::default(),
            latency: Some(histograms.latency()),
        };
        write_hlog(&[interval], start_time, &mut log).unwrap();
        let mut found = Vec::new();
        for entry in IntervalLogIterator::new(&log) {
            if let Ok(LogEntry::Interval(interval)) = entry {
                let tag = interval.tag().map_or("", |tag| tag.as_str()).to_owned();
                found.push((tag, interval.encoded_histogram().to_owned()));
            }
        }
        let expected = [
            ("corrected".to_owned(), encode(&histograms.corrected)),
            ("service".to_owned(), encode(&histograms.service)),
            (String::new(), encode(&histograms.corrected)),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn the_text_form_is_the_whole_histogram() {
        use hdrhistogram::serialization::V2Serializer;
        let histograms = of(&[100, 2_000, 2_000, 30_000]);
        // The V2 format and its compressed text must have the same counts.
        let mut plain = Vec::new();
        hdrhistogram::serialization::Serializer::serialize(
            &mut V2Serializer::new(),
            &histograms.corrected,
            &mut plain,
        )
        .unwrap();
        let read: Histogram<u64> = Deserializer::new().deserialize(&mut &plain[..]).unwrap();
        assert_eq!(encode(&read), encode(&histograms.corrected));
        assert!(encode(&read).starts_with("HISTFAAA"));
    }

    #[test]
    fn a_plot_file_has_the_columns_that_viewers_look_for() {
        let delays: Vec<u64> = (1..=1000).map(|us| us * 1000).collect();
        let mut file = Vec::new();
        write_hgrm(&of(&delays).corrected, &mut file).unwrap();
        let text = String::from_utf8(file).unwrap();
        let mut lines = text.lines();
        let titles: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
        assert_eq!(
            titles,
            ["Value", "Percentile", "TotalCount", "1/(1-Percentile)"]
        );
        let rows: Vec<Vec<f64>> = lines
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(|line| {
                line.split_whitespace()
                    .map(|field| field.parse().unwrap())
                    .collect()
            })
            .collect();
        let median = rows.iter().find(|row| (row[1] - 0.5).abs() < 1e-9).unwrap();
        assert!((median[0] - 500.0).abs() < 1.0 && (median[2] - 500.0).abs() < 1.0);
        let last = rows.last().unwrap();
        assert_eq!(last[2], 1000.0);
        assert!(rows.windows(2).all(|pair| pair[0][0] <= pair[1][0]));
        assert!(text.contains("#[Max     =     1000."), "{text}");
    }
}
