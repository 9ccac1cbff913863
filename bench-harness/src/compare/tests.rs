//! Comparisons with fake servers.

use super::*;
use crate::latency::Histograms;
use crate::record::{GeneratorCost, Outcome, ServerCost, ServerIdentity, Traffic, Verdict};
use crate::rng::Rng;
use crate::scenario::file::ScenarioFile;
use crate::scenario::{Exchange, Sharing};
use crate::server::{Capability, ServerTable};
use std::sync::atomic::{AtomicBool, Ordering};

/// Returns results from a table, and records the runs.
struct Fake<'a> {
    /// For each server: messages per second, and nanoseconds per message.
    strength: &'a [(&'a str, f64, f64)],
    failing: Option<(&'a str, usize)>,
    losing: Option<&'a str>,
    stop_after: Option<(usize, &'a AtomicBool)>,
    asked: Vec<(String, Option<f64>, usize)>,
}

impl<'a> Fake<'a> {
    fn new(strength: &'a [(&'a str, f64, f64)]) -> Fake<'a> {
        Fake {
            strength,
            failing: None,
            losing: None,
            stop_after: None,
            asked: Vec::new(),
        }
    }

    fn order(&self) -> String {
        self.asked
            .iter()
            .map(|(name, ..)| &name[..1])
            .collect::<String>()
    }
}

impl Runner for Fake<'_> {
    fn run(
        &mut self,
        server: &Server,
        scenario: &Scenario,
        place: RunPosition,
    ) -> Result<Record, String> {
        let rate = match scenario.rate {
            Rate::Saturate => None,
            Rate::PerSecond(rate) => Some(rate),
        };
        self.asked.push((server.name.clone(), rate, place.round));
        if self.failing == Some((server.name.as_str(), place.round)) {
            return Err("it fell over".to_owned());
        }
        if let Some((runs, stop)) = self.stop_after
            && self.asked.len() == runs
        {
            stop.store(true, Ordering::Relaxed);
        }
        let (_, most_per_s, ns) = self
            .strength
            .iter()
            .find(|(name, ..)| *name == server.name)
            .unwrap();
        let mut record = record(scenario, &server.name, rate.unwrap_or(*most_per_s), *ns);
        if self.losing == Some(&server.name) {
            record.verdict.lost = 12;
        }
        Ok(record)
    }
}

pub(crate) fn record(
    scenario: &Scenario,
    name: &str,
    messages_per_s: f64,
    ns_per_message: f64,
) -> Record {
    let traffic = Traffic {
        messages: 1,
        payload_bytes: 1,
        messages_per_s,
    };
    Record {
        schema: SCHEMA,
        started: String::new(),
        machine: Machine::detect(),
        server: ServerIdentity {
            name: name.to_owned(),
            version: String::new(),
            address: String::new(),
            command: Vec::new(),
            others: Vec::new(),
            topology: crate::server::Topology::Routes,
        },
        scenario: scenario.clone(),
        interrupted: false,
        aborted: None,
        measurement_started: None,
        measured_s: 1.0,
        published: traffic,
        delivered: traffic,
        latency: None,
        timeline: Vec::new(),
        warm_up: None,
        verdict: Verdict::default(),
        judgement: None,
        stored: None,
        part: None,
        slow_subscribers: Vec::new(),
        server_cost: Some(ServerCost {
            user_ns: 0,
            system_ns: 0,
            ns_per_message,
            memory_before_bytes: 1,
            memory_peak_bytes: 1,
            voluntary_switches: 0,
            involuntary_switches: 0,
            written_bytes: None,
            busiest_shard: None,
            busiest_thread: None,
            busiest_thread_name: None,
            threads: Vec::new(),
            system_calls_per_message: None,
            bytes_per_receive: None,
            bytes_per_send: None,
        }),
        disk: None,
        generator_cost: GeneratorCost {
            threads: 1,
            user_ns: 0,
            system_ns: 0,
            ns_per_message: 0.0,
            busiest_thread: 0.0,
            was_bottleneck: false,
        },
        generator_cores: vec![1],
        warnings: Vec::new(),
        loads: Vec::new(),
    }
}

fn plan(names: &[&str], rounds: usize, at: &[LoadLevel]) -> Plan {
    let table = ServerTable::built_in();
    Plan {
        servers: names
            .iter()
            .map(|name| table.named(name).unwrap().clone())
            .collect(),
        scenarios: vec![Scenario::default()],
        rounds,
        rounds_max: rounds,
        gate: None,
        load_levels: at.to_vec(),
    }
}

