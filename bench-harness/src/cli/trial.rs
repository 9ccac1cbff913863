//! The commands that run trials (special-purpose experiments): `storm`, `failover`, `idle`,
//! `leaves`, `outage`, `mqtt`, `streaming` and `order`. The servers under comparison alternate, and
//! each trial gets fresh processes.

use super::choice::{LinkOptions, ServerOptions, cluster_size, replicas};
use super::output::{Destination, print_summary};
use super::{EXIT_INTERRUPTED, Failure, failure, signals};
use crate::compare::PAIRS_MIN;
use crate::load::{Protocol, raise_file_limit};
use crate::scenario::mqtt::Version;
use crate::scenario::quantity::{Count, Parsed, Seconds};
use crate::server::Topology;
use crate::server::table::TRUNKLINE;
use crate::trial::{
    self, Failover, Filters, Idle, IdleDevices, KeyOrder, LeaderLoss, Leaves, Outage, Plan,
    Retained, Sessions, Storm, Streaming, Trial,
};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum of `--subscriptions`. The generator needs about 60 bytes per subscription.
const SUBSCRIPTIONS_MAX: u32 = 100_000_000;
/// Maximum of `--missed`. The generator needs about 10 bytes per message.
const MISSED_MAX: u32 = 100_000_000;
const STREAMS_MAX: u32 = 1_000_000;
/// Maximum of `--leaves`. Each leaf node needs its own port on 127.0.0.1.
const LEAVES_MAX: u32 = 25_000;
const MQTT_COUNT_MAX: u32 = 1_000_000;
/// Maximum of `streaming --count`. A NATS Streaming channel keeps a million messages by default,
/// and the trial publishes two messages beyond the count.
const STREAMING_COUNT_MAX: u32 = 999_000;
/// Maximum of the counts of `order`. The generator needs about 30 bytes per message and 80 per key.
const ORDER_COUNT_MAX: u32 = 10_000_000;
/// File descriptors that the generator or a server needs in addition to one per device.
pub(super) const EXTRA_FDS: u64 = 256;

#[derive(Debug, clap::Args)]
pub(super) struct StormArguments {
    /// Subscriptions of the form _INBOX.<22 characters>.*, like those clients use for replies
    #[arg(long, value_name = "COUNT", default_value = "1M", value_parser = subscriptions)]
    subscriptions: u32,
    /// Have a whole server join and leave, instead of a client: the other server starts once the
    /// subscriptions exist, and then their server is killed
    #[arg(long)]
    join: bool,
    /// Also measure the latency of 1,000 messages per second between two clients of the other
    /// server. Their cost is included in the CPU results
    #[arg(long)]
    bystanders: bool,
    /// Servers in the cluster
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = cluster_size(2))]
    cluster: u16,
    #[command(flatten)]
    links: LinkOptions,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
pub(super) struct FailoverArguments {
    /// Servers in the cluster; with 3 or more, the messages cross a route after the failover too
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = cluster_size(2))]
    cluster: u16,
    /// Measure a stream with this many replicas instead, on as many servers: its leader is killed
    /// and catches up, and then the new leader is paused
    #[arg(long, value_name = "COUNT", value_parser = replicas(3), conflicts_with = "cluster")]
    replicas: Option<u16>,
    /// Messages that the killed server misses
    #[arg(long, value_name = "COUNT", default_value = "200k", value_parser = missed, requires = "replicas")]
    missed: u32,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
pub(super) struct IdleArguments {
    /// Number of streams
    #[arg(long, value_name = "COUNT", default_value = "1000", value_parser = streams, visible_alias = "streams")]
    idle_streams: u32,
    /// Durable consumers of each stream
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=1000))]
    consumers: u32,
    /// Replicas per stream. This many servers are started
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = replicas(1))]
    replicas: u16,
    /// Time between the last creation and the measurement
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    warm_up: Duration,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    duration: Duration,
    /// Then kill a server, and measure when all streams acknowledge again
    #[arg(long)]
    kill: bool,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
pub(super) struct LeavesArguments {
    /// Number of leaf nodes
    #[arg(long, value_name = "COUNT", default_value = "10k", value_parser = leaf_nodes)]
    leaves: u32,
    /// Time between the last login and the measurement
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    warm_up: Duration,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    duration: Duration,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
pub(super) struct OutageArguments {
    /// Duration of the hub's outage
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = time)]
    duration: Duration,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("first", |first| first.default_value("trunkline-mqtt")))]
