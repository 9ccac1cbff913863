//! Assembles the timeline of one phase (warm-up or measurement). Each load thread reports a
//! *slice*, its counts and latencies, for every interval, and the slices of all threads are summed.

use super::counters::Slice;
use super::summary::seconds;
use crate::latency::Histograms;
use crate::timeline::{Counts, INTERVAL_NS, Interval};
use std::collections::VecDeque;

#[derive(Debug)]
pub(super) struct Recorder {
    thread_count: usize,
    /// Intervals that follow those in `timeline`, each with the number of threads that have
    /// reported it.
    incomplete: VecDeque<(usize, Slice)>,
    pub(super) timeline: Vec<Interval>,
    /// The sum of the intervals in `timeline`.
    pub(super) total: Slice,
}

impl Recorder {
    pub(super) fn new(thread_count: usize) -> Recorder {
        Recorder {
            thread_count,
            incomplete: VecDeque::new(),
            timeline: Vec::new(),
            total: Slice::default(),
        }
    }

    /// Adds a thread's slice of the interval with this index. Returns `true` if that completes the
    /// interval.
    pub(super) fn add(&mut self, index: usize, slice: Slice) -> bool {
        let offset = index - self.timeline.len();
        if self.incomplete.len() <= offset {
            self.incomplete.resize_with(offset + 1, Default::default);
        }
        let (report_count, sum) = &mut self.incomplete[offset];
        *report_count += 1;
        sum.merge(slice);
        // Each thread reports in order, so only the oldest interval can become complete.
        let is_complete = *report_count == self.thread_count;
        if is_complete {
            assert_eq!(offset, 0, "a thread skipped an interval");
            self.close_oldest();
        }
        is_complete
    }

    /// Closes the last intervals, which some threads did not reach before the phase ended.
    pub(super) fn finish(&mut self) {
        while !self.incomplete.is_empty() {
            self.close_oldest();
        }
    }

    pub(super) fn counts(&self) -> Counts {
        self.total.counts
    }

    fn close_oldest(&mut self) {
        let (_, slice) = self.incomplete.pop_front().expect("an interval is open");
        self.timeline.push(Interval {
            start_s: seconds(self.timeline.len() as u64 * INTERVAL_NS),
            duration_s: seconds(INTERVAL_NS),
            counts: slice.counts,
            latency: slice.latency.as_ref().map(Histograms::latency),
        });
        self.total.merge(slice);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(sent: u64) -> Slice {
        let counts = Counts {
            sent,
            ..Counts::default()
        };
        Slice {
            counts,
            latency: None,
        }
    }

    #[test]
    fn an_interval_closes_when_every_thread_has_reported_it() {
        let mut recorder = Recorder::new(2);
        assert!(!recorder.add(0, slice(1)));
        assert!(!recorder.add(1, slice(10)));
        assert!(recorder.add(0, slice(2)));
        assert_eq!(recorder.counts().sent, 3);
        recorder.finish();
        let sent: Vec<u64> = recorder.timeline.iter().map(|it| it.counts.sent).collect();
        assert_eq!(sent, [3, 10]);
        assert_eq!(recorder.counts().sent, 13);
    }
}
