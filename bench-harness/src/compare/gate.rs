//! The regression gate: decides from the rounds of a case (one scenario at one load) whether the
//! first server has become slower.
//!
//! Each metric is judged by its ratios between the two servers, one per round so far. An undecided
//! metric triggers another round:
//!
//! | the metric is | if |
//! |---|---|
//! | regressed | its estimate is beyond the threshold, and differs from 1 at 99.99 % confidence |
//! | within the threshold | its entire 95 % interval is within the threshold |
//! | undecided | otherwise |
//!
//! The 99.99 % level is so strict because a comparison checks dozens of metrics after each of many
//! rounds, and any of those checks could raise a false alarm. After the last round only one check
//! remains, so a metric whose entire 99 % interval is beyond the threshold then also counts as
//! regressed.
//!
//! An acceptance with a limit is judged in the same way, with that limit as the threshold.

use super::ratios::round_ratios;
use super::statistics::{Estimate, REPORT_CONFIDENCE};
use crate::record::{Case, Finding, Outcome, Round, Spread};
use crate::report::difference::{
    COUNT_METRICS, CPU_PER_MESSAGE, Difference, Metric, P50_LATENCY, THROUGHPUT,
};
use crate::report::quantity::plain;
use crate::scenario::Rate;
use crate::thresholds::unbounded_percentage;
use std::str::FromStr;

const REGRESSED_CONFIDENCE: f64 = 0.9999;
const WITHIN_CONFIDENCE: f64 = 0.95;
/// System calls and context switches are ignored below this count per message, where their cost is
/// negligible.
const COUNT_MIN: f64 = 0.1;

/// The settings of the gate.
#[derive(Debug, Clone, PartialEq)]
pub struct Gate {
    /// The tolerated slowdown, such as 0.05.
    pub max_regression: f64,
    /// The servers that the first one must keep up with.
    pub against: Vec<String>,
    pub accepted: Vec<Acceptance>,
}

/// A regression that is reported, but does not fail the gate: `SCENARIO` or `SCENARIO=30%`.
#[derive(Debug, Clone, PartialEq)]
pub struct Acceptance {
    /// A combined scenario includes its loads, and `SCENARIO/LOAD` names one of them.
    pub scenario: String,
    /// The largest accepted slowdown, such as 0.3. Infinite if none was stated.
    pub limit: f64,
}

impl FromStr for Acceptance {
    type Err = String;

    fn from_str(text: &str) -> Result<Acceptance, String> {
        let Some((scenario, limit)) = text.split_once('=') else {
            return Ok(Acceptance {
                scenario: text.to_owned(),
                limit: f64::INFINITY,
            });
        };
        Ok(Acceptance {
            scenario: scenario.to_owned(),
            limit: unbounded_percentage(limit)
                .ok_or_else(|| format!("`{limit}` is not a percentage: write {scenario}=30%"))?,
        })
    }
}

impl Gate {
    /// Whether more rounds could still change the result against `other`.
    pub(super) fn is_undecided(&self, rounds: &[Round], first: &str, other: &str) -> bool {
        let record = rounds.first().and_then(|round| round.records.first());
        let limit = record.and_then(|record| self.accepted_limit(&record.scenario.name));
        let is_undecided_at = |limit| {
            let outcomes = self.evaluate_metrics(rounds, first, other, limit, false);
            let has_outcome = |expected| outcomes.iter().any(|(_, outcome)| *outcome == expected);
            has_outcome(Outcome::Inconclusive) && !has_outcome(Outcome::Regressed)
        };
        is_undecided_at(None) || limit.is_some() && is_undecided_at(limit)
    }

    /// The result of one case against `other`. `case` is `None` if no round was completed.
    pub(super) fn evaluate(
        &self,
        scenario: &str,
        case: Option<&Case>,
        first: &str,
        other: &str,
    ) -> Finding {
        let case_ratios = case.and_then(|case| Some((case, case.ratios.get(other)?)));
        let mut outcome = Outcome::Unknown;
        let mut details = Vec::new();
        let limit = self.accepted_limit(scenario);
        let mut accepted = limit.is_some();
        if let Some((case, ratios)) = case_ratios {
            let outcomes = self.evaluate_metrics(&case.rounds, first, other, None, true);
            let worst = outcomes.iter().map(|(_, outcome)| *outcome).max();
            outcome = worst.unwrap_or(Outcome::Unknown);
            let is_cause =
                |entry: &&(&Metric, Outcome)| entry.1 == outcome && outcome != Outcome::Passed;
            for (metric, _) in outcomes.iter().filter(is_cause) {
                let difference = metric.difference(ratios);
                let text = difference.as_ref().map(Difference::with_interval);
                details.extend(text.map(|text| format!("{}: {text}", metric.name)));
            }

            if let Some(limit) = limit {
                let outcomes = self.evaluate_metrics(&case.rounds, first, other, Some(limit), true);
                if outcomes
                    .iter()
                    .any(|(_, outcome)| *outcome == Outcome::Regressed)
                {
                    accepted = false;
                    details.push(format!("Only {} % is accepted", plain(limit * 100.0)));
                }
            }
        }

        Finding {
            scenario: scenario.to_owned(),
            against: other.to_owned(),
            outcome,
            accepted,
            details,
        }
    }