pub(super) struct MqttArguments {
    /// The workload to measure
    #[arg(value_name = "TRIAL")]
    trial: MqttTrial,
    /// Number of devices, sessions or messages
    #[arg(long, value_name = "COUNT", default_value = "10k", value_parser = mqtt_count)]
    count: u32,
    /// Version of the protocol
    #[arg(long, value_name = "VERSION", default_value = "3.1.1")]
    mqtt_version: Version,
    /// Time before idle devices or offline sessions are measured
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    warm_up: Duration,
    /// Duration of the measurement of idle devices
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = time)]
    duration: Duration,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum MqttTrial {
    /// Devices that connect, subscribe, and then only ping
    Idle,
    /// Persistent sessions that go offline, and return after a restart
    Sessions,
    /// Retained messages that are read one by one, and all at once
    Retained,
    /// Retained messages that are read with filters such as site/+/x
    Filters,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("first", |first| first.default_value("trunkline-streaming")))]
pub(super) struct StreamingArguments {
    /// Number of messages
    #[arg(long, value_name = "COUNT", default_value = "500k", value_parser = streaming_count)]
    count: u32,
    /// Maximum unacknowledged publishes, and deliveries, in flight
    #[arg(long, value_name = "COUNT", default_value_t = 1024, value_parser = clap::value_parser!(u16).range(1..))]
    window: u16,
    #[command(flatten)]
    rounds: Rounds,
}

#[derive(Debug, clap::Args)]
pub(super) struct OrderArguments {
    /// Number of keys besides the hot key
    #[arg(long, value_name = "COUNT", default_value = "10k", value_parser = order_count)]
    keys: u32,
    /// Number of workers, and of partitions on a server without per-key ordering
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=200))]
    workers: u32,
    /// Stored messages for the CPU results; read twice with ordering, and twice without
    #[arg(long, value_name = "COUNT", default_value = "250k", value_parser = order_count)]
    count: u32,
    /// Processing time per message in the hot-key run
    #[arg(long, value_name = "TIME", default_value = "5ms", value_parser = time)]
    handler: Duration,
    /// Messages per second in that run; half of them have the hot key
    #[arg(long, value_name = "RATE", default_value = "4k", value_parser = order_count)]
    rate: u32,
    /// Duration of that run
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = time)]
    duration: Duration,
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
    choice: ServerOptions,
}

pub(super) fn storm(arguments: &StormArguments) -> Result<ExitCode, Failure> {
    let storm = Storm::new(
        arguments.subscriptions,
        arguments.join,
        arguments.bystanders,
    );
    let topology = arguments.links.topology();
    arguments
        .rounds
        .run_with(&storm, arguments.cluster, topology)
}

pub(super) fn failover(arguments: &FailoverArguments) -> Result<ExitCode, Failure> {
    let missed = arguments.missed;
    match arguments.replicas {
        Some(replicas) => arguments
            .rounds
            .run(&LeaderLoss { replicas, missed }, replicas),
        None => arguments.rounds.run(&Failover, arguments.cluster),
    }
}

pub(super) fn idle(arguments: &IdleArguments) -> Result<ExitCode, Failure> {
    if arguments.kill && arguments.replicas < 3 {
        return Err(failure(
            "--kill needs 3 replicas or more, so that a majority is left",
        ));
    }
    if arguments.duration.is_zero() {
        return Err(failure("--duration 0: use a longer time"));
    }
    let idle = Idle {
        streams: arguments.idle_streams,
        consumers: arguments.consumers,
        replicas: arguments.replicas,
        warm_up: arguments.warm_up,
        duration: arguments.duration,
        kill_server: arguments.kill,
    };
    arguments.rounds.run(&idle, arguments.replicas)
}

pub(super) fn leaves(arguments: &LeavesArguments) -> Result<ExitCode, Failure> {
    if arguments.duration.is_zero() {
        return Err(failure("--duration 0: use a longer time"));
    }
    let leaves = Leaves {
        count: arguments.leaves,
        warm_up: arguments.warm_up,
        duration: arguments.duration,
    };
    arguments.rounds.run_with(&leaves, 1, Topology::Leaf)
}

pub(super) fn outage(arguments: &OutageArguments) -> Result<ExitCode, Failure> {
    let duration = arguments.duration;
    arguments
        .rounds
        .run_with(&Outage { duration }, 2, Topology::Leaf)
}

