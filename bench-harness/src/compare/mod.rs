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
    Case, Comparison, Finding, GateResult, Machine, Record, Round, SCHEMA, Spread,
};
use crate::scenario::{Rate, Scenario};
use crate::server::Server;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

pub use gate::Gate;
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
    pub at: Vec<At>,
    pub gate: Option<Gate>,
}

/// The load of a case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    /// Each server runs at its maximum rate.
    Saturation,
    /// A rate that all servers can sustain.
    Rate,
}

/// Runs a scenario against a fresh process of the server.
pub trait Runner {
    fn run(&mut self, server: &Server, scenario: &Scenario, place: Place)
    -> Result<Record, String>;
}

/// The position of a run in the comparison, for the progress line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// One-based. 0 marks a probe run that only determines a rate.
    pub round: usize,
    pub rounds: usize,
}

/// The result, and whether the first server had no errors.
#[derive(Debug)]
pub struct Compared {
    pub comparison: Comparison,
    pub is_sound: bool,
}

/// Runs the plan. If `stop` is set, returns the cases and rounds completed so far.
pub fn compare(
    plan: &Plan,
    started: String,
    runner: &mut dyn Runner,
    stop: &AtomicBool,
) -> Compared {
    let mut work = Work {
        plan,
        runner,
        stop,
        cases: Vec::new(),
        findings: Vec::new(),
        warnings: Vec::new(),
        is_sound: true,
    };
    if plan.rounds < PAIRS_MIN {
        work.warnings.push(format!(
            "fewer than {PAIRS_MIN} rounds: the ratios are not reliable"
        ));
    }
    for scenario in &plan.scenarios {
        work.scenario(scenario);
    }
    if work.is_stopped() {
        work.warnings
            .push("interrupted: incomplete rounds are left out".to_owned());
    }
    Compared {
        comparison: Comparison {
            schema: SCHEMA,
            started,
            machine: Machine::here(),
            servers: plan
                .servers
                .iter()
                .map(|server| server.name.clone())
                .collect(),
            cases: work.cases,
            gate: plan.gate.as_ref().map(|gate| GateResult {
                max_regression: gate.max_regression,
                findings: work.findings,
            }),
            warnings: work.warnings,
        },
        is_sound: work.is_sound,
    }
}

struct Work<'a> {
    plan: &'a Plan,
    runner: &'a mut dyn Runner,
    stop: &'a AtomicBool,
    cases: Vec<Case>,
    findings: Vec<Finding>,
    warnings: Vec<String>,
    is_sound: bool,
}

