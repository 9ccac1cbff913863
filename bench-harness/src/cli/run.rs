//! `run`: one scenario against a running server, or against one that is started for it.

use super::choice::{Choice, Links, cluster_size, servers_for};
use super::endpoint::Endpoint;
use super::progress::ProgressLine;
use super::{
    FAILED, Failure, INTERRUPTED, failure, listing, open_draft, outcome, print, publish, signals,
};
use crate::cost::process_listening_at;
use crate::draft::Draft;
use crate::latency::write_hgrm;
use crate::load::{Settings, Target};
use crate::record::{Record, ServerIdentity};
use crate::report::csv;
use crate::run::{Outcome, Run};
use crate::scenario::Scenario;
use crate::scenario::file::explained;
use crate::scenario::form::Form;
use crate::server::Cluster;
use std::iter::once;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Name of a scenario (see `trunkline-bench scenarios`) [default: one publisher and one
    /// subscriber]
    #[arg(value_name = "SCENARIO")]
    scenario: Option<String>,
    /// A file of scenarios, instead of the built-in ones
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    endpoint: Endpoint,
    /// Start this server for the run (see `trunkline-bench servers`)
    #[arg(long, value_name = "NAME", conflicts_with_all = ["server", "protocol", "pid"], help_heading = "The server")]
    start: Option<String>,
    /// Start so many servers as a cluster: the publishers connect to the first one, and the
    /// subscribers to the others
    #[arg(long, value_name = "COUNT", requires = "start", value_parser = cluster_size(1), help_heading = "The server")]
    cluster: Option<u16>,
    /// The server's process, to measure its CPU and memory; for a cluster, several with commas
    /// [default: the process that listens]
    #[arg(
        long,
        value_name = "PID",
        value_delimiter = ',',
        help_heading = "The server"
    )]
    pid: Vec<u32>,
    /// Count system calls and their bytes; needs root and `perf`, and slows the server down
    #[arg(long, help_heading = "The server")]
    count_calls: bool,
    #[command(flatten)]
    load: Load,
    #[command(flatten)]
    generator: Generator,
    #[command(flatten)]
    links: Links,
    #[command(flatten)]
    choice: Choice,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The load")]
struct Load {
    #[command(flatten)]
    form: Form,
    /// Send requests, which a subscriber answers
    #[arg(long)]
    request: bool,
    /// All subjects are equally likely; the same as --pick uniform
    #[arg(long)]
    uniform: bool,
    /// Count deliveries, but do not verify their order and checksums
    #[arg(long)]
    no_verify: bool,
    /// Do not record latencies
    #[arg(long)]
    no_latency: bool,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The generator")]
pub(super) struct Generator {
    /// Number of load threads
    #[arg(long, value_name = "COUNT")]
    threads: Option<u32>,
    /// Connections per load thread
    #[arg(long, value_name = "COUNT")]
    connections_per_thread: Option<u32>,
    /// Cores for the load threads, such as 1 or 1,2; none: the kernel selects them
    /// [default: none for `run`, half of the cores for `compare`]
    #[arg(long, value_name = "CORES", visible_alias = "pin-load")]
    pin: Option<Cores>,
}

/// The cores of `--pin`.
#[derive(Debug, Clone, PartialEq)]
struct Cores(Vec<usize>);

impl FromStr for Cores {
    type Err = String;

