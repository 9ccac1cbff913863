//! The JSON result files: a run ([`Record`]), a comparison ([`Comparison`]) or a sweep ([`Sweep`]).
//! This package's `docs/records.md` documents the fields for other programs. `schema` is
//! incremented when a field changes its meaning.
//!
//! Times are in nanoseconds unless the name says otherwise. "Messages in and out" counts a publish
//! once, and each of its deliveries once. A value that was not measured is absent, not zero.

use crate::load::Role;
use crate::scenario::Scenario;
use crate::server::Topology;
use crate::thresholds::Judgement;
use crate::timeline::{self, Counts};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub const SCHEMA: u32 = 1;

/// One run of one scenario against one server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub schema: u32,
    /// When the run started: RFC 3339, UTC.
    pub started: String,
    pub machine: Machine,
    pub server: ServerIdentity,
    pub scenario: Scenario,
    /// Whether the user interrupted the run.
    pub interrupted: bool,
    /// Why the run ended early or could not be verified. Its verdict is then incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aborted: Option<String>,
    /// The start of the timeline: RFC 3339, UTC, with fractions of a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measurement_started: Option<String>,
    /// Seconds from the first measured publish to the last measured delivery.
    pub measured_s: f64,
    pub published: Traffic,
    /// Deliveries to subscribers. For requests, the replies.
    pub delivered: Traffic,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency: Option<Latency>,
    /// The counts and latencies of each second. Empty in records from before version 0.7.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timeline: Vec<timeline::Interval>,
    /// The counts of the warm-up, which the verdict covers too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_up: Option<Counts>,
    pub verdict: Verdict,
    /// Only in the records of `run` and `merge`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub judgement: Option<Judgement>,
    /// Message counts from reading the streams back after the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<Stored>,
    /// Set if this process ran only the publishers or only the subscribers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<Part>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_subscribers: Vec<SlowSubscriber>,
    /// Absent if the server's process is not known or not on this machine, and in the record of one
    /// load of a combined scenario.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cost: Option<ServerCost>,
    /// Only if the server stores messages in files, and this program started it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Disk>,
    pub generator_cost: GeneratorCost,
    /// The cores that the load threads were pinned to. Empty if the kernel selected them.
    #[serde(default)]
    pub generator_cores: Vec<usize>,
    /// Reasons why the results may be misleading.
    pub warnings: Vec<String>,
    /// For a combined scenario, the record of each load. This record then has their sums and the
    /// server's cost, but no latency and no timeline.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loads: Vec<Record>,
}

/// A slow subscriber's result, which does not count in the run's verdict.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SlowSubscriber {
    /// The messages that it read during the measurement.
    pub read: Traffic,
    /// Published messages that it never got, although it read its backlog after the measurement.
    pub missed: u64,
    pub fate: Fate,
    /// The error that the server sent, such as `Slow Consumer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_error: Option<String>,
}

/// The state of a slow subscriber's connection after the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    Connected,
    Closed,
    /// The server neither closed the connection nor answered a flush in time.
    Unknown,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub messages: u64,
    /// Stored messages whose publisher got an error or no reply.
    pub unacknowledged: u64,
}

/// One half of a run whose publishers and subscribers were separate processes. Its deliveries are
/// verified when both halves are merged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Part {
    pub role: Role,
    /// Per-client send and receive records, in a format that only `merge` reads.
    pub evidence: serde_json::Value,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    pub processor: String,
    /// The processors that the load generator may use.
    pub processors: u32,
    pub kernel: String,
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerIdentity {
    /// The name in the table of servers, or `given` for a server that was already running.
    pub name: String,
    /// The version that the server reports, such as `trunkline 0.1.0` or `nats-server 2.15.1`.
    pub version: String,
    pub address: String,
    /// Empty if the server was already running.
    pub command: Vec<String>,
    /// The addresses of the other servers, if the run was against a cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
    #[serde(default, skip_serializing_if = "Topology::is_routes")]
    pub topology: Topology,
}

impl ServerIdentity {
    /// The name of a running server that the user has not named.
    pub const UNNAMED: &str = "given";