fn compared(plan: &Plan, fake: &mut Fake<'_>) -> ComparisonOutcome {
    compare(plan, String::new(), fake, &AtomicBool::new(false))
}

const PAIR: [(&str, f64, f64); 2] = [
    ("trunkline", 3_000_000.0, 50.0),
    ("nats-server", 1_000_000.0, 200.0),
];

#[test]
fn turns_are_a_b_b_a_and_the_rate_is_half_of_the_slowest() {
    let mut fake = Fake::new(&PAIR);
    let plan = plan(
        &["trunkline", "nats-server"],
        3,
        &[LoadLevel::Saturation, LoadLevel::Rate],
    );
    let compared = compared(&plan, &mut fake);
    assert_eq!(fake.order(), "tnnttntnnttn");
    let rates: Vec<_> = fake.asked.iter().map(|(_, rate, _)| *rate).collect();
    assert_eq!(rates[..6], [None; 6]);
    assert_eq!(rates[6..], [Some(500_000.0); 6]);
    assert!(compared.is_valid);
    let [saturation, rate] = &compared.comparison.cases[..] else {
        panic!("two cases");
    };
    let ratios = &saturation.ratios["nats-server"];
    assert_eq!(ratios.delivered_per_s.unwrap().median, 3.0);
    assert_eq!(ratios.server_ns_per_message.unwrap().median, 4.0);
    assert_eq!(ratios.p99, None);
    assert_eq!(
        rate.ratios["nats-server"].delivered_per_s.unwrap().median,
        1.0
    );
}

#[test]
fn without_saturation_one_run_of_each_finds_the_rate() {
    let mut fake = Fake::new(&PAIR);
    let plan = plan(&["trunkline", "nats-server"], 1, &[LoadLevel::Rate]);
    let compared = compared(&plan, &mut fake);
    assert_eq!(fake.order(), "tntn");
    assert_eq!(fake.asked[0].2, 0);
    assert_eq!(
        fake.asked[3],
        ("nats-server".to_owned(), Some(500_000.0), 1)
    );
    assert_eq!(compared.comparison.cases.len(), 1);
    assert!(compared.comparison.warnings[0].starts_with("fewer than 5 rounds"));
}

#[test]
fn a_scenario_with_a_rate_of_its_own_is_run_at_that_only() {
    let mut fake = Fake::new(&PAIR);
    let mut plan = plan(
        &["trunkline", "nats-server"],
        1,
        &[LoadLevel::Saturation, LoadLevel::Rate],
    );
    plan.scenarios[0].rate = Rate::PerSecond(10.0);
    compared(&plan, &mut fake);
    let rates: Vec<_> = fake.asked.iter().map(|(_, rate, _)| *rate).collect();
    assert_eq!(rates, [Some(10.0), Some(10.0)]);
}

#[test]
fn a_server_that_cannot_do_a_scenario_is_left_out_with_a_sentence() {
    let mut fake = Fake::new(&PAIR);
    let mut plan = plan(
        &["trunkline", "redis", "nats-server"],
        1,
        &[LoadLevel::Saturation],
    );
    plan.scenarios[0].sharing = Sharing::Groups(1);
    let compared = compared(&plan, &mut fake);
    assert_eq!(fake.order(), "tn");
    let warning = "one-to-one: redis has no queue groups and is left out".to_owned();
    assert!(compared.comparison.warnings.contains(&warning));
    plan.servers.pop();
    plan.scenarios[0].exchange = Exchange::Request { in_flight: 1 };
    plan.scenarios[0].sharing = Sharing::All;
    assert_eq!(
        plan.servers[1].missing_capability(&plan.scenarios[0]),
        Some(Capability::Requests)
    );
}

#[test]
fn a_server_that_fails_is_left_out_from_then_on() {
    let strength = [PAIR[0], PAIR[1], ("redis", 500_000.0, 300.0)];
    let mut fake = Fake::new(&strength);
    fake.failing = Some(("redis", 2));
    let plan = plan(
        &["trunkline", "nats-server", "redis"],
        3,
        &[LoadLevel::Saturation],
    );
    let compared = compared(&plan, &mut fake);
    assert_eq!(fake.order(), "tnrrnttn");
    assert!(compared.is_valid);
    let case = &compared.comparison.cases[0];
    assert_eq!(case.rounds.len(), 3);
    assert!(case.ratios.contains_key("nats-server") && !case.ratios.contains_key("redis"));
    let told = |text: &String| text.contains("redis failed and is left out: it fell over");
    assert!(compared.comparison.warnings.iter().any(told));
}

