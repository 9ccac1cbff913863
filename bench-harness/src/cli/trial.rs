//! `storm` and `failover`: clusters in turns, with new processes for each trial.

use super::choice::{Choice, cluster_size};
use super::run::Place;
use super::{Failure, INTERRUPTED, print, signals};
use crate::compare::PAIRS_MIN;
use crate::scenario::quantity::{Count, Written};
use crate::server::table::TRUNKLINE;
use crate::trial::{self, Failover, Plan, Storm, Trial};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::Ordering;

/// The generator needs some 60 bytes for each.
const SUBSCRIPTIONS_MAX: u32 = 100_000_000;

#[derive(Debug, clap::Args)]
pub(super) struct StormArguments {
    /// Subscriptions of the form _INBOX.<22 characters>.*, as clients make them for replies
    #[arg(long, value_name = "COUNT", default_value = "1M", value_parser = subscriptions)]
    subscriptions: u32,
    /// Let a whole server come and go, instead of a client: the other server starts when the
    /// subscriptions are there, and then their server is killed
    #[arg(long)]
    join: bool,
    /// Also measure the latency of 1,000 messages a second between two clients of the other server.
    /// Their cost is then a part of the CPU figures
    #[arg(long)]
    bystanders: bool,
    /// Servers in the cluster
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = cluster_size(2))]
    cluster: u16,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
pub(super) struct FailoverArguments {
    /// Servers in the cluster; with 3 or more, the messages cross a route after the failover too
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = cluster_size(2))]
    cluster: u16,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
struct Rounds {
    /// The server to measure (see `trunkline-bench servers`)
    #[arg(long, value_name = "NAME", default_value = TRUNKLINE, visible_alias = "start")]
    first: String,
    /// Other servers to compare it with, such as nats-server
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    against: Vec<String>,
    /// Number of rounds; with fewer than 5, the ratios are not reliable
    #[arg(long, value_name = "COUNT", default_value_t = PAIRS_MIN, value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    pairs: usize,
    /// Write the result as JSON; - for standard output
    #[arg(long, value_name = "FILE", help_heading = "Results")]
    json: Option<PathBuf>,
    #[command(flatten)]
    choice: Choice,
}

pub(super) fn storm(arguments: &StormArguments) -> Result<ExitCode, Failure> {
    let storm = Storm::new(
        arguments.subscriptions,
        arguments.join,
        arguments.bystanders,
    );
    arguments.rounds.run(&storm, arguments.cluster)
}

pub(super) fn failover(arguments: &FailoverArguments) -> Result<ExitCode, Failure> {
    arguments.rounds.run(&Failover, arguments.cluster)
}

impl Rounds {
    fn run(&self, trial: &dyn Trial, cluster_size: u16) -> Result<ExitCode, Failure> {
        let plan = Plan {
            servers: self
                .choice
                .sides(&self.first, &self.against, cluster_size)?,
            cluster_size,
            cores: self.choice.pin_server.clone(),
            rounds: self.pairs,
        };
        let json = Place::open(self.json.as_deref())?;
        let stop = signals::stop_flag()?;
        let trials = trial::run(trial, &plan, &stop)?;
        let text = trial::text(trial, &trials);
        match json {
            Place::StandardOutput => eprint!("{text}"),
            _ => print(&text)?,
        }
        json.publish(|| Ok(serde_json::to_string_pretty(&trials)? + "\n"))?;
        Ok(match stop.load(Ordering::Relaxed) {
            true => ExitCode::from(INTERRUPTED),
            false => ExitCode::SUCCESS,
        })
    }
}

fn subscriptions(text: &str) -> Result<u32, String> {
    let Written(Count(count)) = text.parse()?;
    let count = u32::try_from(count).ok();
    count
        .filter(|count| (1..=SUBSCRIPTIONS_MAX).contains(count))
        .ok_or_else(|| "use 1 to 100M subscriptions".to_owned())
}
