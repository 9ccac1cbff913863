//! `compare`: benchmarks several servers in alternating runs. A server that the command starts gets
//! a fresh process for each run.

use super::choice::{
    LinkOptions, ServerOptions, check_distinct, cluster_size, replicas, server_count,
};
use super::endpoint::Endpoint;
use super::generator::Generator;
use super::login::Login;
use super::output::{Destination as OutputPlace, print_summary};
use super::progress::ProgressLine;
use super::site::{Site, server_processes};
use super::{EXIT_FAILED, EXIT_INTERRUPTED, Failure, failure, listing, signals};
use crate::compare::{
    Acceptance, Gate, LoadLevel, PAIRS_MIN, Plan, RunPosition, Runner, compare, text,
};
use crate::load::{Credentials, Target, server_cores, spare_cores};
use crate::record::{GateResult, Record};
use crate::run::now;
use crate::scenario::file::describe_error;
use crate::scenario::form::ScenarioOptions;
use crate::scenario::mqtt::Version;
use crate::scenario::quantity::{Count, Parsed, Seconds};
use crate::scenario::{Rate, Scenario};
use crate::server::table::TRUNKLINE;
use crate::server::{Cluster, Server};
use crate::thresholds::percentage;
use clap::ValueEnum;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// The scenario group that `--quick` selects. It takes about three minutes for two servers.
const QUICK_GROUP: &str = "quick";
const QUICK_DURATION_S: f64 = 1.0;
const QUICK_WARM_UP_S: f64 = 0.3;
/// The default scenario group for clusters.
const ROUTED_GROUP: &str = "routed";
/// The default scenario group for `--replicas`.
const REPLICATED_GROUP: &str = "replicated";
/// The name of the server that `--baseline` adds.
const BASELINE: &str = "baseline";
/// Defaults for `--max-pairs`, without and with `--max-regression`. A "pair" is one round, in which
/// each server runs once.
const PAIRS_MAX: usize = 10;
const PAIRS_MAX_GATED: usize = 30;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The other servers, such as nats-server or nats-server,redis
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        required_unless_present_any = ["baseline", "running"]
    )]
    against: Vec<String>,
    /// The server that is compared with the others [default: the first of --running, or trunkline]
    #[arg(long, value_name = "NAME")]
    first: Option<String>,
    /// Also compare with this build of the first server
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// A running server or cluster, as NAME=URL,URL or NAME=context:CONTEXT; may be repeated
    #[arg(long, value_name = "NAME=URLS")]
    running: Vec<String>,
    /// Start this many of each server as a cluster: publishers connect to the first one, and
    /// subscribers to the others. CPU and memory are summed over all servers
    #[arg(long, value_name = "COUNT", value_parser = cluster_size(1))]
    cluster: Option<u16>,
    /// Replicas per stream. Without --cluster, this many servers are started
    #[arg(long, value_name = "COUNT", value_parser = replicas(1), conflicts_with = "quick")]
    replicas: Option<u16>,
    /// Only these scenarios or groups, such as paced [default: all; with --cluster, --leaf
    /// or --gateway, routed; with --replicas, replicated]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    scenarios: Vec<String>,
    /// A file of scenarios, instead of the built-in ones
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Only five scenarios, of 1 s each
    #[arg(long, conflicts_with_all = ["scenarios", "file"])]
    quick: bool,
    /// Number of rounds; with fewer than 5, the ratios are not reliable [default: 5]
    #[arg(long, value_name = "COUNT")]
    pairs: Option<usize>,
    /// Add rounds up to this number while a result is unclear [default: --pairs if it is given,
    /// otherwise 10, or 30 with --max-regression]
    #[arg(long, value_name = "COUNT")]
    max_pairs: Option<usize>,
    /// Exit with 1 if the first server is significantly slower than the baseline by more than this,
    /// such as 5%: in throughput, in CPU time, or in p50 latency at a fixed rate. Without
    /// --baseline, it must keep up with all other servers
    #[arg(long, value_name = "PERCENT", value_parser = percentage, help_heading = "Thresholds")]
    max_regression: Option<f64>,
    /// Scenarios whose regressions are reported, but do not change the exit code; SCENARIO/LOAD
    /// names one load, and SCENARIO=30% accepts a slowdown only up to that size
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        requires = "max_regression",
        help_heading = "Thresholds"
    )]
    accept: Vec<Acceptance>,
    /// The load: as fast as each server can, or half of what the slowest one can
    #[arg(
        long,
        value_name = "LOADS",
        value_delimiter = ',',
        default_value = "saturation,rate"
    )]
    at: Vec<Load>,
    /// Duration of each run, instead of the scenario's
    #[arg(long, value_name = "TIME")]
    duration: Option<Parsed<Seconds>>,
    /// Warm-up of each run, instead of the scenario's
    #[arg(long, value_name = "TIME")]
    warm_up: Option<Parsed<Seconds>>,
    /// Version of MQTT, instead of the scenario's
    #[arg(long, value_name = "VERSION")]
    mqtt_version: Option<Version>,
    /// Count system calls; needs root and `perf`, and slows the servers down
    #[arg(long)]
    count_calls: bool,
    #[command(flatten)]
    links: LinkOptions,
    #[command(flatten)]
    choice: ServerOptions,
    #[command(flatten)]
    generator: Generator,
    #[command(flatten)]
    login: Login,
    /// Write the result as JSON; - for standard output
    #[arg(long, value_name = "FILE", help_heading = "Results")]
    json: Option<PathBuf>,
    /// Print progress every second, also without a terminal
    #[arg(long, help_heading = "Results")]
    progress: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    Saturation,
    Rate,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let running = arguments.running_targets()?;
    let plan = arguments.plan(&running)?;
    let json = OutputPlace::open(arguments.json.as_deref())?;
    let stop = signals::stop_flag()?;
    let mut runner = SiteRunner {
        arguments,
        running,
        progress: ProgressLine::new(arguments.progress),
        stop: &stop,
    };
    let outcome = compare(&plan, now(), &mut runner, &stop);
    runner.progress.clear();
    let comparison = &outcome.comparison;
    print_summary(&text(comparison), &[&json])?;
    json.write(|| Ok(serde_json::to_string_pretty(comparison)? + "\n"))?;
    let has_regressed = comparison.gate.as_ref().is_some_and(GateResult::has_failed);
    let is_stopped = stop.load(Ordering::Relaxed);
    Ok(if !outcome.is_valid || has_regressed && !is_stopped {
        ExitCode::from(EXIT_FAILED)
    } else if is_stopped {
        ExitCode::from(EXIT_INTERRUPTED)
    } else if outcome.comparison.cases.is_empty() {
        return Err(failure("nothing was compared; the warnings say why"));
    } else {
        ExitCode::SUCCESS
    })
}