#[test]
fn when_the_first_server_fails_the_case_ends_and_the_comparison_is_invalid() {
    let mut fake = Fake::new(&PAIR);
    fake.failing = Some(("trunkline", 2));
    let plan = plan(
        &["trunkline", "nats-server"],
        5,
        &[LoadLevel::Saturation, LoadLevel::Rate],
    );
    let compared = compared(&plan, &mut fake);
    assert!(!compared.is_valid);
    assert_eq!(fake.order(), "tnnt");
    assert_eq!(compared.comparison.cases[0].rounds.len(), 1);
}

#[test]
fn a_server_that_loses_messages_has_no_ratio() {
    for (losing, is_sound) in [("nats-server", true), ("trunkline", false)] {
        let mut fake = Fake::new(&PAIR);
        fake.losing = Some(losing);
        let plan = plan(&["trunkline", "nats-server"], 1, &[LoadLevel::Saturation]);
        let compared = compared(&plan, &mut fake);
        assert_eq!(compared.is_valid, is_sound);
        assert!(compared.comparison.cases[0].ratios.is_empty());
        let told = |text: &String| text.contains("failed verification") && text.contains("12 lost");
        assert!(compared.comparison.warnings.iter().any(told));
    }
}

#[test]
fn a_stopped_comparison_keeps_its_complete_rounds() {
    let stop = AtomicBool::new(false);
    let mut fake = Fake::new(&PAIR);
    // The stop comes during the first run of the second round.
    fake.stop_after = Some((3, &stop));
    let plan = plan(
        &["trunkline", "nats-server"],
        5,
        &[LoadLevel::Saturation, LoadLevel::Rate],
    );
    let compared = compare(&plan, String::new(), &mut fake, &stop);
    assert_eq!(fake.order(), "tnn");
    assert_eq!(compared.comparison.cases.len(), 1);
    assert_eq!(compared.comparison.cases[0].rounds.len(), 1);
    assert!(
        compared
            .comparison
            .warnings
            .last()
            .unwrap()
            .starts_with("interrupted")
    );
}

#[test]
fn the_text_has_figures_and_ratios() {
    let mut fake = Fake::new(&PAIR);
    let plan = plan(&["trunkline", "nats-server"], 5, &[LoadLevel::Saturation]);
    let text = text(&compared(&plan, &mut fake).comparison);
    assert!(
        text.contains("one-to-one, at saturation, 5 rounds"),
        "{text}"
    );
    assert!(
        text.contains("trunkline's is     3.00 times higher  4.00 times lower"),
        "{text}"
    );
    assert!(
        text.contains("(99 % interval)          3.00–3.00         4.00–4.00"),
        "{text}"
    );
}

#[test]
fn the_text_has_the_warnings_of_the_runs() {
    let mut fake = Fake::new(&PAIR);
    let plan = plan(&["trunkline", "nats-server"], 5, &[LoadLevel::Saturation]);
    let mut comparison = compared(&plan, &mut fake).comparison;
    let slow = &mut comparison.cases[0].rounds[1].records[0];
    slow.warnings.push("the generator was slow".to_owned());
    let expected = format!("warning: {}, 1 of 5 runs: the generator", slow.server.name);
    let text = text(&comparison);
    assert!(text.contains(&expected), "{text}");
    assert_eq!(text.matches("warning").count(), 1, "{text}");
}

/// Makes the first server `slowdown` times slower than the others, with independent noise on each
/// metric.
struct Noisy {
    rng: Rng,
    sigma: f64,
    slowdown: f64,
}

impl Runner for Noisy {
    fn run(
        &mut self,
        server: &Server,
        scenario: &Scenario,
        _: RunPosition,
    ) -> Result<Record, String> {
        let slowdown = if server.name == "trunkline" {
            self.slowdown
        } else {
            1.0
        };
        let mut cost = || slowdown * statistics::tests::noise(&mut self.rng, self.sigma);
        Ok(record(scenario, &server.name, 1e6 / cost(), 100.0 * cost()))
    }
}

