//! Runs one scenario at several rates, or on several shard counts.
//!
//! The caller performs each run. This module chooses the steps and judges them.

use crate::compare::schedule::run_order;
use crate::record::{Point, Record, Spread, Sweep};
use crate::scenario::{Rate, Scenario};
use crate::thresholds::Thresholds;

/// Without given rates, the sweep takes this many equal steps up to the saturation rate.
const STEPS: u32 = 10;
/// Number of bisection steps around the highest rate. Each costs one more run.
const REFINEMENTS: u32 = 3;
/// How many times the rate is halved if even the first step misses the limit.
const HALVINGS: u32 = 5;

/// The result of one run. `Ok(None)` means that the user interrupted the sweep.
pub type RunResult = Result<Option<Record>, String>;

/// Measures the given rates, or searches for the highest rate that meets `max_p99_ns`. The points
/// are sorted by rate.
///
/// # Errors
/// If the first run fails. A later failure, such as a slow consumer, only marks its rate as missed.
pub fn rates(
    scenario: &Scenario,
    requested: &[f64],
    max_p99_ns: Option<f64>,
    run: &mut dyn FnMut(&Scenario) -> RunResult,
) -> Result<Vec<Point>, String> {
    let mut search = RateSearch {
        scenario,
        thresholds: Thresholds {
            max_p99_ns,
            ..Thresholds::default()
        },
        run,
        points: Vec::new(),
        is_interrupted: false,
    };
    if requested.is_empty() {
        search.find_highest()?;
    }
    for &rate in requested {
        search.measure_rate(rate);
        // If the very first run failed, report its error instead of continuing.
        if let [point] = &search.points[..]
            && point.records.is_empty()
        {
            return Err(point.miss.clone().unwrap_or_default());
        }
    }
    let mut points = search.points;
    points.sort_by(|left, right| left.rate_or_zero().total_cmp(&right.rate_or_zero()));
    Ok(points)
}

struct RateSearch<'a> {
    scenario: &'a Scenario,
    thresholds: Thresholds,
    run: &'a mut dyn FnMut(&Scenario) -> RunResult,
    points: Vec<Point>,
    is_interrupted: bool,
}

impl RateSearch<'_> {
    fn find_highest(&mut self) -> Result<(), String> {
        let Some(saturated) = self.run_at(Rate::Saturate)? else {
            return Ok(());
        };
        if !saturated.verdict.is_clean() && saturated.throughput_per_s() == 0.0 {
            return Err(format!("the run at saturation found {}", saturated.verdict));
        }
        let step = saturated.published.messages_per_s / f64::from(STEPS);
        // Continue up to twice the saturation rate. A fixed rate can exceed it, because requests at
        // a fixed rate are not limited by a window.
        let mut consecutive_overloads = 0;
        for number in 1..=2 * STEPS {
            let passed = self.measure_rate(step * f64::from(number));
            let last = self.points.last().and_then(|point| point.records.first());
            let is_overloaded = last.is_none_or(|record| record.missed_rate().is_some());
            consecutive_overloads = if is_overloaded {
                consecutive_overloads + 1
            } else {
                0
            };
            if consecutive_overloads == 2 || number >= STEPS && !passed {
                break;
            }
        }
        for halving in 1..=HALVINGS {
            if highest_rate(&self.points).is_none() {
                self.measure_rate(step / f64::from(1 << halving));
            }
        }
        for _ in 0..REFINEMENTS {
            let Some(low) = highest_rate(&self.points) else {
                break;
            };
            let higher_rates = self
                .points
                .iter()
                .map(Point::rate_or_zero)
                .filter(|rate| *rate > low);
            if let Some(high) = higher_rates.reduce(f64::min) {
                self.measure_rate(f64::midpoint(low, high));
            }
        }
        Ok(())
    }

    /// Measures one rate, rounded to three digits. Returns `true` if the run meets the limit.
    fn measure_rate(&mut self, rate: f64) -> bool {
        let unit = 10_f64.powf((rate.log10().floor() - 2.0).max(0.0));
        let rate = ((rate / unit).round() * unit).max(1.0);
        if self.is_interrupted || self.points.iter().any(|point| point.rate_or_zero() == rate) {
            return false;
        }
        let (record, miss) = match self.run_at(Rate::PerSecond(rate)) {
            Ok(Some(record)) => {
                let violations = self.thresholds.violations(&record);
                let miss = record
                    .missed_rate()
                    .or_else(|| violations.into_iter().next());
                (Some(record), miss)
            }
            Ok(None) => {
                self.is_interrupted = true;
                return false;
            }
            Err(error) => (None, Some(error)),
        };
        let passed = miss.is_none();
        self.points.push(Point {
            rate_per_s: Some(rate),
            records: Vec::from_iter(record),
            miss,
            ..Point::default()
        });
        passed
    }

    fn run_at(&mut self, rate: Rate) -> RunResult {
        (self.run)(&Scenario {
            rate,
            ..self.scenario.clone()
        })
    }
}