    fn from_str(text: &str) -> Result<Cores, String> {
        if text == "none" {
            return Ok(Cores(Vec::new()));
        }
        let cores = text.split(',').map(str::parse);
        cores
            .collect::<Result<_, _>>()
            .map(Cores)
            .map_err(|_| "write numbers of cores, such as 1 or 1,2, or none".to_owned())
    }
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Results")]
struct Output {
    /// Write the result as JSON; - for standard output
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the figures as comma-separated values, with a line of names; - for standard output
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Write the corrected latencies as an HdrHistogram percentile file
    #[arg(long, value_name = "FILE", conflicts_with = "no_latency")]
    hgrm: Option<PathBuf>,
    /// Write both latencies as an HdrHistogram interval log
    #[arg(long, value_name = "FILE", conflicts_with = "no_latency")]
    hlog: Option<PathBuf>,
    /// Print progress every second, also without a terminal
    #[arg(long)]
    progress: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let scenario = arguments.scenario()?;
    let settings = arguments.generator.settings(Vec::new);
    let target_wanted = arguments.endpoint.target()?;
    let drafts = Drafts::open(&arguments.output)?;
    let stop = signals::stop_flag()?;
    let started = arguments.start(&target_wanted, &scenario, &stop)?;
    let (server, target, pids) = match &started {
        Some(cluster) => (cluster.identity(), cluster.target.clone(), cluster.pids()),
        None => {
            let server = ServerIdentity::new("given", &target_wanted, Vec::new());
            let pids = arguments.pids(&target_wanted)?;
            (server, target_wanted, pids)
        }
    };
    let run = Run {
        scenario: &scenario,
        server,
        target,
        pids: &pids,
        is_counting_calls: arguments.count_calls,
        directory: started
            .as_ref()
            .map(|cluster| cluster.servers[0].directory()),
        settings: &settings,
    };
    let began = SystemTime::now();
    let outcome = measure(run, arguments.output.progress, &stop)
        .map_err(|error| with_log(&error, started.as_ref()))?;
    drop(started);
    let text = outcome::text(&outcome.record, outcome.histograms.as_ref(), &pids);
    if drafts.takes_standard_output() {
        eprint!("{text}");
    } else {
        print(&text)?;
    }
    drafts.publish(&outcome, began)?;
    Ok(exit_code(&outcome.record))
}

fn measure(run: Run<'_>, is_progress_wanted: bool, stop: &AtomicBool) -> Result<Outcome, Failure> {
    let mut line = ProgressLine::new(is_progress_wanted);
    Ok(run.measure(&mut |progress| line.show(progress), stop)?)
}

/// Adds the server's output: it usually says why the server failed.
pub(super) fn with_log(error: &Failure, started: Option<&Cluster>) -> Failure {
    let log = started.map(Cluster::log).unwrap_or_default();
    if log.is_empty() {
        return failure(error.text.clone());
    }
    failure(format!("{}\nOutput of the server:\n{log}", error.text))
}

fn exit_code(record: &Record) -> ExitCode {
    if !record.verdict.is_clean() {
        ExitCode::from(FAILED)
    } else if record.interrupted {
        ExitCode::from(INTERRUPTED)
    } else {
        ExitCode::SUCCESS
    }
}

impl Arguments {
    fn scenario(&self) -> Result<Scenario, Failure> {
        let form = self.load.form()?;
        // A scenario with another duration keeps its name.
        let shape = Form {
            duration: None,
            messages: None,
            warm_up: None,
            ..form.clone()
        };
        let mut scenario = self.named_scenario(shape != Form::default())?;
        form.apply(&mut scenario).map_err(failure)?;
        scenario
            .check()
            .map_err(|error| failure(explained(&error)))?;
        Ok(scenario)
    }

    fn named_scenario(&self, is_changed: bool) -> Result<Scenario, Failure> {
        if let Some(name) = &self.scenario {
            return Ok(listing::read(self.file.as_ref())?.named(name)?.clone());
        }
        let Some(file) = &self.file else {
            let mut scenario = Scenario::default();
            if is_changed {
                "custom".clone_into(&mut scenario.name);
            }
            return Ok(scenario);
        };
        let file = listing::read(Some(file))?;
        match file.scenarios() {
            [only] => Ok(only.clone()),
            _ => Err(failure(format!(
                "name one of the scenarios in the file: {}",
                file.names().collect::<Vec<_>>().join(", ")
            ))),
        }
    }

    fn start(
        &self,
        given: &Target,
        scenario: &Scenario,
        stop: &AtomicBool,
    ) -> Result<Option<Cluster>, Failure> {
        let Some(name) = &self.start else {
            return match self.links.topology().is_routes() {
                true => Ok(None),
                false => Err(failure(
                    "--leaf and --gateway need --start. For running servers, name both in --server",
                )),
            };
        };
        self.links.check(scenario)?;
        let server = self.choice.table()?.named(name)?.for_scenario(scenario);
        let server = server.with_topology(self.links.topology());
        let size = servers_for(self.links.size(self.cluster), scenario.replicas())?;
        let cores = &self.choice.pin_server;
        let cluster = Cluster::start(&server, size, cores, &given.credentials, stop)?;
        Ok(Some(cluster))
    }

