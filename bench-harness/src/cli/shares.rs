//! `shares`: measures the busiest thread's share of a server's CPU time under each kind of load,
//! with several numbers of shards.

use super::choice::ServerOptions;
use super::output::{Destination, print_summary};
use super::trial::{EXTRA_FDS, count, time};
use super::{EXIT_FAILED, EXIT_INTERRUPTED, Failure, failure, signals};
use crate::compare::PAIRS_MIN;
use crate::load::raise_file_limit;
use crate::record::ShareCase;
use crate::report::quantity::pluralize;
use crate::scenario::Rate;
use crate::server::table::TRUNKLINE;
use crate::server::{Server, Topology};
use crate::shares::{self, BASELINE, ExtraConfig, Load, Plan};
use clap::ValueEnum;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

const CLIENTS_MAX: u32 = 60_000;
const RATE_MAX: u32 = 100_000_000;
/// Maximum number of connections of any load except the TLS load.
const CONNECTIONS: u32 = 1000;

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The loads to run [default: all]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    loads: Vec<Load>,
    /// Shard counts; servers other than Trunkline run unchanged
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', default_value = "2,8,16", value_parser = clap::value_parser!(u8).range(1..=64))]
    shards: Vec<u8>,
    /// Trunkline's placement of connections
    #[arg(long, value_name = "HOW", default_value = "spread", value_parser = ["spread", "pack"])]
    placement: String,
    /// Messages per second of each load, or `max` [default: each load has its own]
    #[arg(long, value_name = "RATE", value_parser = rate)]
    rate: Option<Rate>,
    /// Warm-up time before the measurement
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = time)]
    warm_up: Duration,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    duration: Duration,
    /// Clients in the tls-reconnect load
    #[arg(long, value_name = "COUNT", default_value = "10k", value_parser = clients)]
    tls_clients: u32,
    /// Settings for a block of the configuration, such as cluster="pool_size: {shards}"; may be
    /// repeated
    #[arg(long, value_name = "[SERVER:]BLOCK=SETTINGS")]
    config: Vec<ExtraConfig>,
    /// The server to measure (see `trunkline-bench servers`)
    #[arg(long, value_name = "NAME", default_value = TRUNKLINE, visible_alias = "start")]
    first: String,
    /// Another executable of that server to compare with, such as an earlier build
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Other servers to compare it with, such as nats-server
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    against: Vec<String>,
    /// Number of rounds [default: 1, and 5 in a comparison]
    #[arg(long, value_name = "COUNT", value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    pairs: Option<usize>,
    /// Also print the CPU time of each thread
    #[arg(long, help_heading = "Results")]
    each_thread: bool,
    /// Write the result as JSON; - for standard output
    #[arg(long, value_name = "FILE", help_heading = "Results")]
    json: Option<PathBuf>,
    #[command(flatten)]
    choice: ServerOptions,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let plan = arguments.plan()?;
    let connections = if plan.loads.contains(&Load::TlsReconnect) {
        plan.tls_clients.max(CONNECTIONS)
    } else {
        CONNECTIONS
    };
    // Raise the limit before starting the servers, which inherit it.
    raise_file_limit(connections.into(), EXTRA_FDS)?;
    let json = Destination::open(arguments.json.as_deref())?;
    let stop = signals::stop_flag()?;
    let mut on_case_start = |case: &ShareCase| {
        eprintln!("{}, {}", case.load, pluralize(case.shards.into(), "shard"));
    };
    let shares = shares::run(&plan, &mut on_case_start, &stop);
    let text = shares::text(&shares, arguments.each_thread);
    print_summary(&text, &[&json])?;
    json.write(|| Ok(serde_json::to_string_pretty(&shares)? + "\n"))?;
    let has_failed = shares.cases.iter().any(|case| !case.failures.is_empty());
    Ok(match (stop.load(Ordering::Relaxed), has_failed) {
        (true, _) => ExitCode::from(EXIT_INTERRUPTED),
        (false, true) => ExitCode::from(EXIT_FAILED),
        (false, false) => ExitCode::SUCCESS,
    })
}

impl Arguments {
    fn plan(&self) -> Result<Plan, Failure> {
        if self.duration.is_zero() {
            return Err(failure("--duration 0: use a longer time"));
        }
        let servers = self.servers()?;
        let mut config_servers = self.config.iter().filter_map(|entry| entry.server.as_ref());
        if let Some(name) =
            config_servers.find(|name| servers.iter().all(|entry| entry.name != **name))
        {
            return Err(failure(format!(
                "--config names {name}, which is not a server of this run"
            )));
        }
        let rounds = if servers.len() > 1 { PAIRS_MIN } else { 1 };
        Ok(Plan {
            servers,
            loads: if self.loads.is_empty() {
                Load::value_variants().to_vec()
            } else {
                self.loads.clone()
            },
            shards: self.shards.clone(),
            placement: self.placement.clone(),
            extra_configs: self.config.clone(),
            rate: self.rate,
            warm_up: self.warm_up,
            duration: self.duration,
            tls_clients: self.tls_clients,
            cores: self.choice.pin_server.clone(),
            rounds: self.pairs.unwrap_or(rounds),
        })
    }

    fn servers(&self) -> Result<Vec<Server>, Failure> {
        // `Topology::Leaf` only serves to check that each server accepts a configuration file,
        // which any server that can be a hub does.
        let mut servers =
            self.choice
                .servers_to_compare(&self.first, &self.against, 1, Topology::Leaf)?;
        if self.baseline.is_some() {
            if servers.iter().any(|server| server.name == BASELINE) {
                return Err(failure("--baseline: another server has this name"));
            }
            let baseline = Server {
                name: BASELINE.to_owned(),
                binary: self.baseline.clone(),
                ..servers[0].clone()
            };
            // Fail early if the executable is missing.
            baseline.program()?;
            servers.insert(1, baseline);
        }
        Ok(servers)
    }
}

fn clients(text: &str) -> Result<u32, String> {
    count(text, CLIENTS_MAX, "use 1 to 60k clients")
}

fn rate(text: &str) -> Result<Rate, String> {
    if text == "max" {
        return Ok(Rate::Saturate);
    }
    let per_s = count(text, RATE_MAX, "use 1 to 100M messages per second, or max")?;
    Ok(Rate::PerSecond(per_s.into()))
}
