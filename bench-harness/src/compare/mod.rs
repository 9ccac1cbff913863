//! Compares servers by running the same scenarios against each in turn on one machine. The ratios
//! are therefore meaningful even if the machine's absolute numbers are not.
//!
//! | module | contents |
//! |---|---|
//! | `schedule` | the order of servers, and a rate that all can sustain |
//! | `ratios` | the ratios over the rounds |
//! | `statistics` | their confidence intervals |
//! | `gate` | whether the first server has regressed |
//! | `table` | the result as text |
//!
//! - A round runs every server once. Every second round runs in reverse order. Incomplete rounds
//!   are discarded. A case (one scenario at one load level) gets more rounds while its result is
//!   inconclusive, up to a limit.
//! - A server has no ratios in a scenario that it does not support, or in which it failed or lost
//!   messages. A warning gives the reason.
//! - A [`Runner`] runs the servers. This module starts no process and reads no clock.

mod gate;
pub(crate) mod ratios;
pub(crate) mod schedule;
mod statistics;
mod table;

use crate::record::{
    Case, Comparison, Finding, GateResult, Machine, Ratios, Record, Round, SCHEMA, Spread,
};
use crate::scenario::{Rate, Scenario};
use crate::server::Server;
use crate::text::printable;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

pub use gate::{Acceptance, Gate};
pub use table::text;

/// Minimum number of rounds for useful confidence intervals.
pub const PAIRS_MIN: usize = 5;
/// Without a regression gate, a result is conclusive once the servers differ significantly, or are
/// known to differ by less than this factor.
const PRECISION: f64 = 1.05;

/// The settings of a comparison.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The first server is compared with the others.
    pub servers: Vec<Server>,
    pub scenarios: Vec<Scenario>,
    /// Each case has at least `rounds` rounds, and at most `rounds_max`.
    pub rounds: usize,
    pub rounds_max: usize,
    pub load_levels: Vec<LoadLevel>,
    pub gate: Option<Gate>,
}

impl Plan {
    /// The ratios between the first server and `other`.
    fn ratios(&self, rounds: &[Round], other: &str) -> Ratios {
        // With a gate, only its servers get further rounds.
        let is_gated = |gate: &Gate| gate.against.iter().any(|name| name == other);
        let checks = if self.gate.as_ref().is_none_or(is_gated) {
            self.rounds_max.saturating_sub(self.rounds) + 1
        } else {
            1
        };
        ratios::ratios(rounds, &self.servers[0].name, other, checks)
    }
}

/// The load of a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadLevel {
    /// Each server runs at its maximum rate.
    Saturation,
    /// A rate that all servers can sustain.
    Rate,
}

/// Runs a scenario against a fresh process of the server.
pub trait Runner {
    fn run(
        &mut self,
        server: &Server,
        scenario: &Scenario,
        position: RunPosition,
    ) -> Result<Record, String>;
}

/// The position of a run in the comparison, for the progress line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunPosition {
    /// One-based. 0 marks a probe run that only determines a rate.
    pub round: usize,
    pub rounds: usize,
}

/// The result, and whether the first server had no errors.
#[derive(Debug)]
pub struct ComparisonOutcome {
    pub comparison: Comparison,
    pub is_valid: bool,
}

/// Runs the plan. If `stop` is set, returns the cases and rounds completed so far.
pub fn compare(
    plan: &Plan,
    started: String,
    runner: &mut dyn Runner,
    stop: &AtomicBool,
) -> ComparisonOutcome {
    let mut comparator = Comparator {
        plan,
        runner,
        stop,
        cases: Vec::new(),
        findings: Vec::new(),
        warnings: Vec::new(),
        is_valid: true,
    };
    if plan.rounds < PAIRS_MIN {
        comparator.warnings.push(format!(
            "fewer than {PAIRS_MIN} rounds: the ratios are not reliable"
        ));
    }
    for scenario in &plan.scenarios {
        comparator.run_scenario(scenario);
    }
    if comparator.is_stopped() {
        comparator
            .warnings
            .push("interrupted: incomplete rounds are left out".to_owned());
    }
    ComparisonOutcome {
        comparison: Comparison {
            schema: SCHEMA,
            started,
            machine: Machine::detect(),
            servers: plan
                .servers
                .iter()
                .map(|server| server.name.clone())
                .collect(),
            cases: comparator.cases,
            gate: plan.gate.as_ref().map(|gate| GateResult {
                max_regression: gate.max_regression,
                findings: comparator.findings,
            }),
            warnings: comparator
                .warnings
                .iter()
                .map(|text| printable(text))
                .collect(),
        },
        is_valid: comparator.is_valid,
    }
}

