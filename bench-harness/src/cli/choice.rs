//! Options that select which servers a command starts, and their binaries.

use super::{Failure, failure};
use crate::record::Machine;
use crate::scenario::Scenario;
use crate::scenario::jetstream::REPLICAS_MAX;
use crate::server::table::TRUNKLINE_SERVERS;
use crate::server::{Server, ServerTable, Topology};
use clap::builder::RangedI64ValueParser;
use std::collections::BTreeSet;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Starting servers")]
pub(super) struct ServerOptions {
    /// A file that adds servers, or replaces built-in ones (see `trunkline-bench servers`)
    #[arg(long, value_name = "FILE")]
    servers: Option<PathBuf>,
    /// Trunkline's executable [default: next to this program, or in the PATH]
    #[arg(long, value_name = "PATH")]
    trunkline: Option<PathBuf>,
    /// A server's executable; may be repeated
    #[arg(long, value_name = "NAME=PATH")]
    bin: Vec<String>,
    /// Additional arguments for a server, such as trunkline="--shards 1"; may be repeated
    #[arg(long, value_name = "NAME=ARGUMENTS", allow_hyphen_values = true)]
    flags: Vec<String>,
    /// Cores for a started server, such as 0 or 0,1
    #[arg(long, value_name = "CORES", value_delimiter = ',')]
    pub(super) pin_server: Vec<usize>,
}

impl ServerOptions {
    /// Returns the server table with these options applied.
    pub(super) fn table(&self) -> Result<ServerTable, Failure> {
        let mut table = ServerTable::built_in();
        if let Some(file) = &self.servers {
            table.add_file(file)?;
        }
        if let Some(path) = &self.trunkline {
            for name in TRUNKLINE_SERVERS {
                table.named_mut(name)?.binary = Some(path.clone());
            }
        }
        for text in &self.bin {
            let (name, path) = split_name_value("bin", text)?;
            table.named_mut(name)?.binary = Some(PathBuf::from(path));
        }
        for text in &self.flags {
            let (name, arguments) = split_name_value("flags", text)?;
            let arguments = arguments.split_whitespace().map(ToOwned::to_owned);
            table.named_mut(name)?.flags.extend(arguments);
        }
        Ok(table)
    }

    /// The number of CPUs that a started server may use.
    pub(super) fn server_cpus(&self) -> usize {
        match self.pin_server.len() {
            0 => Machine::detect().processors as usize,
            count => count,
        }
    }

    /// Returns the servers to compare. Fails before the first run if any of them cannot be started.
    pub(super) fn servers_to_compare(
        &self,
        first: &String,
        against: &[String],
        cluster_size: u16,
        topology: Topology,
    ) -> Result<Vec<Server>, Failure> {
        let table = self.table()?;
        let names = || std::iter::once(first).chain(against).map(String::as_str);
        check_distinct(names())?;
        let mut servers = Vec::new();
        for name in names() {
            let server = table.named(name)?.with_topology(topology);
            server.check(cluster_size)?;
            servers.push(server);
        }
        Ok(servers)
    }
}

/// Rejects a comparison that names the same server twice.
pub(super) fn check_distinct<'a>(mut names: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        None => Ok(()),
        Some(name) => Err(failure(format!(
            "{name} is specified twice. To compare two builds of one server, use `compare \
             --baseline`, or give them different names in a file for --servers"
        ))),
    }
}

/// Other links than routes, in commands that have `--cluster`.
#[derive(Debug, clap::Args)]
#[group(id = "links", multiple = false, conflicts_with = "cluster")]
pub(super) struct LinkOptions {
    /// Start two servers instead of a cluster: the first one is a leaf node of the second one
    #[arg(long, help_heading = "Starting servers")]
    leaf: bool,
    /// Start two servers instead of a cluster, and join them by gateways
    #[arg(long, help_heading = "Starting servers")]
    gateway: bool,
}

impl LinkOptions {
    pub(super) fn topology(&self) -> Topology {
        match (self.leaf, self.gateway) {
            (true, _) => Topology::Leaf,
            (_, true) => Topology::Gateway,
            _ => Topology::Routes,
        }
    }

    /// The number of servers requested by these options or by `--cluster`.
    pub(super) fn size(&self, cluster: Option<u16>) -> Option<u16> {
        if self.leaf || self.gateway {
            Some(2)
        } else {
            cluster
        }
    }

    /// Rejects JetStream scenarios: each server would have its own JetStream, so their clients
    /// would see different streams.
    pub(super) fn check(&self, scenario: &Scenario) -> Result<(), Failure> {
        if scenario.has_streams() && !self.topology().is_routes() {
            Err(failure(format!(
                "{}: --leaf and --gateway do not work with streams",
                scenario.name
            )))
        } else {
            Ok(())
        }
    }
}

/// Returns the value parser for `--cluster`.
pub(super) fn cluster_size(size_min: i64) -> RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(size_min..=CLUSTER_SIZE_MAX)
}

/// Returns the value parser for `--replicas`.
pub(super) fn replicas(min: i64) -> RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(min..=i64::from(REPLICAS_MAX))
}

/// Returns the number of servers to start: the value of `--cluster`, or else one per replica.
pub(super) fn server_count(cluster: Option<u16>, replicas: u16) -> Result<u16, Failure> {
    match cluster {
        Some(size) if size < replicas => Err(failure(format!(
            "--cluster {size} is too small for {replicas} replicas; leave it out"
        ))),
        _ => Ok(cluster.unwrap_or(replicas)),
    }
}

/// Maximum value of `--cluster`. All servers run on this machine.
const CLUSTER_SIZE_MAX: i64 = 100;

fn split_name_value<'a>(option: &str, text: &'a str) -> Result<(&'a str, &'a str), Failure> {
    text.split_once('=').ok_or_else(|| {
        failure(format!(
            "--{option} {text}: expected NAME=VALUE, as in --{option} nats-server=…"
        ))
    })
}
