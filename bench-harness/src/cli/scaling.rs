//! `sweep --shards` without a scenario: runs the built-in loads on several shard counts.

use super::output::{Destination, html_page, print_summary};
use super::setup::Setup;
use super::trial::EXTRA_FDS;
use super::{EXIT_FAILED, EXIT_INTERRUPTED, Failure, failure, signals};
use crate::columns::align;
use crate::load::raise_file_limit;
use crate::record::{Scaling, ScalingCase};
use crate::report::{self, Content};
use crate::scaling::{self, LOADS, Load, Plan};
use crate::scenario::quantity::{Parsed, Seconds};
use crate::server::Topology;
use crate::server::table::TRUNKLINE;
use std::process::ExitCode;
use std::time::Duration;

/// More than the connections of any load.
const CONNECTIONS_MAX: u64 = 1024;

#[derive(Debug, clap::Args)]
pub(super) struct ScalingOptions {
    /// Also run the loads of --shards on this server, such as nats-server
    #[arg(long, value_name = "NAME", requires = "shards")]
    against: Option<String>,
    /// Exit with 1 if a cost grows with the number of shards, or if a load does not spread
    #[arg(long, requires = "shards")]
    check_growth: bool,
}

impl ScalingOptions {
    pub(super) fn is_any_set(&self) -> bool {
        self.against.is_some() || self.check_growth
    }

    /// `shards` must be in ascending order.
    pub(super) fn plan(&self, setup: &Setup, shards: &[u16], rounds: u16) -> Result<Plan, Failure> {
        let options = setup.scenario_options();
        let loads = match &options.loads {
            None => Ok(LOADS.to_vec()),
            Some(names) => names.iter().map(|name| Load::named(name)).collect(),
        };
        let shards: Result<Vec<u8>, _> = shards.iter().map(|count| u8::try_from(*count)).collect();
        let shards = shards.map_err(|_| failure("--shards: a count is too large"))?;
        if self.check_growth && shards.len() < 2 {
            return Err(failure("--check-growth needs at least two shard counts"));
        }

        // `Topology::Leaf` only serves to check that each server accepts a configuration file.
        let first = setup.start.clone().unwrap_or_else(|| TRUNKLINE.to_owned());
        let mut servers =
            setup
                .choice
                .servers_to_compare(&first, self.against.as_slice(), 1, Topology::Leaf)?;
        Ok(Plan {
            server: servers.remove(0),
            reference: servers.pop(),
            loads: loads.map_err(failure)?,
            shards,
            rounds: rounds.into(),
            warm_up: duration(options.warm_up.as_ref())?,
            duration: duration(options.duration.as_ref())?,
            server_cores: setup.choice.pin_server.clone(),
            core_count: setup.choice.server_cpus(),
            settings: setup.settings(),
            should_check_growth: self.check_growth,
        })
    }
}

fn duration(option: Option<&Parsed<Seconds>>) -> Result<Option<Duration>, Failure> {
    let Some(Parsed(Seconds(seconds))) = option else {
        return Ok(None);
    };
    Ok(Some(Duration::try_from_secs_f64(*seconds)?))
}

pub(super) fn run(plan: &Plan, json: Destination, html: Destination) -> Result<ExitCode, Failure> {
    // Raise the limit before starting the servers, which inherit it.
    raise_file_limit(CONNECTIONS_MAX, EXTRA_FDS)?;
    let stop = signals::stop_flag()?;
    let mut on_case_start = |case: &ScalingCase| eprintln!("{}", report::scaling::title(case));
    let scaling = scaling::run(plan, &mut on_case_start, &stop);

    print_summary(&text(&scaling), &[&json, &html])?;
    json.write(|| Ok(serde_json::to_string_pretty(&scaling)? + "\n"))?;
    html.write(|| html_page("shards", Content::Scaling(Box::new(scaling.clone()))))?;

    if !report::scaling::problems(&scaling).is_empty() {
        return Ok(ExitCode::from(EXIT_FAILED));
    }
    if scaling.interrupted {
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    }
    Ok(ExitCode::SUCCESS)
}

fn text(scaling: &Scaling) -> String {
    let table = align(&report::scaling::rows(scaling), "  ");
    let notes = report::scaling::notes(scaling).join("\n");
    let mut text = format!("\n{table}\n{notes}\n\n");
    for problem in report::scaling::problems(scaling) {
        text += &format!("FAILED: {problem}\n");
    }

    let (_, conclusion) = report::scaling::conclusion(scaling);
    text + &conclusion + "\n"
}
