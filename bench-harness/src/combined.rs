//! The results of a combined scenario: a record for the whole, which contains one for each load.
//!
//! The server's CPU time, memory and disk writes cannot be attributed to a load, so only the whole
//! has them. Latencies of different loads cannot be summed, so only the loads have those.

use crate::load::traffic;
use crate::record::{Case, GeneratorCost, Record, Round, Traffic, Verdict};
use crate::scenario::Scenario;
use crate::verification;

impl Record {
    /// Sums up the records of a combined scenario's loads. The caller adds the server's cost.
    pub(crate) fn combine(scenario: Scenario, loads: Vec<Record>) -> Record {
        let measured_s = loads.iter().map(|load| load.measured_s).fold(0.0, f64::max);
        let mut verdict = Verdict::default();
        for load in &loads {
            verification::add(&mut verdict, &load.verdict);
        }

        let first = loads.first().expect("a combined scenario has loads");
        Record {
            schema: first.schema,
            started: first.started.clone(),
            machine: first.machine.clone(),
            server: first.server.clone(),
            scenario,
            interrupted: loads.iter().any(|load| load.interrupted),
            aborted: Record::abort_reasons(&loads),
            measurement_started: first.measurement_started.clone(),
            measured_s,
            published: sum_traffic(loads.iter().map(|load| load.published), measured_s),
            delivered: sum_traffic(loads.iter().map(|load| load.delivered), measured_s),
            latency: None,
            timeline: Vec::new(),
            warm_up: loads.iter().map(|load| load.warm_up).sum(),
            verdict,
            judgement: None,
            stored: None,
            part: None,
            slow_subscribers: Vec::new(),
            server_cost: None,
            disk: None,
            generator_cost: sum_generator_costs(&loads),
            generator_cores: first.generator_cores.clone(),
            warnings: Vec::new(),
            loads,
        }
    }

    /// Joins the distinct reasons for which any of the runs were aborted.
    pub(crate) fn abort_reasons(records: &[Record]) -> Option<String> {
        let mut reasons = Vec::new();
        for reason in records
            .iter()
            .filter_map(|record| record.aborted.as_deref())
        {
            if !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// The records of a combined scenario's loads. Any other record is its own only load.
    pub(crate) fn all_loads(&self) -> &[Record] {
        if self.loads.is_empty() {
            std::slice::from_ref(self)
        } else {
            &self.loads
        }
    }
}

impl Round {
    /// Extracts each round's records of the load at `index`.
    pub(crate) fn of_load(rounds: &[Round], index: usize) -> Vec<Round> {
        let mut load_rounds = Vec::new();
        for round in rounds {
            let records = round.records.iter();
            let loads = records.filter_map(|record| record.loads.get(index));
            load_rounds.push(Round {
                records: loads.cloned().collect(),
            });
        }
        load_rounds
    }
}

impl Case {
    /// A case for each load of a combined scenario. Empty for any other scenario.
    pub(crate) fn load_cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        for (index, ratios) in self.load_ratios.iter().enumerate() {
            let Some(scenario) = self.load_scenario(index) else {
                break;
            };
            cases.push(Case {
                scenario: scenario.clone(),
                rounds: Round::of_load(&self.rounds, index),
                ratios: ratios.clone(),
                load_ratios: Vec::new(),
            });
        }
        cases
    }

    /// The scenario of a load as its records have it, with the name `SCENARIO/LOAD`.
    pub(crate) fn load_scenario(&self, index: usize) -> Option<&Scenario> {
        let record = self.rounds.first()?.records.first()?;
        Some(&record.loads.get(index)?.scenario)
    }
}

fn sum_traffic(parts: impl Iterator<Item = Traffic>, seconds: f64) -> Traffic {
    let mut messages: u64 = 0;
    let mut payload_bytes: u64 = 0;
    for part in parts {
        messages = messages.saturating_add(part.messages);
        payload_bytes = payload_bytes.saturating_add(part.payload_bytes);
    }
    traffic(messages, payload_bytes, seconds)
}

fn sum_generator_costs(loads: &[Record]) -> GeneratorCost {
    let mut sum = GeneratorCost::default();
    let mut messages = 0.0;
    for load in loads {
        let cost = load.generator_cost;
        sum.threads = sum.threads.saturating_add(cost.threads);
        sum.user_ns = sum.user_ns.saturating_add(cost.user_ns);
        sum.system_ns = sum.system_ns.saturating_add(cost.system_ns);
        sum.busiest_thread = sum.busiest_thread.max(cost.busiest_thread);
        sum.was_bottleneck |= cost.was_bottleneck;
        messages += load.messages() as f64;
    }

    sum.ns_per_message = (sum.user_ns as f64 + sum.system_ns as f64) / messages.max(1.0);
    sum
}
