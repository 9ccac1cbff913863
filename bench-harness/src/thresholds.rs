//! Checks whether a run reached its rate, and whether it meets the user's limits.
//!
//! A metric that was not measured never meets a limit. The exit code and all reports follow from
//! the [`Judgement`] in the record.

use crate::load::Role;
use crate::record::{Record, Verdict};
use crate::report::quantity::{count, rate, time};
use crate::scenario::quantity::Count;
use crate::scenario::{Length, Rate};
use crate::timeline::{self, Counts};
use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// A run has reached its rate if it achieves this share of it.
const RATE_SHARE_MIN: f64 = 0.95;
/// The last deliveries may take this long without counting against the rate.
const RATE_SLACK_S: f64 = 0.1;

/// Limits for one run. Without any, a run passes if verification found no errors.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Thresholds {
    /// Applies to the [throughput](Record::throughput_per_s).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_per_s: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_p99_ns: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_server_ns_per_message: Option<f64>,
    /// Number of unanswered and uncertain messages to tolerate, such as those caused by a failover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_errors: Option<ErrorBudget>,
}

/// The limits of a run, and those that it has violated.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Judgement {
    pub thresholds: Thresholds,
    /// Empty if the run has passed.
    pub violations: Vec<String>,
}

/// A number of messages: `100` or `0.5%`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorBudget {
    Messages(u64),
    /// A share of the messages sent, or stored in advance.
    Share(f64),
}

impl FromStr for ErrorBudget {
    type Err = String;

    fn from_str(text: &str) -> Result<ErrorBudget, String> {
        if text.ends_with('%') {
            return percentage(text).map(ErrorBudget::Share);
        }
        let parsed = text
            .parse()
            .map(|Count(count)| ErrorBudget::Messages(count));
        parsed.map_err(|_| format!("`{text}` is neither a count nor a percentage: write 100 or 1%"))
    }
}

/// Parses `5%` as 0.05.
pub(crate) fn percentage(text: &str) -> Result<f64, String> {
    match unbounded_percentage(text) {
        Some(share) if share <= 1.0 => Ok(share),
        _ => Err(format!("`{text}` is not a percentage up to 100: write 5%")),
    }
}

/// Parses `250%` as 2.5.
pub(crate) fn unbounded_percentage(text: &str) -> Option<f64> {
    let percent: f64 = text.strip_suffix('%')?.trim().parse().ok()?;
    (percent >= 0.0).then_some(percent / 100.0)
}

impl Thresholds {
    /// Takes each limit that is not set from `defaults`.
    #[must_use]
    pub fn or(self, defaults: Thresholds) -> Thresholds {
        Thresholds {
            min_per_s: self.min_per_s.or(defaults.min_per_s),
            max_p99_ns: self.max_p99_ns.or(defaults.max_p99_ns),
            max_server_ns_per_message: (self.max_server_ns_per_message)
                .or(defaults.max_server_ns_per_message),
            max_errors: self.max_errors.or(defaults.max_errors),
        }
    }

    /// The limits that apply to each load of a combined scenario. Only the loads have latencies,
    /// and only the whole has a cost.
    fn for_loads(&self) -> Thresholds {
        Thresholds {
            max_p99_ns: self.max_p99_ns,
            ..self.for_verification()
        }
    }

    fn for_verification(&self) -> Thresholds {
        Thresholds {
            max_errors: self.max_errors,
            ..Thresholds::default()
        }
    }

    /// Describes each violated threshold. Empty if the run passes.
    pub fn violations(&self, record: &Record) -> Vec<String> {
        if record.loads.is_empty() {
            return self.own_violations(record);
        }

        let for_loads = self.for_loads();
        let mut violations = Vec::new();
        for load in &record.loads {
            for violation in for_loads.own_violations(load) {
                violations.push(format!("{}: {violation}", load.scenario.name));
            }
        }

        let for_whole = Thresholds {
            max_p99_ns: None,
            ..*self
        };
        for violation in for_whole.limit_violations(record) {
            if !violations.contains(&violation) {
                violations.push(violation);
            }
        }
        violations
    }

    /// Checks a record with a single load.
    fn own_violations(&self, record: &Record) -> Vec<String> {
        let mut violations = Vec::from_iter(self.verdict_violation(record));
        violations.extend(self.limit_violations(record));
        violations
    }

    fn limit_violations(&self, record: &Record) -> Vec<String> {
        let mut violations = Vec::new();
        // Messages that were never sent are missing from the latencies, which makes the latencies
        // look too good. So these limits also require that the rate was reached.
        let limits = [self.max_p99_ns, self.max_server_ns_per_message];
        if limits.iter().any(Option::is_some) {
            violations.extend(record.missed_rate());
        }
        if let Some(min) = self.min_per_s
            && record.throughput_per_s() < min
        {
            let throughput = rate(record.throughput_per_s());
            violations.push(format!(
                "the throughput of {throughput} is below {}",
                rate(min)
            ));
        }
        // Messages without a reply have no latency. If they are more than 1 % of all messages, the
        // p99 is unknown.
        let has_p99 = record.verdict.unanswered <= record.published.messages / 100;
        let latency = record.latency.as_ref().filter(|_| has_p99);
        let p99_ns = latency.map(|value| value.corrected.p99_ns as f64);
        violations.extend(check_limit("the p99 latency", p99_ns, self.max_p99_ns));
        let cpu_ns = record
            .server_cost
            .as_ref()
            .map(|value| value.ns_per_message);
        let max_cpu_ns = self.max_server_ns_per_message;
        violations.extend(check_limit("the CPU time per message", cpu_ns, max_cpu_ns));
        violations
    }