fn gated(names: &[&str], accepted: &[&str]) -> Plan {
    let gate = Gate {
        max_regression: 0.05,
        against: vec![names[1].to_owned()],
        accepted: accepted.iter().map(|text| text.parse().unwrap()).collect(),
    };
    Plan {
        rounds_max: 30,
        gate: Some(gate),
        ..plan(names, 5, &[LoadLevel::Saturation])
    }
}

fn compared_with_noise(plan: &Plan, runner: &mut dyn Runner) -> Comparison {
    compare(plan, String::new(), runner, &AtomicBool::new(false)).comparison
}

/// Returns how many of 100 jobs with `cases` cases each fail the gate.
fn failed_jobs(cases: usize, slowdown: f64) -> usize {
    let mut plan = gated(&["trunkline", "nats-server"], &[]);
    plan.scenarios = vec![Scenario::default(); cases];
    let mut runner = Noisy {
        rng: Rng::new(7),
        sigma: 0.04,
        slowdown,
    };
    let fails = |_: &u32| {
        compared_with_noise(&plan, &mut runner)
            .gate
            .unwrap()
            .has_failed()
    };
    (0..100).filter(fails).count()
}

#[test]
fn the_gate_passes_equal_servers_and_catches_a_slowdown_of_a_tenth() {
    assert!(failed_jobs(12, 1.0) <= 3);
    assert!(failed_jobs(1, 1.1) >= 97);
    assert_eq!(failed_jobs(1, 0.9), 0);
}

/// Returns how many of 1,000 comparisons name a difference in throughput or CPU time.
fn named_differences(rounds_max: usize, slowdown: f64) -> usize {
    let plan = Plan {
        rounds_max,
        ..plan(&["trunkline", "nats-server"], 5, &[LoadLevel::Saturation])
    };
    let mut runner = Noisy {
        rng: Rng::new(3),
        sigma: 0.1,
        slowdown,
    };

    let names_one = |_: &u32| {
        let ratios = &compared_with_noise(&plan, &mut runner).cases[0].ratios["nats-server"];
        let spreads = [ratios.delivered_per_s, ratios.server_ns_per_message];
        (spreads.iter().flatten()).any(|spread| spread.interval.unwrap().is_significant())
    };
    (0..1000).filter(names_one).count()
}

#[test]
fn further_rounds_do_not_make_equal_servers_differ() {
    for rounds_max in [10, 30] {
        let count = named_differences(rounds_max, 1.0);
        assert!(count <= 20, "{count} with up to {rounds_max} rounds");
    }
    assert!(named_differences(10, 1.5) >= 950);
}

#[test]
fn only_an_unclear_result_gets_more_rounds_and_only_with_the_gated_server() {
    let runs = |plan: &Plan, sigma, name: &str| {
        let mut runner = Noisy {
            rng: Rng::new(1),
            sigma,
            slowdown: 1.0,
        };
        let case = compared_with_noise(plan, &mut runner).cases.remove(0);
        let records = case.rounds.iter().flat_map(|round| &round.records);
        records.filter(|record| record.server.name == name).count()
    };
    let mut plan = gated(&["trunkline", "trunkline-epoll", "nats-server"], &[]);
    assert_eq!(runs(&plan, 0.001, "trunkline-epoll"), 5);
    assert_eq!(runs(&plan, 0.5, "trunkline-epoll"), 30);
    assert_eq!(runs(&plan, 0.5, "nats-server"), 5);
    plan.gate = None;
    assert_eq!(runs(&plan, 0.001, "nats-server"), 5);
    assert_eq!(runs(&plan, 0.5, "nats-server"), 30);
}

#[test]
fn a_regression_or_a_failed_baseline_fails_the_gate_unless_it_is_accepted() {
    let strength = [("trunkline", 500.0, 10.0), ("nats-server", 1000.0, 10.0)];
    let names = ["trunkline", "nats-server"];
    let name = plan(&names, 1, &[]).scenarios[0].name.clone();
    for (failing, outcome) in [
        (None, Outcome::Regressed),
        (Some(("nats-server", 1)), Outcome::Unknown),
        (Some(("nats-server", 3)), Outcome::Unknown),
    ] {
        for accepted in [&[][..], &[name.as_str()]] {
            let mut runner = Fake::new(&strength);
            runner.failing = failing;
            let gate = compared_with_noise(&gated(&names, accepted), &mut runner)
                .gate
                .unwrap();
            assert_eq!(gate.findings[0].outcome, outcome);
            assert_eq!(gate.has_failed(), accepted.is_empty());
        }
    }
}