    /// Returns the server's name, or its address if it has none.
    pub fn label(&self) -> &str {
        if self.name == Self::UNNAMED {
            &self.address
        } else {
            &self.name
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    pub messages: u64,
    pub payload_bytes: u64,
    pub messages_per_s: f64,
}

/// Latencies of the measured deliveries. For requests, of the round trips.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// Measured from the message's scheduled send time, and therefore free of coordinated omission.
    pub corrected: Distribution,
    /// Measured from the time at which the message was actually written.
    pub service: Distribution,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Distribution {
    pub count: u64,
    pub min_ns: u64,
    pub mean_ns: f64,
    pub p50_ns: u64,
    pub p90_ns: u64,
    pub p99_ns: u64,
    pub p999_ns: u64,
    pub p9999_ns: u64,
    pub max_ns: u64,
    /// The whole histogram: HdrHistogram V2 with deflate, in base64, as in a `.hlog` line.
    pub histogram: String,
}

/// The result of verification. Any nonzero count means that the run failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub lost: u64,
    pub duplicated: u64,
    pub disordered: u64,
    pub damaged: u64,
    /// Deliveries that match no publish or no subscription.
    pub unexpected: u64,
    /// Requests and JetStream publishes that got no response, an error or "no responders".
    pub unanswered: u64,
    /// Deliveries that were missing or out of order in a run with a failover, where NATS does not
    /// promise them.
    #[serde(default)]
    pub uncertain: u64,
}

/// The server's resource usage during the measurement. For a cluster, the sum over its servers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServerCost {
    pub user_ns: u64,
    pub system_ns: u64,
    /// User and system time, divided by messages in and out. For requests, by round trips.
    pub ns_per_message: f64,
    pub memory_before_bytes: u64,
    pub memory_peak_bytes: u64,
    pub voluntary_switches: u64,
    pub involuntary_switches: u64,
    /// Bytes that the server wrote to storage, or dirtied in the page cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_bytes: Option<u64>,
    /// The busiest shard's share of the CPU time of all shards, 0 to 1. Only for a single server
    /// with several shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busiest_shard: Option<f64>,
    /// The busiest thread's share of its server's CPU time, 0 to 1. In a cluster, the maximum over
    /// all servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busiest_thread: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busiest_thread_name: Option<String>,
    /// The threads of the server with the busiest thread, busiest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub threads: Vec<ThreadCost>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system_calls_per_message: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_receive: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_send: Option<f64>,
}

/// One thread of a server during the measurement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThreadCost {
    /// Several threads may have the same name.
    pub name: String,
    pub cpu_ns: u64,
}

/// The server's disk. Its fsync latency is measured before the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The median time to sync 4 KiB.
    pub flush_ns: u64,
    pub flush_slowest_ns: u64,
    /// The device's cache flushes during the measurement, including those of other programs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flushes: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct GeneratorCost {
    pub threads: u32,
    pub user_ns: u64,
    pub system_ns: u64,
    pub ns_per_message: f64,
    /// The fraction of the measured time that the busiest thread was on a CPU, 0 to 1.
    pub busiest_thread: f64,
    /// Whether the load generator was probably slower than the server. A warning gives the reason.
    pub was_bottleneck: bool,
}

/// Several servers, run alternately under the same scenarios.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    pub schema: u32,
    pub started: String,
    pub machine: Machine,
    /// The names in [`Round::records`]. The first server is compared with the others.
    pub servers: Vec<String>,
    pub cases: Vec<Case>,
    /// The result of the regression gate. Present only with `--max-regression`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gate: Option<GateResult>,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GateResult {
    pub max_regression: f64,
    pub findings: Vec<Finding>,
}

/// The gate's result for one case and one other server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub scenario: String,
    pub against: String,
    pub outcome: Outcome,
    /// Whether `--accept` names the scenario, and its limit is not exceeded.
    pub accepted: bool,
    /// Descriptions of the metrics that caused the outcome.
    pub details: Vec<String>,
}

/// The regression gate's outcome, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    Passed,
    /// The rounds ran out before a regression was shown or ruled out.
    Inconclusive,
    Regressed,
    /// A server failed, or there were too few rounds.
    Unknown,
}

/// One scenario on one server, at several rates or shard counts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sweep {
    pub schema: u32,
    pub started: String,
    pub machine: Machine,
    pub sweep: SweepKind,
    pub scenario: Scenario,
    pub interrupted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_p99_ns: Option<f64>,
    /// The highest rate whose point has no `miss`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub highest_per_s: Option<f64>,
    pub points: Vec<Point>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SweepKind {
    Rate,
    Shards,
}

