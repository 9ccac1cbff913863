//! The outcome of verification over the runs of one server in one case, in a few words for a table.

use crate::record::{Record, Verdict};
use crate::report::quantity::{ABSENT, count};
use crate::verification::add;
use std::fmt;

#[derive(Debug, Default)]
pub(in crate::report) struct Verification {
    runs: usize,
    /// The errors of the runs that failed verification, and those that other runs tolerated.
    verdict: Verdict,
    tolerated: Verdict,
    /// The violated limits, without the errors that are in `verdict`.
    violations: Vec<String>,
    interrupted: usize,
    aborted: usize,
    missed_rate: usize,
    /// Runs with only publishers or only subscribers, whose deliveries only `merge` can verify.
    unmerged: usize,
    generator_limited: usize,
    /// Runs whose deliveries were counted, but not checked for order and checksums.
    unverified: usize,
}

impl Verification {
    pub(super) fn from_runs(runs: &[&Record]) -> Verification {
        let mut verification = Verification {
            runs: runs.len(),
            ..Verification::default()
        };
        for run in runs {
            if run.is_verified() {
                add(&mut verification.tolerated, &run.verdict);
            } else {
                add(&mut verification.verdict, &run.verdict);
            }
            verification.violations.extend(run.violated_limits());

            verification.interrupted += usize::from(run.interrupted);
            verification.aborted += usize::from(run.aborted.is_some());
            verification.missed_rate += usize::from(run.missed_rate().is_some());
            verification.unmerged += usize::from(run.part.is_some());
            verification.generator_limited += usize::from(run.generator_cost.was_bottleneck);
            verification.unverified += usize::from(!run.scenario.verify);
        }
        verification
    }

    pub(in crate::report) fn has_failed(&self) -> bool {
        self.verdict != Verdict::default() || self.aborted > 0 || !self.violations.is_empty()
    }

    /// Whether verification passed, but the results may be misleading.
    pub(in crate::report) fn is_doubtful(&self) -> bool {
        let doubts = self.interrupted + self.generator_limited + self.missed_rate + self.unmerged;
        !self.has_failed() && (self.runs == 0 || doubts > 0)
    }

    /// Returns a text such as `interrupted in 2 of 5`, or only `label` if there is a single run.
    fn with_run_count(&self, label: &str, runs: usize) -> String {
        match self.runs {
            1 => label.to_owned(),
            total => format!("{label} in {runs} of {total}"),
        }
    }
}

impl fmt::Display for Verification {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.runs == 0 {
            return out.write_str(ABSENT);
        }
        let mut parts = Vec::new();
        if self.has_failed() {
            let errors = self.verdict.errors();
            let mut errors: Vec<String> = errors
                .map(|(number, name)| format!("{} {name}", count(number)))
                .collect();
            errors.extend((self.aborted > 0).then(|| self.with_run_count("aborted", self.aborted)));
            errors.extend(self.violations.iter().cloned());
            parts.push(format!("FAILED: {}", errors.join(", ")));
        } else if self.unmerged > 0 {
            parts.push("unknown until merged".to_owned());
        } else if self.unverified == 0 {
            parts.push("ok".to_owned());
        } else {
            parts.push("ok (only counted)".to_owned());
        }
        if !self.tolerated.is_clean() {
            parts.push(format!("tolerated: {}", self.tolerated));
        }
        if self.missed_rate > 0 {
            parts.push(self.with_run_count("rate not reached", self.missed_rate));
        }
        if self.interrupted > 0 {
            parts.push(self.with_run_count("interrupted", self.interrupted));
        }
        if self.generator_limited > 0 {
            parts
                .push(self.with_run_count("limited by the load generator", self.generator_limited));
        }
        out.write_str(&parts.join("; "))
    }
}
