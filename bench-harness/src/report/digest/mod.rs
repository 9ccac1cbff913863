//! Arranges the input files for the report pages.
//!
//! A part is one comparison, all single runs, or the sweeps of one kind and scenario. A part that
//! is not made of sweeps has cases (a scenario at one rate), and a case has a series of runs for
//! each server. A series' metrics are the medians over its runs, and its histograms are the sums
//! over its runs. Ratios are read from the input file, not recomputed. A combined scenario has a
//! case for the whole, followed by one for each load.

mod histogram;
mod load;
mod verification;

use hdrhistogram::Histogram;

pub(super) use histogram::latency_curve;
pub(super) use verification::Verification;

use super::quantity::{cores, pluralize};
use super::{Content, Input, ReportError, notes, scaling, sweep, timeline};
use crate::record::{
    self, Comparison, Finding, GateResult, Machine, Ratios, Record, Scaling, ServerIdentity,
    Spread, Sweep, SweepKind,
};
use crate::scenario::Scenario;
use crate::temporary::DIRECTORY_PREFIX;

#[derive(Debug, Default)]
pub(super) struct Part<'a> {
    pub heading: String,
    /// The server that the others are compared with. `None` for single runs.
    pub reference: Option<&'a str>,
    pub started: Vec<&'a str>,
    pub machines: Vec<&'a Machine>,
    pub servers: Vec<&'a ServerIdentity>,
    pub cases: Vec<Case<'a>>,
    pub gate: Option<&'a GateResult>,
    /// The sweeps, each with its label.
    pub sweeps: Vec<(String, &'a Sweep)>,
    pub scaling: Option<&'a Scaling>,
    pub warnings: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Case<'a> {
    pub scenario: &'a Scenario,
    pub series: Vec<Series<'a>>,
    /// Whether this is one load of the preceding combined scenario, and so has no runs of its own.
    is_load: bool,
}

/// One server in one case.
#[derive(Debug)]
pub(super) struct Series<'a> {
    pub label: String,
    /// Selects the colour and the mark of the server.
    pub style_index: usize,
    /// Empty if the server has no run in this case.
    pub runs: Vec<&'a Record>,
    pub ratios: Option<&'a Ratios>,
    pub corrected: Option<Histogram<u64>>,
    pub service: Option<Histogram<u64>>,
}

/// The comparisons in their order, then one part with all single runs, then the sweeps.
pub(super) fn parts(inputs: &[Input]) -> Result<Vec<Part<'_>>, ReportError> {
    let mut parts = Vec::new();
    let mut runs = Vec::new();
    let mut sweep_parts = Vec::new();
    for input in inputs {
        match &input.content {
            Content::Comparison(comparison) => {
                parts.push(Part::from_comparison(input, comparison)?)
            }
            Content::Run(record) => runs.push((input, &**record)),
            Content::Sweep(sweep) => add_sweep(&mut sweep_parts, input, sweep),
            Content::Scaling(scaling) => sweep_parts.push(Part::from_scaling(scaling)),
        }
    }
    if !runs.is_empty() {
        parts.push(Part::from_runs(&runs)?);
    }
    name_by_file(&mut parts, inputs);
    parts.extend(sweep_parts);
    Ok(parts)
}

/// Sweeps of the same kind and scenario share a part, so that one chart compares their servers.
fn add_sweep<'a>(parts: &mut Vec<Part<'a>>, input: &Input, sweep: &'a Sweep) {
    let heading = match sweep.sweep {
        SweepKind::Rate => format!("Rate sweep of {}", sweep.scenario.title()),
        SweepKind::Shards => format!("Shard sweep of {}", sweep.scenario.title()),
    };
    let existing = parts.iter().position(|part| part.heading == heading);
    let index = existing.unwrap_or_else(|| {
        parts.push(Part {
            heading,
            ..Part::default()
        });
        parts.len() - 1
    });
    let part = &mut parts[index];
    let server = sweep.records().next().map(|record| &record.server);
    let mut label = server.map_or_else(String::new, |server| server.label().to_owned());
    if let Some(stem) = input.path.file_stem()
        && part.sweeps.iter().any(|(other, _)| *other == label)
    {
        label = format!("{label} ({})", stem.to_string_lossy());
    }
    part.servers.extend(server);
    push_unique(&mut part.machines, &sweep.machine);
    push_unique(&mut part.started, &sweep.started);
    part.sweeps.push((label, sweep));
}