/// The highest rate whose run met the limit.
pub fn highest_rate(points: &[Point]) -> Option<f64> {
    let passing = points.iter().filter(|point| point.miss.is_none());
    passing
        .filter_map(|point| point.rate_per_s)
        .reduce(f64::max)
}

/// The CPUs of a machine on which both the server and the load generator run.
#[derive(Debug, Clone, Copy)]
pub struct Cpus {
    /// The CPUs that the server may use.
    pub server_cpus: usize,
    /// The load threads that run on those CPUs too.
    pub load_threads: usize,
    /// Hardware threads per physical core.
    pub threads_per_core: usize,
}

impl Cpus {
    /// Returns a remark for the report if this many shards have to share cores.
    pub fn sharing_remark(&self, shards: usize) -> Option<&'static str> {
        if shards > self.server_cpus {
            Some("shards share cores with each other")
        } else if shards + self.load_threads > self.server_cpus {
            Some("shards share cores with the load generator")
        } else if (shards + self.load_threads) * self.threads_per_core
            > self.server_cpus.max(self.threads_per_core)
        {
            Some("shards share physical cores through SMT")
        } else {
            None
        }
    }
}

/// Measures each shard count in each round. Every second round has the reverse order.
///
/// # Errors
/// If a run fails.
pub fn shards(
    counts: &[u16],
    rounds: usize,
    cpus: Cpus,
    run: &mut dyn FnMut(u16) -> RunResult,
) -> Result<Vec<Point>, String> {
    let point = |&shards: &u16| Point {
        shards: Some(shards),
        sharing: cpus.sharing_remark(shards.into()).map(str::to_owned),
        ..Point::default()
    };
    let mut points: Vec<Point> = counts.iter().map(point).collect();
    let indices: Vec<usize> = (0..counts.len()).collect();
    for index in (0..rounds).flat_map(|round| run_order(round, &indices)) {
        let Some(record) = run(counts[index])? else {
            break;
        };
        let point = &mut points[index];
        let violation = Thresholds::default().violations(&record).into_iter().next();
        point.miss = point.miss.take().or(violation);
        point.records.push(record);
    }
    points.retain(|point| !point.records.is_empty());
    Ok(points)
}

impl Point {
    fn rate_or_zero(&self) -> f64 {
        self.rate_per_s.unwrap_or_default()
    }

    /// Returns the median of a metric, over the runs that have it.
    pub fn median(&self, metric: impl Fn(&Record) -> Option<f64>) -> Option<f64> {
        let values: Vec<f64> = self.records.iter().filter_map(metric).collect();
        Spread::from_values(&values).map(|spread| spread.median)
    }
}

impl Sweep {
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.points.iter().flat_map(|point| &point.records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::tests::record;
    use crate::latency::Histograms;

    /// A server that saturates at 1,000/s, and whose p99 in nanoseconds equals its rate.
    fn fake(scenario: &Scenario) -> RunResult {
        let rate = match scenario.rate {
            Rate::Saturate => 1000.0,
            Rate::PerSecond(rate) => rate.min(1000.0),
        };
        let mut record = record(scenario, "fake", rate, 1.0);
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "small"
        )]
        let whole = rate as u64;
        let mut histograms = Histograms::default();
        histograms.record(whole, whole);
        record.latency = Some(histograms.latency());
        record.measured_s = 10.0;
        record.published.messages = 10 * whole;
        Ok(Some(record))
    }

    fn found(requested: &[f64], max_p99_ns: Option<f64>) -> Option<f64> {
        highest_rate(&rates(&Scenario::default(), requested, max_p99_ns, &mut fake).unwrap())
    }

    #[test]
    fn the_search_ends_just_below_the_rate_that_breaks_the_limit() {
        assert_eq!(found(&[], Some(440.0)), Some(438.0));
        assert_eq!(found(&[], Some(30.0)), Some(29.0));
        assert_eq!(found(&[], Some(1.0)), None);
        assert_eq!(found(&[100.0, 500.0], Some(440.0)), Some(100.0));
    }

    #[test]
    fn a_rate_that_was_not_reached_does_not_count_whatever_its_latency() {
        assert_eq!(found(&[900.0, 2000.0], Some(5000.0)), Some(900.0));
        assert_eq!(found(&[], None), Some(1050.0));
    }

    #[test]
    fn shared_cores_are_named() {
        let cpus = Cpus {
            server_cpus: 16,
            load_threads: 4,
            threads_per_core: 2,
        };
        let last_word = |shards| {
            cpus.sharing_remark(shards)
                .and_then(|rate| rate.split(' ').next_back())
        };
        let expected = [None, Some("SMT"), Some("generator"), Some("other")];
        assert_eq!([4, 5, 13, 17].map(last_word), expected);
    }
}
