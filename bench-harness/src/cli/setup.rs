//! The options that `run` and `sweep` share: a scenario, and a running server or one to start.

use super::choice::{LinkOptions, ServerOptions, cluster_size, server_count};
use super::endpoint::Endpoint;
use super::generator::Generator;
use super::site::{Site, server_processes};
use super::{Failure, failure, listing};
use crate::load::{Settings, Target};
use crate::record::ServerIdentity;
use crate::scenario::Scenario;
use crate::scenario::file::describe_error;
use crate::scenario::form::ScenarioOptions;
use crate::server::Cluster;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

#[derive(Debug, clap::Args)]
pub(super) struct Setup {
    /// Name of a scenario (see `trunkline-bench scenarios`) [default: one publisher and one
    /// subscriber]
    #[arg(value_name = "SCENARIO", conflicts_with = "loads")]
    pub(super) scenario: Option<String>,
    /// A file of scenarios, instead of the built-in ones
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    #[command(flatten)]
    endpoint: Endpoint,
    /// Start this server for the run (see `trunkline-bench servers`)
    #[arg(long, value_name = "NAME", conflicts_with_all = ["server", "context", "protocol", "pid", "js_domain", "js_api_prefix"], help_heading = "The server")]
    pub(super) start: Option<String>,
    /// Start this many servers as a cluster: publishers connect to the first one, and
    /// subscribers to the others
    #[arg(long, value_name = "COUNT", requires = "start", value_parser = cluster_size(1), help_heading = "The server")]
    cluster: Option<u16>,
    /// The server's PID, to measure its CPU and memory; for a cluster, a comma-separated list
    /// [default: the listening process]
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
    links: LinkOptions,
    #[command(flatten)]
    pub(super) choice: ServerOptions,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The load")]
struct Load {
    #[command(flatten)]
    form: ScenarioOptions,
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

impl Setup {
    pub(super) fn scenario(&self) -> Result<Scenario, Failure> {
        let options = self.load.scenario_options()?;
        // Changing only the length or warm-up does not rename the scenario.
        let overrides = ScenarioOptions {
            duration: None,
            messages: None,
            warm_up: None,
            ..options.clone()
        };
        let mut scenario = self.named_scenario(overrides != ScenarioOptions::default())?;
        options.apply(&mut scenario).map_err(failure)?;
        scenario
            .check()
            .map_err(|error| failure(describe_error(&error)))?;
        Ok(scenario)
    }

    /// Returns the selected scenario, before the options are applied. The default scenario is
    /// renamed to "custom" if `is_customized` is set.
    fn named_scenario(&self, is_customized: bool) -> Result<Scenario, Failure> {
        if let Some(names) = &self.load.form.loads {
            return Ok(Scenario {
                name: "custom".to_owned(),
                loads: listing::read(self.file.as_ref())?.loads(names)?,
                ..Scenario::default()
            });
        }
        if let Some(name) = &self.scenario {
            return Ok(listing::read(self.file.as_ref())?.named(name)?.clone());
        }
        let Some(file) = &self.file else {
            let mut scenario = Scenario::default();
            if is_customized {
                "custom".clone_into(&mut scenario.name);
            }
            return Ok(scenario);
        };
        let file = listing::read(Some(file))?;
        match file.scenarios() {
            [scenario] => Ok(scenario.clone()),
            _ => Err(failure(format!(
                "name one of the scenarios in the file: {}",
                file.names().collect::<Vec<_>>().join(", ")
            ))),
        }
    }

    /// Whether the options name or describe a scenario, or need the scenario's way of starting
    /// servers. `--loads`, `--duration` and `--warm-up` alone do not.
    pub(super) fn has_scenario(&self) -> Result<bool, Failure> {
        let overrides = ScenarioOptions {
            loads: None,
            duration: None,
            warm_up: None,
            ..self.load.scenario_options()?
        };
        // A server without `linked` arguments takes no configuration file.
        let has_fixed_config = match &self.start {
            Some(name) => self.choice.table()?.named(name)?.linked.is_empty(),
            None => false,
        };

        Ok(self.scenario.is_some()
            || self.file.is_some()
            || overrides != ScenarioOptions::default()
            || has_fixed_config
            || self.count_calls
            || !self.links.topology().is_routes())
    }

    /// The options that change the scenario.
    pub(super) fn scenario_options(&self) -> &ScenarioOptions {
        &self.load.form
    }

    pub(super) fn settings(&self) -> Settings {
        self.generator.settings(self.start.is_some(), Vec::new())
    }

    /// Starts the servers under test, or attaches to running ones. A started server gets `flags`,
    /// followed by the user's own flags.
    pub(super) fn site(
        &self,
        scenario: &Scenario,
        flags: &[String],
        stop: &AtomicBool,
    ) -> Result<Site, Failure> {
        let Some(name) = &self.start else {
            if !self.links.topology().is_routes() {
                return Err(failure(
                    "--leaf and --gateway need --start. For running servers, name both in --server",
                ));
            }
            let target = self.endpoint.target(self.generator.spread)?;
            let pids = self.pids(&target)?;
            return Ok(Site::running(
                ServerIdentity::UNNAMED,
                target,
                pids,
                self.count_calls,
            ));
        };
        self.links.check(scenario)?;
        let server = self.choice.table()?.named(name)?.for_scenario(scenario);
        let mut server = server.with_topology(self.links.topology());
        server.flags = [flags, &server.flags].concat();
        let size = server_count(self.links.size(self.cluster), scenario.replicas())?;
        let credentials = self.endpoint.credentials()?;
        let cluster = Cluster::start(&server, size, &self.choice.pin_server, &credentials, stop)?;
        Ok(Site::started(cluster, self.count_calls))
    }

    fn pids(&self, target: &Target) -> Result<Vec<u32>, Failure> {
        if self.pid.is_empty() {
            return Ok(server_processes(target));
        }
        if self.pid.len() != target.servers().count() {
            return Err(failure(
                "--pid needs one process for each address of --server",
            ));
        }
        Ok(self.pid.clone())
    }
}

impl Load {
    fn scenario_options(&self) -> Result<ScenarioOptions, Failure> {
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