impl<'a> Part<'a> {
    fn from_scaling(result: &'a Scaling) -> Part<'a> {
        Part {
            heading: "Costs by number of shards".to_owned(),
            started: vec![&result.started],
            machines: vec![&result.machine],
            scaling: Some(result),
            warnings: scaling::problems(result),
            ..Part::default()
        }
    }

    fn from_comparison(input: &Input, comparison: &'a Comparison) -> Result<Part<'a>, ReportError> {
        let (reference, others) = match comparison.servers.split_first() {
            Some((first, others)) => (Some(first.as_str()), others),
            None => (None, &[][..]),
        };
        let heading = match reference {
            Some(first) if !others.is_empty() => {
                format!("{first} compared with {}", join_with_and(others))
            }
            Some(first) => first.to_owned(),
            None => "Empty comparison".to_owned(),
        };
        let mut part = Part {
            heading,
            reference,
            started: vec![&comparison.started],
            machines: vec![&comparison.machine],
            gate: comparison.gate.as_ref(),
            warnings: comparison.warnings.clone(),
            ..Part::default()
        };
        for case in &comparison.cases {
            let mut series = Vec::new();
            for (slot, server) in comparison.servers.iter().enumerate() {
                let records = case.rounds.iter().flat_map(|round| &round.records);
                let runs = records.filter(|record| record.server.name == *server);
                let mut entry = Series::from_runs(input, server.clone(), slot, runs.collect())?;
                entry.ratios = case.ratios.get(server);
                series.push(entry);
            }
            part.add_case(&case.scenario, series, false);
            part.add_compared_loads(input, comparison, case)?;
        }
        Ok(part)
    }

    /// Adds a case for each load, if `case` is that of a combined scenario.
    fn add_compared_loads(
        &mut self,
        input: &Input,
        comparison: &Comparison,
        case: &'a record::Case,
    ) -> Result<(), ReportError> {
        for (index, ratios) in case.load_ratios.iter().enumerate() {
            let Some(scenario) = case.load_scenario(index) else {
                break;
            };

            let mut series = Vec::new();
            for (slot, server) in comparison.servers.iter().enumerate() {
                let runs = (case.rounds.iter().flat_map(|round| &round.records))
                    .filter(|record| record.server.name == *server)
                    .filter_map(|record| record.loads.get(index));
                let mut entry = Series::from_runs(input, server.clone(), slot, runs.collect())?;
                entry.ratios = ratios.get(server);
                series.push(entry);
            }
            self.add_case(scenario, series, true);
        }
        Ok(())
    }

    fn from_runs(runs: &[(&Input, &'a Record)]) -> Result<Part<'a>, ReportError> {
        let mut part = Part {
            heading: match runs {
                [(_, single)] => format!("{} on {}", single.scenario.name, single.server.label()),
                _ => pluralize(runs.len(), "single run"),
            },
            ..Part::default()
        };
        let mut scenarios: Vec<&Scenario> = Vec::new();
        for (_, record) in runs {
            push_unique(&mut scenarios, &record.scenario);
            push_unique(&mut part.machines, &record.machine);
            push_unique(&mut part.started, record.started.as_str());
        }
        for scenario in scenarios {
            let matching: Vec<_> = runs
                .iter()
                .filter(|(_, record)| record.scenario == *scenario)
                .collect();
            let mut series = Vec::new();
            for (slot, (input, record)) in matching.iter().enumerate() {
                let name = record.server.label();
                let is_unique = matching
                    .iter()
                    .filter(|(_, other)| other.server.label() == name)
                    .count()
                    == 1;
                let label = match input.path.file_stem() {
                    Some(stem) if !is_unique => format!("{name} ({})", stem.to_string_lossy()),
                    _ => name.to_owned(),
                };
                series.push(Series::from_runs(input, label, slot, vec![record])?);
            }
            let labels: Vec<String> = series.iter().map(|entry| entry.label.clone()).collect();
            part.add_case(scenario, series, false);

            for (index, load) in matching[0].1.loads.iter().enumerate() {
                let mut series = Vec::new();
                for (slot, (input, record)) in matching.iter().enumerate() {
                    let runs = Vec::from_iter(record.loads.get(index));
                    series.push(Series::from_runs(input, labels[slot].clone(), slot, runs)?);
                }
                part.add_case(&load.scenario, series, true);
            }
        }
        Ok(part)
    }

    fn add_case(&mut self, scenario: &'a Scenario, series: Vec<Series<'a>>, is_load: bool) {
        let case = Case {
            scenario,
            series,
            is_load,
        };
        for entry in &case.series {
            for run in &entry.runs {
                let is_same =
                    |existing: &&ServerIdentity| is_same_ignoring_ports(existing, &run.server);
                if !self.servers.iter().any(is_same) {
                    self.servers.push(&run.server);
                }
            }
            let prefix = format!("{}, {}", case.title(), entry.label);
            self.warnings.extend(entry.warnings(&prefix));
            for run in &entry.runs {
                let aborted = run
                    .aborted
                    .iter()
                    .map(|it| format!("{prefix}: aborted: {it}"));
                self.warnings.extend(aborted);
            }
            let problems =
                timeline::problems(&entry.runs.iter().filter_map(|it| it.totals()).sum());
            if !problems.is_empty() {
                self.warnings.push(format!("{prefix}: {problems}"));
            }
        }
        self.cases.push(case);
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &'a Record> + '_ {
        self.series().flat_map(|series| series.runs.iter().copied())
    }

    /// Returns whether the outcome is good, and a short summary of it.
    pub(super) fn outcome(&self) -> (bool, String) {
        if let Some(result) = self.scaling {
            return scaling::conclusion(result);
        }

        let mut outcomes = Vec::new();
        outcomes.extend(self.gate.map(|gate| (!gate.has_failed(), gate.sentence())));
        for (label, sweep) in &self.sweeps {
            let (passed, conclusion) = sweep::conclusion(sweep);
            outcomes.push((passed, format!("{label}: {conclusion}")));
        }
        if self.sweeps.is_empty() {
            outcomes.push(self.runs_outcome());
        }
        let (passed_flags, sentences): (Vec<bool>, Vec<String>) = outcomes.into_iter().unzip();
        (!passed_flags.contains(&false), sentences.join(" "))
    }

    /// The gate's sentences about the cases that did not simply pass.
    pub(super) fn gate_remarks(&self) -> Vec<String> {
        let findings = self.gate.iter().flat_map(|gate| &gate.findings);
        findings.filter_map(Finding::sentence).collect()
    }

    fn runs_outcome(&self) -> (bool, String) {
        let runs = self.runs().count();
        let failed = self.runs().filter(|run| run.has_failed()).count();
        let unmeasured = self
            .series()
            .filter(|series| series.runs.is_empty())
            .count();
        if runs == 0 {
            return (false, "Nothing was measured.".to_owned());
        }
        if failed > 0 {
            let sentence = format!(
                "{failed} of {} failed. The column \"Verification\" says why.",
                pluralize(runs, "run")
            );
            return (false, sentence);
        }
        if self.runs().any(|run| run.part.is_some()) {
            let sentence = "Deliveries are not verified until `trunkline-bench merge` has combined both halves of a run.";
            return (false, sentence.to_owned());
        }
        let missed: Vec<String> = self.runs().filter_map(Record::missed_rate).collect();
        let interrupted = self.runs().filter(|run| run.interrupted).count();
        let mut sentence = match (&missed[..], runs) {
            ([], _) if interrupted > 0 => "Verification passed so far".to_owned(),
            ([], 1) => "The run passed".to_owned(),
            ([], _) => format!("All {runs} runs passed"),
            ([single], 1) => format!("The rate was not reached: {single}. Verification passed"),
            _ => format!(
                "{} of {runs} runs did not reach their rate. Verification passed",
                missed.len()
            ),
        };
        sentence.push_str(if self.runs().any(|run| !run.verdict.is_clean()) {
            ", with no more errors than `--max-errors` tolerates."
        } else if self.runs().all(|run| run.scenario.verify) {
            ": no message was lost, duplicated, out of order or damaged."
        } else {
            ": as many messages arrived as were sent."
        });
        if interrupted > 0 {
            sentence.push_str(&format!(" Interrupted: {}.", pluralize(interrupted, "run")));
        }
        if unmeasured > 0 {
            let missing = pluralize(unmeasured, "server");
            sentence.push_str(&format!(" Not measured: {missing} in some cases."));
        }
        (interrupted + unmeasured + missed.len() == 0, sentence)
    }

    /// The series of all cases, with each run in exactly one of them.
    fn series(&self) -> impl Iterator<Item = &Series<'a>> {
        let whole_cases = self.cases.iter().filter(|case| !case.is_load);
        whole_cases.flat_map(|case| &case.series)
    }

    /// The servers against which the first server has ratios.
    pub(super) fn compared_servers(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for series in self.series().filter(|series| series.ratios.is_some()) {
            push_unique(&mut names, series.label.as_str());
        }
        names
    }

    /// The only server against which the first server has ratios. `None` if there are several, or
    /// none.
    pub(super) fn sole_competitor(&self) -> Option<&str> {
        match self.compared_servers()[..] {
            [single] => Some(single),
            _ => None,
        }
    }

    /// `5 rounds per case`.
    fn rounds_text(&self) -> String {
        let measured = || self.series().filter(|series| !series.runs.is_empty());
        let lengths = || measured().map(|series| series.runs.len());
        match (lengths().min(), lengths().max()) {
            (Some(min), Some(max)) if min != max => {
                format!("{min} to {max} rounds per case")
            }
            (_, max) => format!("{} per case", pluralize(max.unwrap_or(0), "round")),
        }
    }

    /// Explains the methodology, in a sentence or two per topic.
    pub(super) fn methodology(&self) -> Vec<String> {
        if let Some(result) = self.scaling {
            return scaling::notes(result);
        }
        if self.runs().next().is_none() {
            return Vec::new();
        }
        let mut method = Vec::new();
        let pinned = self.runs().find(|run| !run.generator_cores.is_empty());
        if let Some(run) = pinned {
            let cores = cores(&run.generator_cores);
            method.push(format!(
                "Load generator: its threads were pinned to {cores}."
            ));
        }
        match self.reference {
            Some(first) => {
                method.push(format!(
                    "Servers: they ran in turns on the same machine, {}. Results are medians of the rounds.",
                    self.rounds_text()
                ));
                method.push(format!(
                    "Comparison: each round compares {first} with the other server. The table has the \
                     median of the rounds, and the 99 % confidence interval in brackets. If that interval \
                     includes equality, the table says \"no difference\"."
                ));
            }
            None => method.push("Results: each is from a single run.".to_owned()),
        }
        method.push(
            "Latency: from the time at which a message should have been sent until its delivery. At \
             saturation, messages wait in full buffers: compare latencies at a fixed rate."
                .to_owned(),
        );
        method.push(
            "CPU per message: CPU time of the server, divided by messages in and out. For \
             requests, divided by round trips."
                .to_owned(),
        );
        if self.cases.iter().any(|case| case.is_load) {
            method.push(
                "Loads: the cases named SCENARIO/LOAD ran at the same time. The server's CPU time \
                 and memory belong to all of them, so only the case SCENARIO has those."
                    .to_owned(),
            );
        }
        if self.runs().any(|run| run.flushes_per_message().is_some()) {
            method.push(
                "Disk flushes: those of the whole device, including other programs'.".to_owned(),
            );
        }
        method
    }
}

impl Case<'_> {
    /// Sentences about each server's disk writes and slow subscribers.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        for series in &self.series {
            for note in notes::all(&series.runs) {
                sentences.push(format!("{}: {note}", series.label));
            }
        }
        sentences
    }

    /// Whether the values are medians over several runs.
    pub(super) fn has_rounds(&self) -> bool {
        self.series.iter().any(|series| series.runs.len() > 1)
    }
}

impl<'a> Series<'a> {
    fn from_runs(
        input: &Input,
        label: String,
        style_index: usize,
        runs: Vec<&'a Record>,
    ) -> Result<Series<'a>, ReportError> {
        let sum = |select: fn(&crate::record::Latency) -> &crate::record::Distribution| {
            let distributions = runs
                .iter()
                .filter_map(|run| run.latency.as_ref())
                .map(select);
            histogram::sum(distributions).map_err(|error| ReportError::Histogram {
                path: input.path.clone(),
                scenario: runs
                    .first()
                    .map(|run| run.scenario.name.clone())
                    .unwrap_or_default(),
                server: label.clone(),
                error,
            })
        };
        Ok(Series {
            corrected: sum(|latency| &latency.corrected)?,
            service: sum(|latency| &latency.service)?,
            label,
            style_index,
            runs,
            ratios: None,
        })
    }

    /// Returns the median and range of a metric, over the runs that have it.
    pub(super) fn spread(&self, metric: impl Fn(&Record) -> Option<f64>) -> Option<Spread> {
        let values: Vec<f64> = self.runs.iter().filter_map(|run| metric(run)).collect();
        Spread::from_values(&values)
    }

    pub(super) fn delivered_per_s(&self) -> Option<Spread> {
        self.spread(|run| Some(run.delivered.messages_per_s))
    }

    pub(super) fn server_ns_per_message(&self) -> Option<Spread> {
        self.spread(|run| Some(run.server_cost.as_ref()?.ns_per_message))
    }

    pub(super) fn p50_ns(&self) -> Option<Spread> {
        self.spread(|run| Some(run.latency.as_ref()?.corrected.p50_ns as f64))
    }

    pub(super) fn p99_ns(&self) -> Option<Spread> {
        self.spread(|run| Some(run.latency.as_ref()?.corrected.p99_ns as f64))
    }

    /// The growth of the server's memory divided by the idle connections, if there are any.
    pub(super) fn memory_per_connection_bytes(&self) -> Option<Spread> {
        self.spread(|run| {
            let cost = run.server_cost.as_ref()?;
            let connections = run.scenario.idle_connections;
            let growth = cost
                .memory_peak_bytes
                .saturating_sub(cost.memory_before_bytes);
            (connections > 0).then(|| growth as f64 / f64::from(connections))
        })
    }

    pub(super) fn verification(&self) -> Verification {
        Verification::from_runs(&self.runs)
    }

    /// Deduplicates the warnings, and counts the runs that have each. Warnings that differ only in
    /// their numbers are merged, keeping the highest numbers.
    fn warnings(&self, prefix: &str) -> Vec<String> {
        let mut sentences: Vec<(&str, usize)> = Vec::new();
        for sentence in self.runs.iter().flat_map(|run| &run.warnings) {
            let is_same = |(existing, _): &&mut (&str, usize)| {
                without_digits(existing) == without_digits(sentence)
            };
            match sentences.iter_mut().find(is_same) {
                Some((existing, count)) => {
                    *count += 1;
                    if numbers_in(sentence) > numbers_in(existing) {
                        *existing = sentence;
                    }
                }
                None => sentences.push((sentence, 1)),
            }
        }
        let total = self.runs.len();
        sentences
            .into_iter()
            .map(|(sentence, count)| match total {
                1 => format!("{prefix}: {sentence}"),
                _ => format!("{prefix}, {count} of {total} runs: {sentence}"),
            })
            .collect()
    }
}

/// Appends the file name to the headings of comparisons that have the same servers.
fn name_by_file(parts: &mut [Part<'_>], inputs: &[Input]) {
    let headings: Vec<String> = parts.iter().map(|part| part.heading.clone()).collect();
    let is_repeated =
        |heading: &String| headings.iter().filter(|entry| *entry == heading).count() > 1;
    let is_comparison = |input: &&Input| matches!(input.content, Content::Comparison(_));
    for (part, input) in parts.iter_mut().zip(inputs.iter().filter(is_comparison)) {
        if let Some(stem) = input
            .path
            .file_stem()
            .filter(|_| is_repeated(&part.heading))
        {
            part.heading = format!("{} ({})", part.heading, stem.to_string_lossy());
        }
    }
}

/// Compares two servers, ignoring ports and directories, which differ for each run.
fn is_same_ignoring_ports(left: &ServerIdentity, right: &ServerIdentity) -> bool {
    if left.command.is_empty() || right.command.is_empty() {
        return left == right;
    }
    let command = |server: &ServerIdentity| -> Vec<String> {
        let port = server.address.rsplit(':').next().unwrap_or_default();
        let is_temp_dir = |part: &str| part.starts_with(DIRECTORY_PREFIX);
        let normalize = |part: &str| if is_temp_dir(part) { "DIRECTORY" } else { part }.to_owned();
        let args = server.command.iter().map(|word| {
            // Drop the port of a route URL. The record does not list route ports, so they cannot be
            // replaced like the client port.
            let word = match word.rsplit_once(':') {
                Some((host, _)) if host.starts_with("nats://") => host,
                _ => word,
            };
            let parts: Vec<String> = word.split('/').map(normalize).collect();
            parts.join("/").replace(port, "PORT")
        });
        args.collect()
    };
    left.others.len() == right.others.len()
        && (&left.name, &left.version, command(left))
            == (&right.name, &right.version, command(right))
}

/// Returns the sentence with its digits removed.
fn without_digits(sentence: &str) -> String {
    sentence
        .chars()
        .filter(|character| !character.is_ascii_digit())
        .collect()
}

fn numbers_in(sentence: &str) -> Vec<u64> {
    let parts = sentence.split(|character: char| !character.is_ascii_digit());
    parts.filter_map(|part| part.parse().ok()).collect()
}

/// `one`, `one and two`, `one, two and three`.
fn join_with_and(names: &[String]) -> String {
    match names.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => String::new(),
    }
}

fn push_unique<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}
