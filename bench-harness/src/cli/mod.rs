//! The command line: arguments, output and exit codes. The measuring is done in other modules.
//!
//! | module | contents |
//! |---|---|
//! | `run` | `run` and `merge`: one scenario against one server, and its thresholds |
//! | `compare` | `compare`: several servers in alternating runs |
//! | `sweep` | `sweep`: one scenario at several rates or shard counts |
//! | `scaling` | `sweep --shards` with its built-in loads |
//! | `crash` | `crash`: repeatedly kills a server under load |
//! | `trial` | `storm`, `failover`, `idle`, `leaves`, `outage`, `mqtt`, `streaming` and `order` |
//! | `shares` | `shares`: the busiest thread's share under each kind of load |
//! | `listing` | `scenarios` and `servers` |
//! | `choice` | which server binaries to use; shared by the commands that start servers |
//! | `setup`, `generator` | options for the scenario, the server and the load threads |
//! | `endpoint`, `login`, `security` | how to reach a running server |
//! | `site` | the servers of one run |
//! | `output` | result files |
//! | `outcome` | the result of a run as text |
//! | `histogram` | the latencies of a run as a bar chart |
//! | `progress` | the progress line |
//! | `signals` | Ctrl-C |
//!
//! Exit codes: 0 for success, 1 if verification or a threshold failed, 2 if the command could not
//! complete, 130 if the user interrupted it.

mod choice;
mod compare;
mod crash;
mod endpoint;
mod generator;
mod histogram;
mod listing;
mod login;
mod outcome;
mod output;
mod progress;
mod run;
mod scaling;
mod security;
mod setup;
mod shares;
mod signals;
mod site;
mod sweep;
mod trial;

use crate::atomic_file::AtomicFile;
use crate::text::printable;
use crate::{micro, report};
use clap::{Parser, Subcommand};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const EXIT_FAILED: u8 = 1;
const EXIT_CANNOT_RUN: u8 = 2;
const EXIT_INTERRUPTED: u8 = 130;

/// The `--help` footer that lists the hidden commands.
const EXPERIMENTS: &str = "Experiments of the Trunkline project (see `trunkline-bench help NAME`):
  crash, failover, idle, leaves, micro, mqtt, order, outage, shares, storm, streaming";

/// Load generator for NATS servers, with Redis and MQTT brokers to compare with
///
/// Load a running server:        trunkline-bench run -s localhost:4222 --json run.json
/// Compare two brokers:          trunkline-bench compare --against nats-server --quick
/// Plot the results:             trunkline-bench report run.json --html run.html
/// Find the highest rate:        trunkline-bench sweep --max-p99 1ms
/// Check how Trunkline scales:   trunkline-bench sweep --shards
#[derive(Debug, Parser)]
#[command(name = "trunkline-bench", version, verbatim_doc_comment, after_help = EXPERIMENTS)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a scenario against a server
    Run(Box<run::Arguments>),
    /// Run several servers alternately, and compare them
    Compare(Box<compare::Arguments>),
    /// Write results as Markdown, HTML or comma-separated values
    Report(ReportArguments),
    /// Run a scenario at rising rates, or many loads on several shard counts
    Sweep(Box<sweep::Arguments>),
    /// Combine the records of runs on several machines
    Merge(run::MergeArguments),
    /// List the scenarios, or show one
    Scenarios(listing::ScenarioArguments),
    /// List the servers that can be started
    Servers(listing::ServerArguments),
    /// Kill a server repeatedly under load, and verify that it keeps acknowledged messages
    #[command(hide = true)]
    Crash(Box<crash::Arguments>),
    /// Create many subscriptions on one server of a cluster, and measure another server
    #[command(hide = true)]
    Storm(Box<trial::StormArguments>),
    /// Kill a server of a cluster, and measure when its client receives messages again; with
    /// --replicas, when a stream acknowledges again
    #[command(hide = true)]
    Failover(Box<trial::FailoverArguments>),
    /// Measure the CPU and memory of a cluster with many idle streams
    #[command(hide = true)]
    Idle(Box<trial::IdleArguments>),
    /// Measure a hub with many idle leaf nodes, and their reconnection after it is killed
    #[command(hide = true)]
    Leaves(Box<trial::LeavesArguments>),
    /// Measure how soon a leaf node reconnects after a long hub outage
    #[command(hide = true)]
    Outage(Box<trial::OutageArguments>),
    /// Measure an MQTT server with many idle devices, persistent sessions or retained messages
    #[command(hide = true)]
    Mqtt(Box<trial::MqttArguments>),
    /// Measure a publisher and a durable subscriber of NATS Streaming
    #[command(hide = true)]
    Streaming(Box<trial::StreamingArguments>),
    /// Measure workers with per-key ordering: their CPU, and how a hot key affects other keys
    #[command(hide = true)]
    Order(Box<trial::OrderArguments>),
    /// Measure the busiest thread's share of a server's CPU, under each kind of load
    #[command(hide = true)]
    Shares(Box<shares::Arguments>),
    /// Count the instructions of the broker's pure parts
    #[command(hide = true)]
    Micro(micro::Arguments),
}

