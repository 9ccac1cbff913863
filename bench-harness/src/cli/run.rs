//! `run`: one scenario against one server or cluster. Also `merge`, which reports the combined
//! record of several runs in the same way.

use super::output::{Output, ResultFiles};
use super::progress::ProgressLine;
use super::setup::Setup;
use super::{EXIT_FAILED, EXIT_INTERRUPTED, Failure, failure, outcome, signals};
use crate::latency::Histograms;
use crate::load::{Role, Settings};
use crate::record::Record;
use crate::report::{Content, Input};
use crate::scenario::quantity::{Number, Parsed, Seconds};
use crate::scenario::{Exchange, Scenario, Work};
use crate::thresholds::{ErrorBudget, Thresholds};
use jiff::Timestamp;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::SystemTime;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    setup: Setup,
    /// Start the load at this time: Unix seconds, or RFC 3339 such as 2027-01-04T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = start_time, help_heading = "Several machines")]
    start_at: Option<SystemTime>,
    /// Run only these clients. Another process with the same options runs the others, and `merge`
    /// verifies the deliveries
    #[arg(
        long,
        requires = "start_at",
        conflicts_with = "start",
        help_heading = "Several machines"
    )]
    role: Option<Role>,
    #[command(flatten)]
    limits: ThresholdOptions,
    #[command(flatten)]
    output: Output,
    /// Print progress every second, also without a terminal
    #[arg(long, help_heading = "Results")]
    progress: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct MergeArguments {
    /// JSON files of runs with the same options and the same --start-at
    #[arg(value_name = "JSON", required = true, num_args = 2..)]
    inputs: Vec<PathBuf>,
    #[command(flatten)]
    limits: ThresholdOptions,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Thresholds")]
struct ThresholdOptions {
    /// Exit with 1 if fewer messages per second are delivered or acknowledged
    #[arg(long, value_name = "RATE", value_parser = positive_rate)]
    min_rate: Option<f64>,
    /// Exit with 1 if the corrected p99 latency of any load is higher, or if --rate is not reached
    #[arg(long, value_name = "TIME", value_parser = positive_ns)]
    max_p99: Option<f64>,
    /// Exit with 1 if the server needs more CPU time per message, or if --rate is not reached
    #[arg(long, value_name = "TIME", value_parser = positive_ns)]
    max_cpu: Option<f64>,
    /// Tolerate this many messages without an ack, or undelivered in a failover, such as 100 or 1%.
    /// The loss of an acknowledged message always fails the run
    #[arg(long, value_name = "COUNT")]
    max_errors: Option<ErrorBudget>,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let scenario = arguments.setup.scenario()?;
    let output = &arguments.output;
    output.check(&scenario)?;
    let thresholds = arguments.limits.thresholds().or(scenario.thresholds);
    arguments.check_measurable(&scenario, thresholds)?;

    let settings = Settings {
        start_at: arguments.start_at,
        role: arguments.role,
        ..arguments.setup.settings()
    };
    let result_files = ResultFiles::open(output)?;
    let stop = signals::stop_flag()?;
    let servers = arguments.setup.site(&scenario, &[], &stop)?;
    let mut progress_line = ProgressLine::new(arguments.progress);
    let mut measurement = servers.measure(&scenario, &settings, &mut progress_line, &stop)?;
    progress_line.clear();

    measurement.record.judge(thresholds);
    let record = &measurement.record;
    let histograms = measurement.histograms.as_ref();
    let text = outcome::text(record, histograms, &servers.pids);
    let abort_failure = record
        .aborted
        .as_ref()
        .map(|reason| servers.failure_with_log(reason));
    drop(servers);
    let write_result = result_files.write_all(&text, record, histograms);
    // If the run was aborted, report that rather than a write error.
    abort_failure.map_or(write_result, Err)?;
    Ok(exit_code(record))
}

pub(super) fn merge(arguments: &MergeArguments) -> Result<ExitCode, Failure> {
    let mut records = Vec::new();
    for path in &arguments.inputs {
        let Content::Run(record) = Input::read(path)?.content else {
            return Err(failure(format!(
                "{} is not the record of a run",
                path.display()
            )));
        };
        records.push(*record);
    }
    let mut record = crate::merge::merge(&records).map_err(failure)?;
    let given = arguments.limits.thresholds();
    let thresholds = records
        .iter()
        .map(Record::thresholds)
        .fold(given, Thresholds::or);
    let disagrees = |run: &Record| given.or(run.thresholds()).or(thresholds) != thresholds;
    if records.iter().any(disagrees) {
        return Err(failure(
            "the runs have different thresholds. Give `merge` the ones that apply",
        ));
    }
    record.judge(thresholds);

    arguments.output.check(&record.scenario)?;
    let histograms = Histograms::decode(&record.latency).map_err(failure)?;
    let text = outcome::text(&record, histograms.as_ref(), &[]);
    ResultFiles::open(&arguments.output)?.write_all(&text, &record, histograms.as_ref())?;
    match &record.aborted {
        Some(reason) => Err(failure(reason)),
        None => Ok(exit_code(&record)),
    }
}

impl Arguments {
    /// Rejects the files and the limits that need a figure which this run cannot have.
    fn check_measurable(&self, scenario: &Scenario, thresholds: Thresholds) -> Result<(), Failure> {
        if self.start_at.is_some() && thresholds.max_server_ns_per_message.is_some() {
            return Err(failure(
                "--max-cpu cannot be used with --start-at, because the server also serves the \
                 other processes",
            ));
        }

        let needs_histogram = self.output.hgrm.is_some() || self.output.hlog.is_some();
        if !needs_histogram && thresholds.max_p99_ns.is_none() {
            return Ok(());
        }
        if !scenario.latency {
            return Err(failure(
                "--hgrm, --hlog and --max-p99 cannot be used with --no-latency",
            ));
        }
        if !scenario.all_loads().iter().all(has_latencies) {
            return Err(failure(
                "--hgrm, --hlog and --max-p99 need latencies, and a load without subscribers or \
                 without publishers has none",
            ));
        }

        let measuring_role = match scenario.exchange {
            Exchange::Publish => Role::Subscribers,
            Exchange::Request { .. } => Role::Publishers,
        };
        if needs_histogram && self.role.is_some_and(|role| role != measuring_role) {
            return Err(failure(
                "only the other --role has latencies. Give --hgrm and --hlog to it, or to `merge`",
            ));
        }
        Ok(())
    }
}

fn has_latencies(load: &Scenario) -> bool {
    let is_fetch = load
        .jetstream
        .is_some_and(|jetstream| jetstream.work == Work::Fetch);
    let has_both_ends = load.publishers > 0 && load.subscribers > 0;
    load.exchange != Exchange::Publish || is_fetch || has_both_ends
}

impl ThresholdOptions {
    fn thresholds(&self) -> Thresholds {
        Thresholds {
            min_per_s: self.min_rate,
            max_p99_ns: self.max_p99,
            max_server_ns_per_message: self.max_cpu,
            max_errors: self.max_errors,
        }
    }
}

/// Prints each violated threshold, and returns the exit code.
fn exit_code(record: &Record) -> ExitCode {
    let violations = record.violations();
    if record.thresholds() != Thresholds::default() {
        for violation in &violations {
            eprintln!("trunkline-bench: FAILED: {violation}");
        }
    }

    if !violations.is_empty() {
        ExitCode::from(EXIT_FAILED)
    } else if record.interrupted {
        ExitCode::from(EXIT_INTERRUPTED)
    } else {
        ExitCode::SUCCESS
    }
}

pub(super) fn positive_rate(text: &str) -> Result<f64, String> {
    let Parsed(Number(rate)) = text.parse()?;
    positive(rate)
}

pub(super) fn positive_ns(text: &str) -> Result<f64, String> {
    let Parsed(Seconds(seconds)) = text.parse()?;
    positive(seconds * 1e9)
}

fn positive(number: f64) -> Result<f64, String> {
    if number > 0.0 && number.is_finite() {
        return Ok(number);
    }
    Err("use a value above 0".to_owned())
}

fn start_time(text: &str) -> Result<SystemTime, String> {
    let time = match text.parse() {
        Ok(seconds) => Timestamp::from_second(seconds),
        Err(_) => text.parse(),
    };
    let time = time.map_err(|_| "write Unix seconds, or a time such as 2027-01-04T12:00:00Z")?;
    let wait = time.duration_since(Timestamp::now());
    if wait.is_negative() {
        return Err("this time is in the past".to_owned());
    }
    if wait.as_hours() >= 24 {
        return Err("this time is more than a day away".to_owned());
    }
    Ok(SystemTime::UNIX_EPOCH + time.as_duration().unsigned_abs())
}
