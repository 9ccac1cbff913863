//! The traffic since `top` started, drawn as sparklines. No I/O.
//!
//! - The last [`POINTS_MAX`] samples are kept.
//! - Each column shows the peak rate of its time span, so a short spike stays visible after hours.

use super::number_format;
use super::state::{Options, Rates};
use std::collections::VecDeque;
use std::iter::once;
use std::time::Duration;

/// Maximum number of samples kept: a day at one per second, in 4 MB.
pub(super) const POINTS_MAX: usize = 86_400;

#[derive(Debug)]
pub(super) struct History {
    /// The interval between samples.
    interval: Duration,
    points: VecDeque<Point>,
}

/// The combined inbound and outbound rates between two samples.
#[derive(Clone, Copy, Debug)]
struct Point {
    since: Duration,
    until: Duration,
    msgs: f64,
    bytes: f64,
}

impl History {
    pub(super) fn new(interval: Duration) -> History {
        History {
            interval,
            points: VecDeque::new(),
        }
    }

    /// Records the rates between the samples taken at `since` and `until`.
    pub(super) fn add(&mut self, since: Duration, until: Duration, rates: Rates) {
        if self.points.len() == POINTS_MAX {
            self.points.pop_front();
        }
        self.points.push_back(Point {
            since,
            until,
            msgs: rates.in_msgs + rates.out_msgs,
            bytes: rates.in_bytes + rates.out_bytes,
        });
    }

    /// Renders a sparkline of messages, a sparkline of bytes, and their time axis.
    pub(super) fn lines(&self, width: usize, options: &Options) -> [String; LINES] {
        let columns = width.saturating_sub(LABEL_WIDTH + PEAK_WIDTH);
        let step = self.column_span(columns, options.recent_only);
        let msgs = self.column_peaks(columns, step, |point| point.msgs);
        let bytes = self.column_peaks(columns, step, |point| point.bytes);
        let msgs_max = number_format::rate(peak(&msgs), options.raw_counts);
        let bytes_max = number_format::byte_rate(peak(&bytes), options.raw_bytes);
        let ago = number_format::span(step * u32::try_from(columns).unwrap_or(u32::MAX));
        [
            format!("  Msgs/Sec   {}  max {msgs_max}", sparkline(&msgs)),
            format!("  Bytes/Sec  {}  max {bytes_max}", sparkline(&bytes)),
            format!(
                "  In + Out   {:width$} now",
                format!("{ago} ago"),
                width = columns.saturating_sub(" now".len())
            ),
        ]
    }

    /// Returns the time span of one column. It is a multiple of the sample interval, so that all
    /// columns cover the same number of samples.
    fn column_span(&self, columns: usize, is_recent_only: bool) -> Duration {
        let first_and_last = self.points.front().zip(self.points.back());
        let visible_span = match first_and_last {
            Some((first, last)) if !is_recent_only => last.until.saturating_sub(first.since),
            _ => Duration::ZERO,
        };
        let columns = u32::try_from(columns).unwrap_or(u32::MAX);
        let samples = visible_span
            .as_millis()
            .div_ceil(self.interval.as_millis().max(1));
        let samples = u32::try_from(samples).unwrap_or(u32::MAX);
        self.interval * samples.div_ceil(columns.max(1)).max(1)
    }

    /// Returns the peak value of each column, newest last. `None` marks a column without samples.
    fn column_peaks(
        &self,
        count: usize,
        step: Duration,
        value: fn(&Point) -> f64,
    ) -> Vec<Option<f64>> {
        let mut columns = vec![None; count];

        // Columns start at fixed times, so that a peak stays in its column when a new sample
        // arrives.
        let column = |at: Duration| {
            let step = step.as_millis().max(1);
            usize::try_from((at.as_millis() + step / 2) / step).unwrap_or(usize::MAX)
        };

        let Some(last) = self.points.back() else {
            return columns;
        };
        let end = column(last.until).max(column(last.since) + 1);

        for point in self.points.iter().rev() {
            let start = column(point.since);
            // `newest` and `oldest` count columns back from the right edge.
            let newest = end - column(point.until).clamp(start + 1, end);
            if newest >= count {
                break;
            }
            let oldest = (end - start).min(count);
            for column in &mut columns[count - oldest..count - newest] {
                *column = Some(column.unwrap_or(0.0).max(value(point)));
            }
        }
        columns
    }
}