impl Arguments {
    fn cluster(&self) -> Option<u16> {
        self.links.size(self.cluster)
    }

    /// Returns the cores to pin the servers to. With `--max-regression`, servers are pinned by
    /// default. Otherwise the kernel would move them on and off the generator's cores, which makes
    /// the results too noisy.
    fn server_cores(&self) -> Vec<usize> {
        let has_explicit_cores = !self.choice.pin_server.is_empty() || self.generator.has_cores();
        if self.max_regression.is_some() && !has_explicit_cores {
            return server_cores();
        }
        self.choice.pin_server.clone()
    }

    fn running_targets(&self) -> Result<Vec<(String, Target)>, Failure> {
        let parse_entry = |text: &String| {
            let name_and_urls = text.split_once('=').filter(|(name, _)| !name.is_empty());
            let Some((name, servers)) = name_and_urls else {
                return Err(failure(
                    "--running needs a name, as in old=nats://host:4222",
                ));
            };
            let target = Endpoint::new(servers, &self.login).target(self.generator.spread)?;
            Ok((name.to_owned(), target))
        };
        self.running.iter().map(parse_entry).collect()
    }

    /// Returns the minimum and maximum number of rounds.
    fn rounds(&self) -> Result<(usize, usize), Failure> {
        let rounds = self.pairs.unwrap_or(PAIRS_MIN);
        let default_max = match self.max_regression {
            Some(_) => PAIRS_MAX_GATED,
            None => PAIRS_MAX,
        };
        let rounds_max = self.max_pairs.or(self.pairs).unwrap_or(default_max);
        if rounds == 0 {
            return Err(failure("--pairs 0: use at least 1"));
        }
        if rounds_max < rounds {
            return Err(failure(format!("--max-pairs must be at least {rounds}")));
        }
        if self.max_regression.is_some() && rounds < PAIRS_MIN {
            return Err(failure(format!(
                "--max-regression needs at least {PAIRS_MIN} pairs"
            )));
        }
        Ok((rounds, rounds_max))
    }

