//! `sweep`: one scenario at rising rates, or on several shard counts. `--shards` without a scenario
//! continues in `scaling`.

use super::output::{Destination, check_distinct, html_page, print_summary};
use super::progress::ProgressLine;
use super::run::{positive_ns, positive_rate};
use super::scaling::{self, ScalingOptions};
use super::setup::Setup;
use super::site::Site;
use super::{EXIT_FAILED, EXIT_INTERRUPTED, Failure, failure, signals};
use crate::columns::align;
use crate::load::{self, Settings};
use crate::record::{Machine, Point, SCHEMA, Sweep, SweepKind};
use crate::report::quantity::{pluralize, rate};
use crate::report::{self, Content};
use crate::run::now;
use crate::scenario::{Length, Rate, Scenario};
use crate::server::table::TRUNKLINE;
use crate::sweep::{self, Cpus, RunResult};
use std::fs;
use std::iter::successors;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// The scenario that the options of `--shards` change if none is named. It has enough connections
/// to keep 32 shards busy.
const SHARDS_SCENARIO: &str = "pairs-64";
/// Default number of runs of a scenario for each shard count.
const SCENARIO_ROUNDS: u16 = 5;
/// The most shards that Trunkline supports.
const SHARDS_MAX: usize = 64;
/// Maximum duration of a step, unless `--duration` is given.
const STEP_S: f64 = 3.0;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Find the highest rate whose corrected p99 latency stays within this; exit with 1 if there is
    /// none
    #[arg(long, value_name = "TIME", value_parser = positive_ns, conflicts_with = "no_latency")]
    max_p99: Option<f64>,
    /// Measure only these rates, such as 10k,50k,100k [default: ten steps up to saturation, then a
    /// search]
    #[arg(long, value_name = "RATES", value_delimiter = ',', value_parser = positive_rate)]
    rates: Vec<f64>,
    /// Start Trunkline with each of these shard counts instead, and run the scenario, or without
    /// one, the built-in loads that --loads selects [default: 1, 2, 4 and so on, up to the number
    /// of CPUs]
    #[arg(
        long,
        value_name = "COUNTS",
        num_args = 0..=1,
        value_delimiter = ',',
        value_parser = clap::value_parser!(u16).range(1..),
        conflicts_with_all = ["rates", "max_p99", "server", "context", "pid", "cluster"]
    )]
    shards: Option<Vec<u16>>,
    /// Runs for each shard count [default: 1, or 5 with a scenario]
    #[arg(
        long,
        value_name = "COUNT",
        value_parser = clap::value_parser!(u16).range(1..),
        requires = "shards"
    )]
    rounds: Option<u16>,
    #[command(flatten)]
    scaling: ScalingOptions,
    #[command(flatten)]
    setup: Setup,
    /// Write the result as JSON; - for standard output
    #[arg(long, value_name = "FILE", help_heading = "Results")]
    json: Option<PathBuf>,
    /// Write an HTML page with plots
    #[arg(long, value_name = "FILE", help_heading = "Results")]
    html: Option<PathBuf>,
    /// Print progress every second, also without a terminal
    #[arg(long, help_heading = "Results")]
    progress: bool,
}

pub(super) fn run(mut arguments: Arguments) -> Result<ExitCode, Failure> {
    check_distinct(&[("json", &arguments.json), ("html", &arguments.html)])?;
    let setup = &mut arguments.setup;
    if let Some(counts) = &mut arguments.shards {
        let name = setup.start.get_or_insert_with(|| TRUNKLINE.to_owned());
        if !name.contains(TRUNKLINE) {
            return Err(failure(format!(
                "--shards needs Trunkline, and {name} has no shards"
            )));
        }
        *counts = shard_counts(counts, setup.choice.server_cpus());

        if !setup.has_scenario()? {
            let rounds = arguments.rounds.unwrap_or(1);
            let plan = arguments.scaling.plan(setup, counts, rounds)?;
            let json = Destination::open(arguments.json.as_deref())?;
            let html = Destination::open(arguments.html.as_deref())?;
            return scaling::run(&plan, json, html);
        }
        if arguments.scaling.is_any_set() {
            return Err(failure(
                "--against and --check-growth need the built-in loads of --shards; leave out the \
                 scenario and its options",
            ));
        }
        if setup.file.is_none() {
            setup
                .scenario
                .get_or_insert_with(|| SHARDS_SCENARIO.to_owned());
        }
    }

    let scenario = arguments.scenario()?;
    let json = Destination::open(arguments.json.as_deref())?;
    let html = Destination::open(arguments.html.as_deref())?;
    let stop = signals::stop_flag()?;
    let started = now();
    let mut runner = SweepRunner {
        setup: &arguments.setup,
        settings: arguments.setup.settings(),
        progress: ProgressLine::new(arguments.progress),
        stop: &stop,
    };
    let (kind, points) = match &arguments.shards {
        Some(counts) => (
            SweepKind::Shards,
            runner.shards(
                &scenario,
                counts,
                arguments.rounds.unwrap_or(SCENARIO_ROUNDS),
            )?,
        ),
        None => (
            SweepKind::Rate,
            runner.sweep_rates(&scenario, &arguments.rates, arguments.max_p99)?,
        ),
    };
    runner.progress.clear();
    let sweep = Sweep {
        schema: SCHEMA,
        started,
        machine: Machine::detect(),
        sweep: kind,
        scenario,
        interrupted: stop.load(Ordering::Relaxed),
        max_p99_ns: arguments.max_p99,
        highest_per_s: sweep::highest_rate(&points),
        points,
    };
    print_summary(&text(&sweep), &[&json, &html])?;
    json.write(|| Ok(serde_json::to_string_pretty(&sweep)? + "\n"))?;
    html.write(|| {
        html_page(
            &sweep.scenario.name,
            Content::Sweep(Box::new(sweep.clone())),
        )
    })?;
    Ok(exit_code(&sweep))
}