impl Work<'_> {
    fn scenario(&mut self, scenario: &Scenario) {
        let able = self.able(scenario);
        if able.len() < 2 {
            return;
        }
        let judged = self.findings.len();
        self.cases_of(scenario, &able);
        // A failure before the first round must not let the gate pass.
        if self.findings.len() == judged && scenario.publishers > 0 {
            self.judge(scenario, None);
        }
    }

    fn cases_of(&mut self, scenario: &Scenario, able: &[usize]) {
        // A scenario with a rate runs only at this rate.
        if let Rate::PerSecond(_) = scenario.rate {
            self.case(scenario, able);
            return;
        }
        let saturation = if self.plan.at.contains(&At::Saturation) {
            self.case(scenario, able)
        } else {
            self.probe(scenario, able)
        };
        // Without publishers there is no rate: subscribers read stored messages as fast as they
        // can.
        let has_rate = scenario.publishers > 0;
        if !self.plan.at.contains(&At::Rate) || !has_rate || self.is_stopped() {
            return;
        }
        let able: Vec<usize> = saturation.keys().copied().collect();
        // A comparison needs the first server (index 0) and at least one other.
        if able.len() < 2 || able.first() != Some(&0) {
            return;
        }
        match schedule::shared_rate(saturation.into_values()) {
            Some(rate) => {
                let scenario = Scenario {
                    rate: Rate::PerSecond(rate),
                    ..scenario.clone()
                };
                self.case(&scenario, &able);
            }
            None => self.warnings.push(format!(
                "{}: too slow for a common rate, so only saturation is measured",
                scenario.name
            )),
        }
    }

    /// Returns the indexes of the servers that support the scenario, or none if the first server
    /// does not.
    fn able(&mut self, scenario: &Scenario) -> Vec<usize> {
        let mut able = Vec::new();
        for (index, server) in self.plan.servers.iter().enumerate() {
            match server.lacks(scenario) {
                None => able.push(index),
                Some(lacking) => self.warnings.push(format!(
                    "{}: {} has no {lacking} and is left out",
                    scenario.name, server.name
                )),
            }
        }
        if able.first() != Some(&0) {
            able.clear();
        }
        able
    }

    /// Runs all rounds of a case. Returns the published messages per second of each server.
    fn case(&mut self, scenario: &Scenario, able: &[usize]) -> BTreeMap<usize, f64> {
        let mut able = able.to_vec();
        let mut rounds = Vec::new();
        for round in 0..self.plan.rounds_max {
            let wanted = if round < self.plan.rounds {
                able.clone()
            } else {
                self.needing_more(&rounds, &able)
            };
            if wanted.len() < 2 {
                break;
            }
            let place = Place {
                round: round + 1,
                rounds: self.plan.rounds.max(round + 1),
            };
            let turns = schedule::turns(round, &wanted);
            let records = self.round(scenario, &turns, place, &mut able);
            if self.is_stopped() || able.len() < 2 || able.first() != Some(&0) {
                break;
            }
            rounds.push(Round { records });
        }
        if rounds.is_empty() {
            self.judge(scenario, None);
            return BTreeMap::new();
        }
        let published = self.published(&rounds, &able);
        let ratios = self.ratios(scenario, &rounds, &able);
        let case = Case {
            scenario: scenario.clone(),
            rounds,
            ratios,
        };
        self.judge(scenario, Some(&case));
        self.cases.push(case);
        published
    }

    /// Returns the servers that need another round, starting with the first server. Returns fewer
    /// than two if no round is needed.
    fn needing_more(&self, rounds: &[Round], able: &[usize]) -> Vec<usize> {
        let name = |index: usize| self.plan.servers[index].name.as_str();
        let mut wanted = able.to_vec();
        if let Some(gate) = &self.plan.gate {
            let is_gated = |index| gate.against.iter().any(|other| other == name(index));
            wanted.retain(|&it| {
                it == 0 || is_gated(it) && gate.is_undecided(rounds, name(0), name(it))
            });
        } else if !able[1..]
            .iter()
            .any(|&it| is_unclear(rounds, name(0), name(it)))
        {
            wanted.clear();
        }
        wanted
    }

    fn judge(&mut self, scenario: &Scenario, case: Option<&Case>) {
        let Some(gate) = &self.plan.gate else {
            return;
        };
        let first = &self.plan.servers[0].name;
        for other in &gate.against {
            self.findings
                .push(gate.judge(&scenario.name, case, first, other));
        }
    }

    /// Runs each server once. A server that fails is removed from `able`. If the first one fails,
    /// the round ends.
    fn round(
        &mut self,
        scenario: &Scenario,
        turns: &[usize],
        place: Place,
        able: &mut Vec<usize>,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        for &index in turns {
            if self.is_stopped() {
                break;
            }
            let server = &self.plan.servers[index];
            match self.runner.run(server, scenario, place) {
                Ok(record) => records.push(record),
                // Ctrl-C interrupted the wait for a cluster. The server is not at fault.
                Err(_) if self.is_stopped() => break,
                Err(reason) => {
                    self.warnings.push(format!(
                        "{}: {} failed and is left out: {reason}",
                        scenario.name, server.name
                    ));
                    able.retain(|other| *other != index);
                    if index == 0 {
                        self.is_sound = false;
                        break;
                    }
                }
            }
        }
        records
    }

    /// Runs each server once at saturation, to find a common rate.
    fn probe(&mut self, scenario: &Scenario, able: &[usize]) -> BTreeMap<usize, f64> {
        let mut able = able.to_vec();
        let place = Place {
            round: 0,
            rounds: self.plan.rounds,
        };
        let turns = able.clone();
        let records = self.round(scenario, &turns, place, &mut able);
        self.published(&[Round { records }], &able)
    }

    fn published(&self, rounds: &[Round], able: &[usize]) -> BTreeMap<usize, f64> {
        let of = |index: usize| {
            let name = &self.plan.servers[index].name;
            let each: Vec<f64> = rounds
                .iter()
                .flat_map(|round| &round.records)
                .filter(|record| record.server.name == *name)
                .map(|record| record.published.messages_per_s)
                .collect();
            Some((index, Spread::of(&each)?.median))
        };
        able.iter().filter_map(|&index| of(index)).collect()
    }

    fn ratios(
        &mut self,
        scenario: &Scenario,
        rounds: &[Round],
        able: &[usize],
    ) -> BTreeMap<String, crate::record::Ratios> {
        let first = &self.plan.servers[0].name;
        let is_first_sound = self.check(scenario, rounds, first);
        self.is_sound &= is_first_sound;
        let mut ratios = BTreeMap::new();
        for &index in able.iter().filter(|index| **index != 0) {
            let other = &self.plan.servers[index].name;
            if self.check(scenario, rounds, other) && is_first_sound {
                ratios.insert(other.clone(), ratios::ratios(rounds, first, other));
            }
        }
        ratios
    }

    /// Whether the server passed verification in all rounds. If not, adds a warning.
    fn check(&mut self, scenario: &Scenario, rounds: &[Round], name: &str) -> bool {
        let wrong = rounds
            .iter()
            .flat_map(|round| &round.records)
            .find(|record| record.server.name == *name && !record.verdict.is_clean());
        if let Some(record) = wrong {
            self.warnings.push(format!(
                "{}: {name} failed verification and has no ratio: {}",
                scenario.name, record.verdict
            ));
        }
        wrong.is_none()
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Whether it is still unknown if throughput or CPU time differ by more than [`PRECISION`].
fn is_unclear(rounds: &[Round], first: &str, other: &str) -> bool {
    let ratios = ratios::ratios(rounds, first, other);
    let figures = [ratios.delivered_per_s, ratios.server_ns_per_message];
    figures.into_iter().flatten().any(|ratio| {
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
        let failed = self.findings.iter().filter(|it| it.fails()).count();
        let remarked = self.findings.iter().filter_map(Finding::sentence).count();
        let all = self.findings.len();
        match failed {
            0 if remarked == 0 => {
                format!("The regression gate passed: no case is slower by more than {limit}.")
            }
            0 => format!(
                "The regression gate of {limit} passed, with remarks on {remarked} of {all} cases."
            ),
            _ => format!("The regression gate of {limit} FAILED in {failed} of {all} cases."),
        }
    }
}

impl fmt::Display for At {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            At::Saturation => "saturation",
            At::Rate => "rate",
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