    fn verdict_violation(&self, record: &Record) -> Option<String> {
        let verdict = record.verdict;
        let errors = verdict.unanswered.saturating_add(verdict.uncertain);
        let warm_up = record.warm_up.unwrap_or_default();
        let sent = match &record.scenario.jetstream {
            Some(jetstream) if jetstream.work.reads_prefilled() => u64::from(jetstream.stored),
            _ => record.published.messages.saturating_add(warm_up.sent),
        };
        let is_tolerated = match self.max_errors {
            None => errors == 0,
            Some(ErrorBudget::Messages(max)) => errors <= max,
            Some(ErrorBudget::Share(max)) => errors as f64 <= max * sent as f64,
        };
        (verdict.has_violations() || !is_tolerated).then(|| format!("verification found {verdict}"))
    }
}

fn check_limit(name: &str, value_ns: Option<f64>, max_ns: Option<f64>) -> Option<String> {
    let max_ns = max_ns?;
    match value_ns {
        None => Some(format!("{name} is unknown")),
        Some(ns) if ns > max_ns => {
            Some(format!("{name} of {} is above {}", time(ns), time(max_ns)))
        }
        Some(_) => None,
    }
}

impl Verdict {
    /// Whether the server violated a guarantee. Unanswered and uncertain messages do not count.
    pub fn has_violations(&self) -> bool {
        let violations = Verdict {
            unanswered: 0,
            uncertain: 0,
            ..*self
        };
        !violations.is_clean()
    }
}

impl Record {
    /// Checks the run against `thresholds`, and stores both in the record. An interrupted run is
    /// only verified, because its figures are incomplete.
    pub fn judge(&mut self, thresholds: Thresholds) {
        for load in &mut self.loads {
            load.judge(thresholds.for_loads());
        }

        let mut applied = thresholds;
        if self.interrupted {
            applied = thresholds.for_verification();
        }
        // Only one half of a split run has latencies. `merge` checks them again.
        if self.part.is_some() && self.latency.is_none() {
            applied.max_p99_ns = None;
        }

        self.judgement = Some(Judgement {
            thresholds,
            violations: applied.violations(self),
        });
    }

    pub fn thresholds(&self) -> Thresholds {
        let judgement = self.judgement.as_ref();
        judgement.map(|it| it.thresholds).unwrap_or_default()
    }

    /// Why the run has failed. One that was not judged has no limits.
    pub fn violations(&self) -> Vec<String> {
        match &self.judgement {
            Some(judgement) => judgement.violations.clone(),
            None => Thresholds::default().violations(self),
        }
    }

    /// The [violations](Self::violations) other than a failed verification.
    pub(crate) fn violated_limits(&self) -> Vec<String> {
        let failures = self.verification_failures();
        let mut violations = self.violations();
        violations.retain(|violation| !failures.contains(violation));
        violations
    }

    /// Whether verification found no errors, or no more than the run tolerates.
    pub fn is_verified(&self) -> bool {
        self.verification_failures().is_empty()
    }

    fn verification_failures(&self) -> Vec<String> {
        self.thresholds().for_verification().violations(self)
    }

    pub fn has_failed(&self) -> bool {
        self.aborted.is_some() || !self.violations().is_empty()
    }

    /// An interrupted run, or one half of a run, has not passed even if it has not failed.
    pub fn has_passed(&self) -> bool {
        !self.has_failed() && !self.interrupted && self.part.is_none()
    }

    /// Deliveries or successful replies per second. If the run has neither, publishes per second.
    pub fn throughput_per_s(&self) -> f64 {
        if !self.loads.is_empty() {
            return self.loads.iter().map(Record::throughput_per_s).sum();
        }

        let scenario = &self.scenario;
        let has_receivers = scenario.subscribers > 0 && self.role() != Some(Role::Publishers);
        let is_request_reply = scenario.exchange != crate::scenario::Exchange::Publish;
        if has_receivers || is_request_reply {
            self.delivered.messages_per_s
        } else {
            self.published.messages_per_s
        }
    }

    /// The counts of the measurement. `None` for records from before 0.7, which have no timeline.
    pub fn totals(&self) -> Option<Counts> {
        (!self.timeline.is_empty()).then(|| timeline::totals(&self.timeline))
    }

    pub fn role(&self) -> Option<Role> {
        self.part.as_ref().map(|part| part.role)
    }

    /// Describes the shortfall, if the run had a fixed rate and did not reach it.
    pub fn missed_rate(&self) -> Option<String> {
        if !self.loads.is_empty() {
            return self.loads.iter().find_map(|load| {
                let missed = load.missed_rate()?;
                Some(format!("{}: {missed}", load.scenario.name))
            });
        }

        let Rate::PerSecond(offered) = self.scenario.rate else {
            return None;
        };
        let ended_early = self.interrupted || self.aborted.is_some();
        if ended_early || self.role() == Some(Role::Subscribers) {
            return None;
        }
        let planned_s = match self.scenario.length {
            Length::Seconds(seconds) => seconds,
            Length::Messages(messages) => messages as f64 / offered,
        };

        let sent = self.published.messages as f64;
        let sent_min = (self.measured_s - RATE_SLACK_S).max(planned_s) * offered * RATE_SHARE_MIN;
        let unsent = self.totals().unwrap_or_default().unsent;
        if unsent == 0 && sent >= sent_min.floor() {
            return None;
        }

        let achieved = sent / self.measured_s.max(planned_s);
        let mut text = format!("the run reached {} of {}", rate(achieved), rate(offered));
        if unsent > 0 {
            text += &format!(", and {} messages were never sent", count(unsent));
        }
        Some(text)
    }
}