    /// The processes of all servers, or none: a part of a cluster's cost would mislead.
    fn pids(&self, given: &Target) -> Result<Vec<u32>, Failure> {
        if self.pid.is_empty() {
            let listening = |server: &Target| process_listening_at(&server.address);
            let pids: Option<Vec<u32>> = given.servers().map(listening).collect();
            return Ok(pids.unwrap_or_default());
        }
        if self.pid.len() != given.servers().count() {
            return Err(failure(
                "--pid needs one process for each address of --server",
            ));
        }
        Ok(self.pid.clone())
    }
}

impl Load {
    fn form(&self) -> Result<Form, Failure> {
        let mut form = self.form.clone();
        if self.uniform {
            form.pick = Some("uniform".parse().map_err(|error: String| failure(error))?);
        }
        form.request = self.request.then_some(true);
        form.verify = self.no_verify.then_some(false);
        form.latency = self.no_latency.then_some(false);
        Ok(form)
    }
}

impl Generator {
    /// `default_cores`: those without `--pin`.
    pub(super) fn settings(&self, default_cores: impl FnOnce() -> Vec<usize>) -> Settings {
        Settings {
            threads: self.threads,
            connections_per_thread: self.connections_per_thread,
            pin: match &self.pin {
                Some(Cores(cores)) => cores.clone(),
                None => default_cores(),
            },
        }
    }
}

/// The result files, opened before the run.
struct Drafts {
    json: Place,
    csv: Place,
    hgrm: Option<Draft>,
    hlog: Option<Draft>,
}

/// The target of a result.
pub(super) enum Place {
    Nowhere,
    StandardOutput,
    File(Draft),
}

impl Place {
    pub(super) fn open(path: Option<&Path>) -> Result<Place, Failure> {
        Ok(match path {
            None => Place::Nowhere,
            Some(path) if path == Path::new("-") => Place::StandardOutput,
            Some(path) => Place::File(open_draft(path)?),
        })
    }

    pub(super) fn publish(
        self,
        content: impl FnOnce() -> Result<String, Failure>,
    ) -> Result<(), Failure> {
        match self {
            Place::Nowhere => Ok(()),
            Place::StandardOutput => print(&content()?),
            Place::File(draft) => publish(draft, content()?.as_bytes()),
        }
    }
}

impl Drafts {
    fn open(output: &Output) -> Result<Drafts, Failure> {
        let open = |path: &Option<PathBuf>| path.as_deref().map(open_draft).transpose();
        let (json, csv) = (output.json.as_deref(), output.csv.as_deref());
        if json.is_some() && json == csv {
            return Err(failure(
                "--json and --csv name the same file; nothing was run",
            ));
        }
        Ok(Drafts {
            json: Place::open(json)?,
            csv: Place::open(csv)?,
            hgrm: open(&output.hgrm)?,
            hlog: open(&output.hlog)?,
        })
    }

    fn takes_standard_output(&self) -> bool {
        [&self.json, &self.csv]
            .iter()
            .any(|place| matches!(place, Place::StandardOutput))
    }

    fn publish(self, outcome: &Outcome, began: SystemTime) -> Result<(), Failure> {
        let record = &outcome.record;
        self.json
            .publish(|| Ok(serde_json::to_string_pretty(record)? + "\n"))?;
        self.csv.publish(|| Ok(csv::table(once(record))))?;
        let asked_for = self.hgrm.is_some() || self.hlog.is_some();
        let Some(histograms) = &outcome.histograms else {
            if asked_for {
                return Err(failure(
                    "nothing was delivered, so there is no latency histogram to write",
                ));
            }
            return Ok(());
        };
        if let Some(draft) = self.hgrm {
            let mut content = Vec::new();
            write_hgrm(&histograms.corrected, &mut content)?;
            publish(draft, &content)?;
        }
        if let Some(draft) = self.hlog {
            let lasted = Duration::from_secs_f64(outcome.record.measured_s);
            let mut content = Vec::new();
            histograms.write_hlog(began, lasted, &mut content)?;
            publish(draft, &content)?;
        }
        Ok(())
    }
}