    /// Returns the first server, followed by the others. Fails before the first run if any of them
    /// cannot be started.
    fn servers(&self, running: &[(String, Target)], size: u16) -> Result<Vec<Server>, Failure> {
        let running_names = || running.iter().map(|(name, _)| name.as_str());
        let first = self.first.as_deref().or_else(|| running_names().next());
        let mut names = vec![first.unwrap_or(TRUNKLINE)];
        names.extend(self.against.iter().map(String::as_str));
        let unlisted: Vec<&str> = running_names().filter(|it| !names.contains(it)).collect();
        names.extend(unlisted);
        let table = self.choice.table()?;
        let mut servers = Vec::new();
        for name in names {
            servers.push(if running_names().any(|other| other == name) {
                Server::running(name)
            } else {
                table.named(name)?.with_topology(self.links.topology())
            });
        }
        if let Some(path) = &self.baseline {
            if servers[0].is_running() {
                return Err(failure(
                    "--baseline needs a first server that can be started",
                ));
            }
            let baseline = Server {
                name: BASELINE.to_owned(),
                binary: Some(path.clone()),
                ..servers[0].clone()
            };
            servers.insert(1, baseline);
        }
        check_distinct(running_names())?;
        check_distinct(servers.iter().map(|server| server.name.as_str()))?;
        if servers.len() < 2 {
            return Err(failure("name a second server with --running or --against"));
        }
        for server in servers.iter().filter(|server| !server.is_running()) {
            server.check(size)?;
        }
        Ok(servers)
    }

    /// Builds the regression gate, which fails the comparison if the first server is too slow.
    /// Returns `None` without `--max-regression`.
    fn gate(&self, servers: &[Server], scenarios: &[Scenario]) -> Result<Option<Gate>, Failure> {
        let mut known = Vec::new();
        for scenario in scenarios {
            known.push(scenario.name.clone());
            for load in &scenario.loads {
                known.push(format!("{}/{}", scenario.name, load.name));
            }
        }
        let mut accepted = self.accept.iter().map(|acceptance| &acceptance.scenario);
        if let Some(name) = accepted.find(|name| !known.contains(name)) {
            return Err(failure(format!(
                "--accept {name}: no such scenario is compared"
            )));
        }
        let against = match self.baseline {
            // The baseline directly follows the first server.
            Some(_) => &servers[1..2],
            None => &servers[1..],
        };
        Ok(self.max_regression.map(|max_regression| Gate {
            max_regression,
            against: against.iter().map(|server| server.name.clone()).collect(),
            accepted: self.accept.clone(),
        }))
    }

    fn plan(&self, running: &[(String, Target)]) -> Result<Plan, Failure> {
        let (rounds, rounds_max) = self.rounds()?;
        let mut load_levels: Vec<LoadLevel> = Vec::new();
        for load in &self.at {
            let level = match load {
                Load::Saturation => LoadLevel::Saturation,
                Load::Rate => LoadLevel::Rate,
            };
            if !load_levels.contains(&level) {
                load_levels.push(level);
            }
        }
        let scenarios = self.scenarios()?;
        let replicas = scenarios.iter().map(Scenario::replicas).max();
        let size = server_count(self.cluster(), replicas.unwrap_or(1))?;
        let servers = self.servers(running, size)?;
        Ok(Plan {
            gate: self.gate(&servers, &scenarios)?,
            servers,
            scenarios,
            rounds,
            rounds_max,
            load_levels,
        })
    }