    /// The slowdown that is accepted for a scenario or load. A load's own acceptance overrides that
    /// of its scenario.
    fn accepted_limit(&self, scenario: &str) -> Option<f64> {
        let whole = scenario.split('/').next().unwrap_or(scenario);
        let find = |name: &str| self.accepted.iter().find(|entry| entry.scenario == name);
        let acceptance = find(scenario).or_else(|| find(whole))?;
        Some(acceptance.limit.max(self.max_regression))
    }

    /// Judges each metric. Throughput and CPU time always count, and so does the median latency at
    /// a fixed rate. System calls and context switches can only show a regression, and only if they
    /// are less noisy than the throughput. They are no measure of its size, so an accepted `limit`
    /// does not apply to them.
    fn evaluate_metrics(
        &self,
        rounds: &[Round],
        first: &str,
        other: &str,
        limit: Option<f64>,
        is_last_round: bool,
    ) -> Vec<(&'static Metric, Outcome)> {
        let estimate = |metric| Estimate::from_ratios(&round_ratios(rounds, first, other, metric));
        let interval_width = |estimate: Estimate| {
            let interval = estimate.interval(WITHIN_CONFIDENCE);
            interval.high / interval.low
        };

        // At saturation, latency only shows how full the buffers are.
        let mut metrics = vec![&THROUGHPUT, &CPU_PER_MESSAGE];
        let mut records = rounds.iter().flat_map(|round| &round.records);
        if records.all(|record| record.scenario.rate != Rate::Saturate) {
            metrics.push(&P50_LATENCY);
        }

        let mut outcomes = Vec::new();
        for metric in metrics {
            outcomes.extend(
                estimate(metric).map(|entry| (metric, self.outcome(entry, limit, is_last_round))),
            );
        }
        if limit.is_some() {
            return outcomes;
        }

        let throughput_width = estimate(&THROUGHPUT).map_or(f64::INFINITY, interval_width);
        for metric in &COUNT_METRICS {
            let records = rounds.iter().flat_map(|round| &round.records);
            let first_records = records.filter(|record| record.server.name == first);
            let values: Vec<f64> = first_records.filter_map(metric.value).collect();
            if Spread::from_values(&values).is_some_and(|spread| spread.median >= COUNT_MIN)
                && let Some(estimate) = estimate(metric)
                && interval_width(estimate) < throughput_width
                && self.outcome(estimate, None, false) == Outcome::Regressed
            {
                outcomes.push((metric, Outcome::Regressed));
            }
        }
        outcomes
    }

    fn outcome(&self, estimate: Estimate, limit: Option<f64>, is_last_round: bool) -> Outcome {
        // A ratio above 1 means that the first server is better, so a regression is a ratio below
        // this.
        let ratio_min = 1.0 / (1.0 + limit.unwrap_or(self.max_regression));
        // The ratio that counts as unchanged. It is 1 unless a slowdown is accepted.
        let par = (1.0 + self.max_regression) * ratio_min;
        let is_certain = estimate.interval(REGRESSED_CONFIDENCE).high < par
            || is_last_round && estimate.interval(REPORT_CONFIDENCE).high < ratio_min;
        if estimate.ratio() < ratio_min && is_certain {
            Outcome::Regressed
        } else if estimate.interval(WITHIN_CONFIDENCE).low >= ratio_min {
            Outcome::Passed
        } else {
            Outcome::Inconclusive
        }
    }
}

impl Finding {
    /// Whether this case fails the gate. A case that could not be compared fails too.
    pub fn fails(&self) -> bool {
        matches!(self.outcome, Outcome::Regressed | Outcome::Unknown) && !self.accepted
    }

    /// A sentence for reports. `None` if the case has passed.
    pub fn sentence(&self) -> Option<String> {
        let summary = match self.outcome {
            Outcome::Passed => return None,
            Outcome::Inconclusive => "too noisy to rule out a regression",
            Outcome::Regressed => "a regression",
            Outcome::Unknown => "could not be compared",
        };
        let mut text = format!("{} against {}: {summary}", self.scenario, self.against);
        if self.accepted && self.outcome != Outcome::Inconclusive {
            text += ", accepted";
        }
        for detail in &self.details {
            text += &format!(". {detail}");
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_noisy_slowdown_fails_when_the_rounds_run_out() {
        let gate = Gate {
            max_regression: 0.05,
            against: Vec::new(),
            accepted: Vec::new(),
        };
        let estimate = Estimate::from_ratios(&[0.4, 0.45, 0.5, 0.55, 0.6]).unwrap();
        assert_eq!(gate.outcome(estimate, None, false), Outcome::Inconclusive);
        assert_eq!(gate.outcome(estimate, None, true), Outcome::Regressed);
    }
}