/// One rate or one shard count of a sweep.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Point {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_per_s: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<u16>,
    /// Why this point failed, or missed its rate or the latency limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub miss: Option<String>,
    /// A remark if the shards had to share cores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<String>,
    /// The runs at this point. Empty if the run failed.
    pub records: Vec<Record>,
}

/// One scenario, at saturation or at one rate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Case {
    pub scenario: Scenario,
    pub rounds: Vec<Round>,
    /// Keyed by the other server's name. A ratio is the other server's value divided by the first
    /// server's; for throughput, the reverse. So a ratio above 1 means that the first server is
    /// better.
    pub ratios: BTreeMap<String, Ratios>,
    /// For a combined scenario, the same for each load.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub load_ratios: Vec<BTreeMap<String, Ratios>>,
}

/// One run of every server. Every second round is in reverse order. A round added by the gate has
/// only the servers that the gate compares.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Round {
    pub records: Vec<Record>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Ratios {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_ns_per_message: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delivered_per_s: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p50: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99: Option<Spread>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_peak: Option<Spread>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switches_per_message: Option<Spread>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_calls_per_message: Option<Spread>,
}

/// The result of a trial such as `storm` or `failover`, run alternately on clusters of several
/// servers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Trials {
    pub schema: u32,
    pub started: String,
    pub machine: Machine,
    /// A one-sentence description of the trial.
    pub about: String,
    pub cluster_size: u16,
    #[serde(default, skip_serializing_if = "Topology::is_routes")]
    pub topology: Topology,
    /// The first server is compared with the others.
    pub servers: Vec<String>,
    /// The metrics of each round, keyed by server name and metric name.
    pub rounds: Vec<BTreeMap<String, BTreeMap<String, f64>>>,
    /// The other server's value divided by the first server's, keyed by the other server's name and
    /// the metric name. A ratio above 1 means that the first server is better.
    pub ratios: BTreeMap<String, BTreeMap<String, Spread>>,
}

/// The result of the `shares` command, which measures the busiest thread's share of the CPU time
/// for each load with each number of shards.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Shares {
    pub schema: u32,
    pub started: String,
    pub machine: Machine,
    pub placement: String,
    /// The first server is compared with the others.
    pub servers: Vec<String>,
    pub cases: Vec<ShareCase>,
}

/// One load with one shard count. All maps are keyed by server name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ShareCase {
    pub load: String,
    pub shards: u8,
    /// The greatest share that the busiest thread should have, 0 to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goal: Option<f64>,
    pub rounds: Vec<BTreeMap<String, ShareSample>>,
    /// The other server's CPU time per message, divided by the first server's.
    pub ratios: BTreeMap<String, Spread>,
    /// Why a server is missing in the rounds.
    pub failures: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ShareSample {
    /// Deliveries, publish acks or connections per second.
    pub per_s: f64,
    /// The rate at which the load was offered. Absent at saturation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offered_per_s: Option<f64>,
    /// The cost of the servers under test.
    pub server_cost: ServerCost,
}

/// The result of `sweep --shards` with its built-in loads.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Scaling {
    pub schema: u32,
    pub started: String,
    pub machine: Machine,
    pub interrupted: bool,
    /// Whether a shard count exceeded the cores, so that saturating loads ran as backlogs.
    pub modelled: bool,
    pub scaling: Vec<ScalingCase>,
    /// The exceeded limits, as sentences. Present only with `--check-growth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growth: Option<Vec<String>>,
}

/// One load on one server.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ScalingCase {
    pub load: String,
    pub server: String,
    /// Absent for the server of `--against`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<u8>,
    /// Empty if the case failed.
    pub samples: Vec<ScalingSample>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScalingSample {
    pub operations: u64,
    /// Absent for backlogs and for subscriptions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_s: Option<f64>,
    /// Whether the clients sent as fast as they could, so that the costs imply a ceiling.
    pub saturating: bool,
    /// The number of servers in `server_cost`.
    pub servers: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fsyncs: Option<u64>,
    pub server_cost: ServerCost,
}

/// The median and the range over the rounds of a case.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Spread {
    pub median: f64,
    pub least: f64,
    pub greatest: f64,
    /// For a ratio of at least two rounds, its 99 % confidence interval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<Interval>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    pub low: f64,
    pub high: f64,
}