    fn scenarios(&self) -> Result<Vec<Scenario>, Failure> {
        let file = listing::read(self.file.as_ref())?;
        let is_default = self.scenarios.is_empty() && self.file.is_none();
        let mut scenarios = if self.quick {
            file.selected(&[QUICK_GROUP.to_owned()])?
        } else if is_default && self.replicas.is_some() {
            file.selected(&[REPLICATED_GROUP.to_owned()])?
        } else if is_default && self.cluster().is_some_and(|size| size > 1) {
            file.selected(&[ROUTED_GROUP.to_owned()])?
        } else if self.scenarios.is_empty() {
            file.scenarios().to_vec()
        } else {
            file.selected(&self.scenarios)?
        };
        let options = self.scenario_options();
        for scenario in &mut scenarios {
            options
                .apply(scenario)
                .map_err(|error| failure(format!("{}: {error}", scenario.name)))?;
            self.links.check(scenario)?;
            scenario
                .check()
                .map_err(|error| failure(describe_error(&error)))?;
        }
        Ok(scenarios)
    }

    fn scenario_options(&self) -> ScenarioOptions {
        let quick = |seconds| self.quick.then_some(Parsed(Seconds(seconds)));
        ScenarioOptions {
            duration: self.duration.clone().or_else(|| quick(QUICK_DURATION_S)),
            warm_up: self.warm_up.clone().or_else(|| quick(QUICK_WARM_UP_S)),
            replicas: self.replicas.map(|count| Parsed(Count(count.into()))),
            mqtt_version: self.mqtt_version,
            ..ScenarioOptions::default()
        }
    }
}

/// The `Runner` of `compare`. It starts fresh servers for each run, so that no run influences the
/// next.
struct SiteRunner<'a> {
    arguments: &'a Arguments,
    running: Vec<(String, Target)>,
    progress: ProgressLine,
    stop: &'a AtomicBool,
}

impl SiteRunner<'_> {
    /// Starts the servers for one run, or attaches to the running ones.
    fn open_site(&self, server: &Server, scenario: &Scenario) -> Result<Site, Failure> {
        let arguments = self.arguments;
        if let Some((name, target)) = self.running.iter().find(|(name, _)| *name == server.name) {
            let pids = server_processes(target);
            return Ok(Site::running(
                name,
                target.clone(),
                pids,
                arguments.count_calls,
            ));
        }
        let cluster = Cluster::start(
            &server.for_scenario(scenario),
            arguments.cluster().unwrap_or_else(|| scenario.replicas()),
            &arguments.server_cores(),
            &Credentials::default(),
            self.stop,
        )?;
        Ok(Site::started(cluster, arguments.count_calls))
    }
}

impl Runner for SiteRunner<'_> {
    fn run(
        &mut self,
        server: &Server,
        scenario: &Scenario,
        position: RunPosition,
    ) -> Result<Record, String> {
        self.progress
            .set_prefix(progress_prefix(server, scenario, position));
        let cores = spare_cores(&self.arguments.choice.pin_server);
        let settings = self
            .arguments
            .generator
            .settings(!server.is_running(), cores);
        self.open_site(server, scenario)
            .and_then(|site| site.complete_run(scenario, &settings, &mut self.progress, self.stop))
            .map_err(|failure| failure.text)
    }
}

fn progress_prefix(server: &Server, scenario: &Scenario, position: RunPosition) -> String {
    let load = match scenario.rate {
        Rate::Saturate => "saturation".to_owned(),
        Rate::PerSecond(rate) => format!("{rate} msgs/s"),
    };
    let round = match position.round {
        0 => "finding a rate".to_owned(),
        round => format!("{round}/{}", position.rounds),
    };
    format!("{} {load} {round} {}: ", scenario.name, server.name)
}