/// Doubles the first server's latency for requests. All other figures are equal.
struct SlowRequests;

impl SlowRequests {
    fn record(server: &Server, scenario: &Scenario) -> Record {
        let is_slow = server.name == "trunkline" && scenario.exchange != Exchange::Publish;
        let latency_ns = if is_slow { 200_000 } else { 100_000 };
        let mut histograms = Histograms::default();
        histograms.record(latency_ns, latency_ns);

        Record {
            latency: Some(histograms.latency()),
            server_cost: None,
            ..record(scenario, &server.name, 1000.0, 100.0)
        }
    }
}

impl Runner for SlowRequests {
    fn run(
        &mut self,
        server: &Server,
        scenario: &Scenario,
        _: RunPosition,
    ) -> Result<Record, String> {
        if !scenario.is_combined() {
            return Ok(SlowRequests::record(server, scenario));
        }

        let mut loads = Vec::new();
        for load in &scenario.loads {
            let mut record = SlowRequests::record(server, load);
            record.scenario.name = format!("{}/{}", scenario.name, load.name);
            loads.push(record);
        }
        Ok(Record::combine(scenario.clone(), loads))
    }
}

fn gate_with_slow_requests(scenario: &str, accepted: &[&str]) -> GateResult {
    let mut plan = gated(&["trunkline", "nats-server"], accepted);
    plan.scenarios = vec![ScenarioFile::built_in().named(scenario).unwrap().clone()];
    compared_with_noise(&plan, &mut SlowRequests).gate.unwrap()
}

#[test]
fn the_gate_checks_the_median_latency_only_at_a_fixed_rate() {
    assert!(!gate_with_slow_requests("ping-pong-1", &[]).has_failed());

    let paced = gate_with_slow_requests("ping-pong-1-at-3k", &[]);
    assert!(paced.has_failed());
    let details = &paced.findings[0].details;
    assert!(details[0].starts_with("p50 latency: 2.00"), "{details:?}");
}

#[test]
fn the_gate_judges_each_load_of_a_combined_scenario() {
    let whole = "requests-beside-feed";
    let requests = "requests-beside-feed/ping-pong-1-at-200";
    let feed = "requests-beside-feed/one-to-one-128-at-200k";

    let gate = gate_with_slow_requests(whole, &[]);
    let findings = gate.findings.iter();
    let outcomes: Vec<_> = findings
        .map(|finding| (&*finding.scenario, finding.outcome))
        .collect();
    let expected = [
        (whole, Outcome::Passed),
        (requests, Outcome::Regressed),
        (feed, Outcome::Passed),
    ];
    assert_eq!(outcomes, expected);

    assert!(gate_with_slow_requests(whole, &[feed]).has_failed());
    assert!(!gate_with_slow_requests(whole, &[requests]).has_failed());
    assert!(!gate_with_slow_requests(whole, &[whole]).has_failed());
}

#[test]
fn a_regression_beyond_its_accepted_limit_fails() {
    let names = ["trunkline", "nats-server"];
    let name = plan(&names, 1, &[]).scenarios[0].name.clone();
    let accepted = format!("{name}=150%");

    for (slowdown, has_failed) in [(1.0, false), (2.3, false), (3.0, true)] {
        let mut runner = Noisy {
            rng: Rng::new(1),
            sigma: 0.05,
            slowdown,
        };
        let comparison = compared_with_noise(&gated(&names, &[&accepted]), &mut runner);
        let gate = comparison.gate.unwrap();
        assert_eq!(gate.has_failed(), has_failed, "{gate:?}");

        let sentence = gate.findings[0].sentence().unwrap_or_default();
        assert_eq!(sentence.ends_with("Only 150 % is accepted"), has_failed);
    }
}

#[test]
fn the_limit_of_a_load_overrides_that_of_its_scenario() {
    let whole = "requests-beside-feed";
    let requests = format!("{whole}/ping-pong-1-at-200=50%");
    assert!(gate_with_slow_requests(whole, &[whole, &requests]).has_failed());
}

#[test]
fn an_accepted_limit_must_be_a_percentage() {
    for text in ["a=", "a=30", "a=-1%", "a=NaN%"] {
        assert!(text.parse::<Acceptance>().is_err(), "{text}");
    }
}