/// Returns the requested shard counts in ascending order, or by default the powers of two.
fn shard_counts(requested: &[u16], cpus: usize) -> Vec<u16> {
    let mut counts = requested.to_vec();
    if requested.is_empty() {
        let powers = successors(Some(1_u16), |count| count.checked_mul(2));
        counts.extend(powers.take_while(|count| usize::from(*count) <= cpus.min(SHARDS_MAX)));
    }
    counts.sort_unstable();
    counts.dedup();
    counts
}

fn text(sweep: &Sweep) -> String {
    let server = sweep.records().next().map(|record| &record.server.version);
    let server = server.map_or_else(String::new, |version| format!(" on {version}"));
    let table = align(&report::sweep::rows(sweep), "  ");
    let (_, conclusion) = report::sweep::conclusion(sweep);
    format!("{}{server}\n\n{table}\n{conclusion}\n", sweep.scenario.name)
}

/// Returns the exit code. A rate sweep is meant to overload the server, so unanswered messages at
/// some rates do not fail it.
fn exit_code(sweep: &Sweep) -> ExitCode {
    let has_result = match sweep.sweep {
        SweepKind::Rate => sweep.highest_per_s.is_some(),
        SweepKind::Shards => sweep.points.iter().all(|point| point.miss.is_none()),
    };
    if sweep
        .records()
        .any(|record| record.verdict.has_violations())
    {
        ExitCode::from(EXIT_FAILED)
    } else if sweep.interrupted {
        ExitCode::from(EXIT_INTERRUPTED)
    } else if has_result {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(EXIT_FAILED)
    }
}

impl Arguments {
    fn scenario(&self) -> Result<Scenario, Failure> {
        let mut scenario = self.setup.scenario()?;
        if scenario.is_combined() {
            return Err(failure("a sweep needs a scenario with a single load"));
        }

        let options = self.setup.scenario_options();
        if let Length::Seconds(seconds) = &mut scenario.length
            && options.duration.is_none()
        {
            *seconds = seconds.min(STEP_S);
        }
        if self.shards.is_none() && options.rate.is_some() {
            return Err(failure(
                "a sweep sets the rate itself; use --rates instead of --rate",
            ));
        }
        if self.shards.is_none() && scenario.publishers == 0 {
            return Err(failure("a rate sweep needs a scenario with publishers"));
        }
        Ok(scenario)
    }
}

/// Performs the runs of a sweep.
struct SweepRunner<'a> {
    setup: &'a Setup,
    settings: Settings,
    progress: ProgressLine,
    stop: &'a AtomicBool,
}

impl SweepRunner<'_> {
    fn sweep_rates(
        &mut self,
        scenario: &Scenario,
        requested: &[f64],
        max_p99_ns: Option<f64>,
    ) -> Result<Vec<Point>, Failure> {
        let mut step = |scenario: &Scenario| {
            self.progress.set_prefix(match scenario.rate {
                Rate::Saturate => "saturation: ".to_owned(),
                Rate::PerSecond(offered_rate) => format!("{}: ", rate(offered_rate)),
            });
            scenario.check().map_err(|error| error.to_string())?;
            let site = self.setup.site(scenario, &[], self.stop);
            self.run_step(site, scenario)
        };
        sweep::rates(scenario, requested, max_p99_ns, &mut step).map_err(failure)
    }

    fn shards(
        &mut self,
        scenario: &Scenario,
        counts: &[u16],
        rounds: u16,
    ) -> Result<Vec<Point>, Failure> {
        let cpus = self.cpus(scenario)?;
        let mut step = |shards: u16| {
            self.progress
                .set_prefix(format!("{}: ", pluralize(shards.into(), "shard")));
            let flags = ["--shards", &shards.to_string(), "--placement", "spread"];
            let mut site = self
                .setup
                .site(scenario, &flags.map(str::to_owned), self.stop);
            if let Ok(site) = &mut site {
                // Shuffles the subscribers, which would otherwise each land on their publisher's
                // shard.
                site.target.pairs = vec![load::Pair { from: 0, to: 0 }];
            }
            self.run_step(site, scenario)
        };
        sweep::shards(counts, rounds.into(), cpus, &mut step).map_err(failure)
    }

    /// Runs one step of the sweep. Returns `Ok(None)` if the user interrupted it.
    fn run_step(&mut self, site: Result<Site, Failure>, scenario: &Scenario) -> RunResult {
        let record = site.and_then(|site| {
            site.complete_run(scenario, &self.settings, &mut self.progress, self.stop)
        });
        if self.stop.load(Ordering::Relaxed) {
            return Ok(None);
        }
        record.map(Some).map_err(|failure| failure.text)
    }

    fn cpus(&self, scenario: &Scenario) -> Result<Cpus, Failure> {
        let server_cores = &self.setup.choice.pin_server;
        let load_cores = &self.settings.pin;
        let is_separate = !server_cores.is_empty()
            && !load_cores.is_empty()
            && !load_cores.iter().any(|core| server_cores.contains(core));
        let load_threads = load::thread_count(scenario, &self.settings)? as usize;
        let smt = fs::read_to_string("/sys/devices/system/cpu/smt/active").unwrap_or_default();
        Ok(Cpus {
            server_cpus: self.setup.choice.server_cpus(),
            // Count only the load threads that may compete for the server's cores.
            load_threads: if is_separate { 0 } else { load_threads },
            threads_per_core: if smt.trim() == "1" { 2 } else { 1 },
        })
    }
}
