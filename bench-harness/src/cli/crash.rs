//! `crash`: repeatedly kills a server, and verifies that no acknowledged message is lost.

use super::choice::{ServerOptions, replicas};
use super::{EXIT_FAILED, EXIT_INTERRUPTED, Failure, print, signals};
use crate::crash::{Plan, Report, run as kill_again_and_again};
use crate::report::quantity::{count, pluralize, time};
use crate::scenario::Size;
use crate::scenario::quantity::Parsed;
use crate::server::table::TRUNKLINE;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The server to start and kill (see `trunkline-bench servers`)
    #[arg(long, value_name = "NAME", default_value = TRUNKLINE, visible_alias = "start")]
    server: String,
    /// Start this many servers as a cluster, with a replica on each. The leader, a follower and
    /// all servers are killed in turn
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = replicas(1))]
    replicas: u16,
    /// Number of kills
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    kills: u32,
    /// Number of publishers
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    publishers: u16,
    /// Maximum unacknowledged messages in flight per publisher
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    window: u32,
    /// Payload size in bytes, at least 16
    #[arg(long, value_name = "BYTES", default_value = "128")]
    size: Parsed<Size>,
    /// Random seed for the kill times
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
    /// Print progress every second
    #[arg(long)]
    progress: bool,
    #[command(flatten)]
    choice: ServerOptions,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let table = arguments.choice.table()?;
    let Parsed(size) = &arguments.size;
    let plan = Plan {
        server: table.named(&arguments.server)?.with_jetstream(),
        cores: arguments.choice.pin_server.clone(),
        replicas: arguments.replicas,
        kills: arguments.kills,
        publishers: arguments.publishers,
        window: arguments.window,
        payload_bytes: size.max_bytes() as usize,
        seed: arguments.seed,
    };
    let stop = signals::stop_flag()?;
    let mut last_printed = Instant::now();
    let mut print_progress = |report: &Report| {
        if arguments.progress && last_printed.elapsed() > PROGRESS_INTERVAL {
            last_printed = Instant::now();
            // A failure to print progress must not fail the run.
            let _ = writeln!(
                io::stderr(),
                "killed {} times, {} messages acknowledged",
                count(report.kills.into()),
                count(report.acknowledged)
            );
        }
    };
    let report = kill_again_and_again(&plan, &mut print_progress, &stop)?;
    print(&text(&arguments.server, arguments.replicas, &report))?;
    Ok(if !report.errors.is_empty() {
        ExitCode::from(EXIT_FAILED)
    } else if stop.load(Ordering::Relaxed) {
        ExitCode::from(EXIT_INTERRUPTED)
    } else {
        ExitCode::SUCCESS
    })
}

/// Formats the report for the terminal.
fn text(server: &str, replicas: u16, report: &Report) -> String {
    let mut ready_ns = report.ready_ns.clone();
    ready_ns.sort_unstable();
    let ready_ns_at = |index: usize| ready_ns.get(index).map_or(0.0, |ns| *ns as f64);
    let mut summary = format!(
        "{server}: killed {} times, {} of them while it was starting\n",
        count(report.kills.into()),
        count(report.early_kills.into())
    );
    if replicas > 1 {
        let [leader, follower, all] = report.victims;
        summary += &format!(
            "  kills         {leader} of the leader, {follower} of a follower, {all} of all {replicas} servers\n"
        );
    }
    summary += &format!(
        "  acknowledged  {} messages, compared with the stream in {}\n",
        count(report.acknowledged),
        pluralize(report.comparisons as usize, "part")
    );
    summary += &format!(
        "  stream ready  {} after the server accepted clients, at most {}\n",
        time(ready_ns_at(ready_ns.len() / 2)),
        time(ready_ns_at(ready_ns.len().saturating_sub(1)))
    );
    if report.errors.is_empty() {
        summary += "  verified      no acknowledged message is missing, repeated, out of order or changed\n";
        return summary;
    }
    summary += &if report.verdict.is_clean() {
        "  FAILED\n".to_owned()
    } else {
        format!("  FAILED        {}\n", report.verdict)
    };
    for error in &report.errors {
        summary += &format!("  - {error}\n");
    }
    for directory in &report.kept_dirs {
        summary += &format!("  The server's files are kept in {}\n", directory.display());
    }
    summary
}

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
