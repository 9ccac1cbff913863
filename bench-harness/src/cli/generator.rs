//! Options for the load generator's threads and clients, shared by `run`, `sweep` and `compare`.

use crate::load::Settings;
use crate::scenario::quantity::{Parsed, Seconds};
use std::str::FromStr;
use std::time::Duration;

const RECONNECT_WAIT: Duration = Duration::from_secs(30);
const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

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
    /// Distribute all clients evenly over the servers
    #[arg(long)]
    pub(super) spread: bool,
    /// Run even if an existing stream would store the messages on --prefix or --subject
    #[arg(long)]
    fill_existing_stream: bool,
    /// How long a client tries to reconnect before the run ends; 0: not at all [default: 30s, or 0
    /// for a server that the generator starts]
    #[arg(long, value_name = "TIME", value_parser = wait)]
    reconnect_wait: Option<Duration>,
    /// How long a publish or request waits for its reply [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    timeout: Option<Duration>,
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
            .map_err(|_| "expected core numbers, such as 1 or 1,2, or none".to_owned())
    }
}

/// Parses the value of `--reconnect-wait`, which may be zero.
fn wait(text: &str) -> Result<Duration, String> {
    let Parsed(Seconds(seconds)) = text.parse()?;
    let wait = Duration::try_from_secs_f64(seconds).ok();
    wait.filter(|wait| *wait <= WAIT_MAX)
        .ok_or_else(|| "use a time between 0 and 24h".to_owned())
}

/// Parses the value of `--timeout`, which must not be zero.
fn timeout(text: &str) -> Result<Duration, String> {
    match wait(text)? {
        Duration::ZERO => Err("use a time above 0".to_owned()),
        timeout => Ok(timeout),
    }
}

impl Generator {
    /// Whether `--pin` is given.
    pub(super) fn has_cores(&self) -> bool {
        self.pin.is_some()
    }

    /// Builds the generator's settings. `default_cores` applies without `--pin`. A server started
    /// by the generator (`is_managed`) has no reason to close a connection, so its clients do not
    /// reconnect by default.
    pub(super) fn settings(&self, is_managed: bool, default_cores: Vec<usize>) -> Settings {
        let defaults = Settings::default();
        let reconnect = self
            .reconnect_wait
            .or_else(|| (!is_managed).then_some(RECONNECT_WAIT));
        Settings {
            threads: self.threads,
            connections_per_thread: self.connections_per_thread,
            pin: self.pin.clone().map_or(default_cores, |Cores(cores)| cores),
            is_spread: self.spread,
            may_fill_streams: self.fill_existing_stream,
            reconnect_timeout: reconnect.filter(|wait| !wait.is_zero()),
            timeout: self.timeout.unwrap_or(defaults.timeout),
            ..defaults
        }
    }
}