pub(super) fn mqtt(arguments: &MqttArguments) -> Result<ExitCode, Failure> {
    let MqttArguments {
        trial,
        count,
        mqtt_version: version,
        warm_up,
        duration,
        ref rounds,
    } = *arguments;
    if duration.is_zero() {
        return Err(failure("--duration 0: use a longer time"));
    }
    let table = rounds.choice.table()?;
    for name in std::iter::once(&rounds.first).chain(&rounds.against) {
        if table.named(name)?.wire_protocol() != Protocol::Mqtt {
            return Err(failure(format!(
                "{name} does not support MQTT: use a server such as nats-server-mqtt"
            )));
        }
    }
    if matches!(trial, MqttTrial::Idle | MqttTrial::Sessions) {
        // Raise the limit before starting the servers, which inherit it.
        raise_file_limit(count.into(), EXTRA_FDS)?;
    }
    let trial: &dyn Trial = match trial {
        MqttTrial::Idle => &IdleDevices {
            count,
            version,
            warm_up,
            duration,
        },
        MqttTrial::Sessions => &Sessions {
            count,
            version,
            warm_up,
        },
        MqttTrial::Retained => &Retained { count, version },
        MqttTrial::Filters => &Filters { count, version },
    };
    rounds.run(trial, 1)
}

pub(super) fn streaming(arguments: &StreamingArguments) -> Result<ExitCode, Failure> {
    let count = arguments.count;
    let window = arguments.window;
    arguments.rounds.run(&Streaming { count, window }, 1)
}

pub(super) fn order(arguments: &OrderArguments) -> Result<ExitCode, Failure> {
    let messages = arguments.duration.as_secs_f64() * f64::from(arguments.rate);
    if !(2.0..=f64::from(ORDER_COUNT_MAX)).contains(&messages) {
        return Err(failure(
            "use a --rate and a --duration that give 2 to 10M messages",
        ));
    }
    let order = KeyOrder {
        keys: arguments.keys,
        workers: arguments.workers,
        count: arguments.count,
        handler_time: arguments.handler,
        rate: arguments.rate,
        duration: arguments.duration,
    };
    arguments.rounds.run(&order, 1)
}

impl Rounds {
    fn run(&self, trial: &dyn Trial, cluster_size: u16) -> Result<ExitCode, Failure> {
        self.run_with(trial, cluster_size, Topology::Routes)
    }

    fn run_with(
        &self,
        trial: &dyn Trial,
        cluster_size: u16,
        topology: Topology,
    ) -> Result<ExitCode, Failure> {
        let plan = Plan {
            servers: self.choice.servers_to_compare(
                &self.first,
                &self.against,
                cluster_size,
                topology,
            )?,
            cluster_size,
            cores: self.choice.pin_server.clone(),
            rounds: self.pairs,
        };
        let json = Destination::open(self.json.as_deref())?;
        let stop = signals::stop_flag()?;
        let trials = trial::run(trial, &plan, &stop)?;
        let text = trial::text(trial, &trials);
        print_summary(&text, &[&json])?;
        json.write(|| Ok(serde_json::to_string_pretty(&trials)? + "\n"))?;
        Ok(if stop.load(Ordering::Relaxed) {
            ExitCode::from(EXIT_INTERRUPTED)
        } else {
            ExitCode::SUCCESS
        })
    }
}

fn subscriptions(text: &str) -> Result<u32, String> {
    count(text, SUBSCRIPTIONS_MAX, "use 1 to 100M subscriptions")
}

fn missed(text: &str) -> Result<u32, String> {
    count(text, MISSED_MAX, "use 1 to 100M messages")
}

fn streams(text: &str) -> Result<u32, String> {
    count(text, STREAMS_MAX, "use 1 to 1M streams")
}

fn leaf_nodes(text: &str) -> Result<u32, String> {
    count(text, LEAVES_MAX, "use 1 to 25k leaf nodes")
}

fn mqtt_count(text: &str) -> Result<u32, String> {
    count(text, MQTT_COUNT_MAX, "use 1 to 1M")
}

fn streaming_count(text: &str) -> Result<u32, String> {
    count(text, STREAMING_COUNT_MAX, "use 1 to 999k messages")
}

fn order_count(text: &str) -> Result<u32, String> {
    count(text, ORDER_COUNT_MAX, "use 1 to 10M")
}

pub(super) fn time(text: &str) -> Result<Duration, String> {
    let Parsed(Seconds(seconds)) = text.parse()?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

/// Parses a count between 1 and `max`. `hint` is the error message for a count outside that range.
pub(super) fn count(text: &str, max: u32, hint: &str) -> Result<u32, String> {
    let Parsed(Count(count)) = text.parse()?;
    let count = u32::try_from(count).ok();
    count
        .filter(|count| (1..=max).contains(count))
        .ok_or_else(|| hint.to_owned())
}