#[derive(Debug, clap::Args)]
struct ReportArguments {
    /// JSON files of `run`, `compare` and `sweep`
    #[arg(value_name = "JSON", required = true)]
    inputs: Vec<PathBuf>,
    /// Print only a table for each comparison: CPU per message, and latencies
    #[arg(long, conflicts_with_all = ["markdown", "html", "csv"])]
    brief: bool,
    /// Write the Markdown page to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
    /// Write an HTML page with plots
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Write a table with one row per run
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
}

/// Why a command failed, as text for the user.
#[derive(Debug)]
struct Failure {
    text: String,
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure {
            text: error.to_string(),
        }
    }
}

fn failure(text: impl Into<String>) -> Failure {
    Failure { text: text.into() }
}

/// Opens a result file before the run, so that a bad path fails early. Removes an older result,
/// which would pass for this run's if the run ended without one.
fn open_result_file(path: &Path) -> Result<AtomicFile, Failure> {
    let opened = AtomicFile::open(path).and_then(|file| file.remove_older().map(|()| file));
    opened.map_err(|error| {
        failure(format!(
            "cannot write {}: {error}; nothing was run",
            path.display()
        ))
    })
}

fn write_result_file(mut file: AtomicFile, content: &[u8]) -> Result<(), Failure> {
    let path = file.final_path().display().to_string();
    file.write(content)
        .and_then(|()| file.commit())
        .map_err(|error| failure(format!("cannot write {path}: {error}")))
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    let command_line = CommandLine::parse();
    let result = match command_line.command {
        Command::Run(arguments) => run::run(&arguments),
        Command::Compare(arguments) => compare::run(&arguments),
        Command::Sweep(arguments) => sweep::run(*arguments),
        Command::Merge(arguments) => run::merge(&arguments),
        Command::Crash(arguments) => crash::run(&arguments),
        Command::Storm(arguments) => trial::storm(&arguments),
        Command::Failover(arguments) => trial::failover(&arguments),
        Command::Idle(arguments) => trial::idle(&arguments),
        Command::Leaves(arguments) => trial::leaves(&arguments),
        Command::Outage(arguments) => trial::outage(&arguments),
        Command::Mqtt(arguments) => trial::mqtt(&arguments),
        Command::Streaming(arguments) => trial::streaming(&arguments),
        Command::Order(arguments) => trial::order(&arguments),
        Command::Shares(arguments) => shares::run(&arguments),
        Command::Report(arguments) if arguments.brief => report::run_brief(&arguments.inputs)
            .map(|()| ExitCode::SUCCESS)
            .map_err(Failure::from),
        Command::Report(arguments) => report::run(
            &arguments.inputs,
            arguments.markdown.as_deref(),
            arguments.html.as_deref(),
            arguments.csv.as_deref(),
        )
        .map(|()| ExitCode::SUCCESS)
        .map_err(Failure::from),
        Command::Micro(arguments) => micro::run(&arguments).map_err(Failure::from),
        Command::Scenarios(arguments) => listing::scenarios(&arguments),
        Command::Servers(arguments) => listing::servers(&arguments),
    };
    result.unwrap_or_else(|failure| {
        eprintln!("trunkline-bench: {}", printable(&failure.text));
        ExitCode::from(EXIT_CANNOT_RUN)
    })
}

/// Prints to standard output, ignoring a broken pipe.
fn print(text: &str) -> Result<(), Failure> {
    let mut output = io::stdout().lock();
    match output
        .write_all(printable(text).as_bytes())
        .and_then(|()| output.flush())
    {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(failure(format!("cannot write to standard output: {error}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_arguments_do_not_contradict_each_other() {
        CommandLine::command().debug_assert();
    }
}