struct Comparator<'a> {
    plan: &'a Plan,
    runner: &'a mut dyn Runner,
    stop: &'a AtomicBool,
    cases: Vec<Case>,
    findings: Vec<Finding>,
    warnings: Vec<String>,
    is_valid: bool,
}

impl Comparator<'_> {
    fn run_scenario(&mut self, scenario: &Scenario) {
        let eligible = self.eligible_servers(scenario);
        if eligible.len() < 2 {
            return;
        }
        let findings_before = self.findings.len();
        self.run_cases(scenario, &eligible);
        // A failure before the first round must not let the gate pass.
        if self.findings.len() == findings_before && scenario.publishers > 0 {
            self.apply_gate(scenario, None);
        }
    }

    fn run_cases(&mut self, scenario: &Scenario, eligible: &[usize]) {
        // A scenario with a rate runs only at this rate, as does each load of a combined one.
        if scenario.rate != Rate::Saturate || scenario.is_combined() {
            self.run_case(scenario, eligible);
            return;
        }
        let saturation_rates = if self.plan.load_levels.contains(&LoadLevel::Saturation) {
            self.run_case(scenario, eligible)
        } else {
            self.probe(scenario, eligible)
        };
        // Without publishers there is no rate: subscribers read stored messages as fast as they
        // can.
        let has_rate = scenario.publishers > 0;
        if !self.plan.load_levels.contains(&LoadLevel::Rate) || !has_rate || self.is_stopped() {
            return;
        }
        let eligible: Vec<usize> = saturation_rates.keys().copied().collect();
        // A comparison needs the first server (index 0) and at least one other.
        if eligible.len() < 2 || eligible.first() != Some(&0) {
            return;
        }
        match schedule::shared_rate(saturation_rates.into_values()) {
            Some(rate) => {
                let scenario = Scenario {
                    rate: Rate::PerSecond(rate),
                    ..scenario.clone()
                };
                self.run_case(&scenario, &eligible);
            }
            None => self.warnings.push(format!(
                "{}: too slow for a common rate, so only saturation is measured",
                scenario.name
            )),
        }
    }

    /// Returns the indexes of the servers that support the scenario, or none if the first server
    /// does not.
    fn eligible_servers(&mut self, scenario: &Scenario) -> Vec<usize> {
        let mut eligible = Vec::new();
        for (index, server) in self.plan.servers.iter().enumerate() {
            match server.missing_capability(scenario) {
                None => eligible.push(index),
                Some(feature) => self.warnings.push(format!(
                    "{}: {} has no {feature} and is left out",
                    scenario.name, server.name
                )),
            }
        }
        if eligible.first() != Some(&0) {
            eligible.clear();
        }
        eligible
    }

    /// Runs all rounds of a case. Returns the published messages per second of each server.
    fn run_case(&mut self, scenario: &Scenario, eligible: &[usize]) -> BTreeMap<usize, f64> {
        let mut eligible = eligible.to_vec();
        let mut rounds = Vec::new();
        for round in 0..self.plan.rounds_max {
            let participants = if round < self.plan.rounds {
                eligible.clone()
            } else {
                self.next_participants(scenario, &rounds, &eligible)
            };
            if participants.len() < 2 {
                break;
            }
            let position = RunPosition {
                round: round + 1,
                rounds: self.plan.rounds.max(round + 1),
            };
            let run_order = schedule::run_order(round, &participants);
            let records = self.run_round(scenario, &run_order, position, &mut eligible);
            if self.is_stopped() || eligible.len() < 2 || eligible.first() != Some(&0) {
                break;
            }
            rounds.push(Round { records });
        }
        if rounds.is_empty() {
            self.apply_gate(scenario, None);
            return BTreeMap::new();
        }
        let publish_rates = self.publish_rates(&rounds, &eligible);
        let ratios = self.ratios(scenario, &rounds, &eligible);
        let case = Case {
            scenario: scenario.clone(),
            load_ratios: self.load_ratios(scenario, &rounds, &ratios),
            rounds,
            ratios,
        };
        self.apply_gate(scenario, Some(&case));
        self.cases.push(case);
        publish_rates
    }

    /// Returns the servers that need another round, starting with the first server. Returns fewer
    /// than two if no round is needed.
    fn next_participants(
        &self,
        scenario: &Scenario,
        rounds: &[Round],
        eligible: &[usize],
    ) -> Vec<usize> {
        let name = |index: usize| self.plan.servers[index].name.as_str();
        let mut participants = eligible.to_vec();
        if let Some(gate) = &self.plan.gate {
            // A combined scenario is undecided while the whole or any of its loads is.
            let loads: Vec<Vec<Round>> = (0..scenario.loads.len())
                .map(|load| Round::of_load(rounds, load))
                .collect();
            let is_undecided = |index| {
                let mut parts = loads.iter().map(Vec::as_slice).chain([rounds]);
                parts.any(|rounds| gate.is_undecided(rounds, name(0), name(index)))
            };
            let is_gated = |index| gate.against.iter().any(|other| other == name(index));
            participants.retain(|&index| index == 0 || is_gated(index) && is_undecided(index));
        } else if !eligible[1..]
            .iter()
            .any(|&index| is_inconclusive(&self.plan.ratios(rounds, name(index))))
        {
            participants.clear();
        }
        participants
    }

    fn apply_gate(&mut self, scenario: &Scenario, case: Option<&Case>) {
        let Some(gate) = &self.plan.gate else {
            return;
        };
        let first = &self.plan.servers[0].name;
        for other in &gate.against {
            self.findings
                .push(gate.evaluate(&scenario.name, case, first, other));
            for load in case.map(Case::load_cases).unwrap_or_default() {
                let finding = gate.evaluate(&load.scenario.name, Some(&load), first, other);
                self.findings.push(finding);
            }
        }
    }

    /// Runs each server once. A server that fails is removed from `eligible`. If the first one
    /// fails, the round ends.
    fn run_round(
        &mut self,
        scenario: &Scenario,
        run_order: &[usize],
        position: RunPosition,
        eligible: &mut Vec<usize>,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        for &index in run_order {
            if self.is_stopped() {
                break;
            }
            let server = &self.plan.servers[index];
            match self.runner.run(server, scenario, position) {
                Ok(record) => records.push(record),
                // Ctrl-C interrupted the wait for a cluster. The server is not at fault.
                Err(_) if self.is_stopped() => break,
                Err(reason) => {
                    self.warnings.push(format!(
                        "{}: {} failed and is left out: {reason}",
                        scenario.name, server.name
                    ));
                    eligible.retain(|other| *other != index);
                    if index == 0 {
                        self.is_valid = false;
                        break;
                    }
                }
            }
        }
        records
    }

    /// Runs each server once at saturation, to find a common rate.
    fn probe(&mut self, scenario: &Scenario, eligible: &[usize]) -> BTreeMap<usize, f64> {
        let mut eligible = eligible.to_vec();
        let position = RunPosition {
            round: 0,
            rounds: self.plan.rounds,
        };
        let run_order = eligible.clone();
        let records = self.run_round(scenario, &run_order, position, &mut eligible);
        self.publish_rates(&[Round { records }], &eligible)
    }

    fn publish_rates(&self, rounds: &[Round], eligible: &[usize]) -> BTreeMap<usize, f64> {
        let median_rate = |index: usize| {
            let name = &self.plan.servers[index].name;
            let rates: Vec<f64> = rounds
                .iter()
                .flat_map(|round| &round.records)
                .filter(|record| record.server.name == *name)
                .map(|record| record.published.messages_per_s)
                .collect();
            Some((index, Spread::from_values(&rates)?.median))
        };
        eligible
            .iter()
            .filter_map(|&index| median_rate(index))
            .collect()
    }

    fn ratios(
        &mut self,
        scenario: &Scenario,
        rounds: &[Round],
        eligible: &[usize],
    ) -> BTreeMap<String, Ratios> {
        let first = &self.plan.servers[0].name;
        let is_first_valid = self.is_verified(scenario, rounds, first);
        self.is_valid &= is_first_valid;
        let mut ratios = BTreeMap::new();
        for &index in eligible.iter().filter(|index| **index != 0) {
            let other = &self.plan.servers[index].name;
            if self.is_verified(scenario, rounds, other) && is_first_valid {
                ratios.insert(other.clone(), self.plan.ratios(rounds, other));
            }
        }
        ratios
    }

    /// Returns each load's ratios against the servers for which the whole scenario has ratios.
    fn load_ratios(
        &self,
        scenario: &Scenario,
        rounds: &[Round],
        whole: &BTreeMap<String, Ratios>,
    ) -> Vec<BTreeMap<String, Ratios>> {
        let mut load_ratios = Vec::new();
        for index in 0..scenario.loads.len() {
            let rounds = Round::of_load(rounds, index);
            let ratios = whole
                .keys()
                .map(|other| (other.clone(), self.plan.ratios(&rounds, other)));
            load_ratios.push(ratios.collect());
        }
        load_ratios
    }

    /// Whether the server passed verification in all rounds. If not, adds a warning.
    fn is_verified(&mut self, scenario: &Scenario, rounds: &[Round], name: &str) -> bool {
        let failed = rounds
            .iter()
            .flat_map(|round| &round.records)
            .find(|record| record.server.name == *name && !record.verdict.is_clean());
        if let Some(record) = failed {
            self.warnings.push(format!(
                "{}: {name} failed verification and has no ratio: {}",
                scenario.name, record.verdict
            ));
        }
        failed.is_none()
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Whether it is still unknown if throughput or CPU time differ by more than [`PRECISION`].
fn is_inconclusive(ratios: &Ratios) -> bool {
    let metrics = [ratios.delivered_per_s, ratios.server_ns_per_message];
    metrics.into_iter().flatten().any(|ratio| {
        ratio.interval.is_none_or(|interval| {
            let is_precise = interval.low >= PRECISION.recip() && interval.high <= PRECISION;
            !interval.is_significant() && !is_precise
        })
    })
}

impl GateResult {
    pub fn has_failed(&self) -> bool {
        self.findings.iter().any(Finding::fails)
    }

    /// Returns a one-line summary, such as `The regression gate passed: …`.
    pub fn sentence(&self) -> String {
        let limit = format!(
            "{} %",
            crate::report::quantity::plain(self.max_regression * 100.0)
        );
        let failed = self
            .findings
            .iter()
            .filter(|finding| finding.fails())
            .count();
        let with_remarks = self.findings.iter().filter_map(Finding::sentence).count();
        let total = self.findings.len();
        match failed {
            0 if with_remarks == 0 => {
                format!("The regression gate passed: no case is slower by more than {limit}.")
            }
            0 => format!(
                "The regression gate of {limit} passed, with remarks on {with_remarks} of {total} cases."
            ),
            _ => format!("The regression gate of {limit} FAILED in {failed} of {total} cases."),
        }
    }
}

impl fmt::Display for LoadLevel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            LoadLevel::Saturation => "saturation",
            LoadLevel::Rate => "rate",
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
