//! The progress line, which shows the statistics of the run's most recent interval. On a terminal
//! it is rewritten in place. Otherwise one line per second is printed, if requested.

use crate::load::{Phase, Progress};
use crate::report::{quantity, timeline};
use std::io::{self, IsTerminal, Write};

/// A progress line on standard error. Dropping the value clears the line.
#[derive(Debug)]
pub(super) struct ProgressLine {
    style: Style,
    /// Printed at the start of the line, for example to identify a run within a comparison.
    prefix: String,
    is_visible: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    Silent,
    InPlace,
    Lines,
}

impl ProgressLine {
    pub(super) fn new(is_requested: bool) -> ProgressLine {
        let style = match (io::stderr().is_terminal(), is_requested) {
            (true, _) => Style::InPlace,
            (false, true) => Style::Lines,
            (false, false) => Style::Silent,
        };
        ProgressLine {
            style,
            prefix: String::new(),
            is_visible: false,
        }
    }

    /// Sets the prefix for the next run.
    pub(super) fn set_prefix(&mut self, prefix: String) {
        self.prefix = prefix;
    }

    pub(super) fn show(&mut self, progress: &Progress<'_>) {
        if self.style == Style::Silent {
            return;
        }
        let text = format!("{}{}", self.prefix, line(progress));
        // A failure to print progress must not fail the run.
        let mut out = io::stderr().lock();
        if self.style == Style::InPlace {
            // Move to the start of the line, and erase it.
            let _ = write!(out, "\r\x1b[K{text}");
            self.is_visible = true;
        } else {
            let _ = writeln!(out, "{text}");
        }
        let _ = out.flush();
    }

    pub(super) fn clear(&mut self) {
        if self.is_visible {
            let mut out = io::stderr().lock();
            let _ = write!(out, "\r\x1b[K");
            let _ = out.flush();
            self.is_visible = false;
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}

fn line(progress: &Progress<'_>) -> String {
    let phase = match progress.phase {
        Phase::Connecting => "connecting",
        Phase::WarmUp => "warm-up",
        Phase::Measuring => "measuring",
        Phase::Draining => "waiting for deliveries",
    };
    let Some(interval) = progress.interval else {
        return phase.to_owned();
    };
    let mut text = format!(
        "{phase} {:.1} s  published {} ({})  delivered {} ({})",
        interval.end_s(),
        quantity::count(progress.totals.sent),
        quantity::rate(interval.per_s(interval.counts.sent)),
        quantity::count(progress.totals.delivered),
        quantity::rate(interval.per_s(interval.counts.delivered)),
    );
    if let Some(latency) = &interval.latency {
        let p99_ns = latency.corrected.p99_ns as f64;
        text += &format!("  p99 {}", quantity::time(p99_ns));
    }
    let problems = timeline::problems(&interval.counts);
    if !problems.is_empty() {
        text += &format!("  {problems}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Histograms;
    use crate::timeline::{Counts, Interval};

    #[test]
    fn the_line_shows_the_last_interval_and_its_problems() {
        let mut histograms = Histograms::default();
        histograms.record(12_300, 12_300);
        let counts = Counts {
            sent: 500_000,
            delivered: 499_500,
            rejected: 7,
            ..Counts::default()
        };
        let interval = Interval {
            start_s: 1.0,
            duration_s: 1.0,
            counts,
            latency: Some(histograms.latency()),
        };
        let progress = Progress {
            phase: Phase::Measuring,
            totals: counts + counts,
            interval: Some(&interval),
        };
        assert_eq!(
            line(&progress),
            "measuring 2.0 s  published 1,000,000 (500 k/s)  delivered 999,000 (500 k/s)  \
             p99 12.3 µs  7 rejected"
        );
    }
}