fn peak(columns: &[Option<f64>]) -> f64 {
    columns.iter().flatten().copied().fold(0.0, f64::max)
}

/// Draws bars scaled from zero to the peak. The lowest bar means exactly zero, and a space means no
/// sample.
fn sparkline(columns: &[Option<f64>]) -> String {
    let max_value = peak(columns);
    let bar = |value: f64| {
        let steps = once(0.0).chain((1..).map(|step| max_value * f64::from(step) / 7.0));
        let bar = BARS.into_iter().zip(steps).find(|(_, top)| value <= *top);
        bar.map_or('█', |(bar, _)| bar)
    };
    columns.iter().map(|value| value.map_or(' ', bar)).collect()
}

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The number of lines that [`History::lines`] returns.
pub(super) const LINES: usize = 3;
/// The width of the label before a sparkline, such as `Bytes/Sec`, with its padding.
const LABEL_WIDTH: usize = 13;
/// The width of the peak value after a sparkline, such as `max 999.9K`, with its padding.
const PEAK_WIDTH: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::state::tests::options;

    /// Builds a history with one sample per second, at these rates of empty messages.
    fn history(msgs: &[u32]) -> History {
        let mut history = History::new(Duration::from_secs(1));
        for (second, msgs) in (0..).zip(msgs) {
            let rates = Rates {
                in_msgs: f64::from(*msgs),
                ..Rates::default()
            };
            let since = Duration::from_secs(second);
            history.add(since, since + Duration::from_secs(1), rates);
        }
        history
    }

    fn bars(history: &History, columns: usize) -> String {
        let [msgs, ..] = history.lines(columns + LABEL_WIDTH + PEAK_WIDTH, &options());
        let bars = msgs.chars().skip(LABEL_WIDTH).take(columns);
        bars.collect()
    }

    #[test]
    fn a_young_session_has_a_column_for_each_reading() {
        let history = history(&[0, 1, 50, 100, 70]);
        assert_eq!(bars(&history, 8), "   ▁▂▅█▆");
        let [msgs, bytes, time] = history.lines(33, &options());
        assert_eq!(msgs, "  Msgs/Sec      ▁▂▅█▆  max 100");
        assert_eq!(bytes, "  Bytes/Sec     ▁▁▁▁▁  max 0");
        assert_eq!(time, "  In + Out   8 s ago now");
    }

    #[test]
    fn a_long_session_shows_its_peaks() {
        let mut msgs = [1; 1000];
        msgs[300] = 100;
        let history = history(&msgs);
        let visible_span = bars(&history, 50);
        assert_eq!(visible_span.chars().filter(|bar| *bar == '█').count(), 1);
        assert_eq!(visible_span.chars().position(|bar| bar == '█'), Some(14));
        let mut recent = options();
        recent.recent_only = true;
        let [msgs, _, time] = history.lines(75, &recent);
        assert!(msgs.ends_with("max 1.0"), "{msgs}");
        assert!(time.contains("50 s ago"), "{time}");
    }

    #[test]
    fn a_time_without_answer_shows_its_average() {
        let mut history = history(&[7, 7]);
        let rates = Rates {
            out_msgs: 3.0,
            ..Rates::default()
        };
        history.add(Duration::from_secs(2), Duration::from_secs(5), rates);
        assert_eq!(bars(&history, 6), " ██▄▄▄");
        // A gap: another server replaced the first one, so that interval has no rate.
        history.add(Duration::from_secs(6), Duration::from_secs(7), rates);
        assert_eq!(bars(&history, 8), " ██▄▄▄ ▄");
    }

    #[test]
    fn readings_are_limited_and_no_width_is_too_small() {
        let mut history = history(&vec![1; POINTS_MAX + 5]);
        assert_eq!(history.points.len(), POINTS_MAX);
        // A key press caused two samples at nearly the same time.
        let last = history.points.back().unwrap().until;
        history.add(last, last, Rates::default());
        for width in 0..60 {
            assert_eq!(history.lines(width, &options()).len(), LINES);
        }
        assert_eq!(
            History::new(Duration::ZERO).lines(80, &options()).len(),
            LINES
        );
    }
}
