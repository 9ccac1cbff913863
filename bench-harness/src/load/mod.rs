//! The load engine, which runs a scenario against a server and measures the result.
//!
//! | module | contents |
//! |---|---|
//! | `together` | runs the loads of a combined scenario at the same time |
//! | `coordinator` | the calling thread: starts and ends the phases, collects the results |
//! | `threads`, `command` | the load threads, and the messages to and from them |
//! | `worker` | a load thread: an epoll loop over its connections |
//! | `client` | a connection together with its role |
//! | `publisher`, `subscriber`, `churn` | the roles |
//! | `slow` | slow subscribers, on a thread of their own |
//! | `requests` | core requests that are waiting for a response |
//! | `connection` | a socket, its protocol driver and its buffers |
//! | `pipe` | a socket, with or without TLS |
//! | `websocket` | WebSocket framing |
//! | `socket` | server addresses, and TCP and Unix sockets |
//! | `preflight` | checks before a run |
//! | `connect`, `handshake`, `reconnect` | connecting and reconnecting |
//! | `single` | one connection outside the load threads |
//! | `fleet` | many connections outside the load threads |
//! | `propagation` | waits for subscriptions to propagate through a cluster |
//! | `frames` | pre-rendered publish operations |
//! | `envelope` | the headers and reply subjects of one-way messages |
//! | `subject_digest` | verifies the subjects of messages |
//! | `jetstream` | streams: their acks, and verification of their contents |
//! | `counters`, `recorder` | the counters of a thread, and the timeline of all threads |
//! | `summary`, `verdict` | the combined results of all threads |
//! | `pacing` | the schedule for a rate, and the timer |
//! | `plan` | the number of threads, and their connections |
//! | `cores` | the cores of the threads |
//! | `cost` | the CPU time of the generator |
//!
//! A run has three phases: connect and subscribe, warm-up, measurement. The last two end when all
//! messages are delivered, or when none has arrived for a while. So the measurement includes all of
//! its own messages and none from the warm-up.

mod churn;
mod client;
mod command;
mod connect;
mod connection;
mod coordinator;
mod cores;
mod cost;
mod counters;
mod envelope;
mod error;
mod fleet;
mod frames;
mod handshake;
pub(crate) mod jetstream;
mod pacing;
mod pipe;
mod plan;
mod preflight;
pub(crate) mod propagation;
mod publisher;
mod reconnect;
mod recorder;
mod requests;
mod single;
mod slow;
mod socket;
mod subject_digest;
mod subscriber;
mod summary;
mod threads;
mod together;
mod verdict;
mod websocket;
mod worker;

use serde::{Deserialize, Serialize};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

pub use cores::{server_cores, spare_cores};
pub use error::LoadError;
pub(crate) use fleet::{Fleet, FleetMember};
pub(crate) use pacing::{Clock, Timer};
pub use pipe::Tls;
pub(crate) use plan::thread_count;
pub(crate) use preflight::raise_file_limit;
pub(crate) use single::SingleClient;
pub use socket::Address;
pub(crate) use summary::{traffic, verify_split_run};
pub(crate) use threads::random_tag;
pub use together::run_all;

pub use crate::latency::Histograms;
use crate::record::{GeneratorCost, Part, SlowSubscriber, Stored, Traffic, Verdict};
use crate::scenario::{API_PREFIX, INBOX_PREFIX, Scenario};
use crate::timeline::{Counts, Interval};
use crate::wire::mqtt::Mqtt;
use crate::wire::nats::Nats;
use crate::wire::resp::Resp;
use crate::wire::resp_streams::RespStreams;
pub use crate::wire::{Credentials, Protocol, Signer};

/// The server to load.
#[derive(Debug, Clone)]
pub struct Target {
    pub address: Address,
    pub protocol: Protocol,
    pub credentials: Credentials,
    /// `None` for plaintext.
    pub tls: Option<Tls>,
    /// Whether the protocol is carried over a WebSocket.
    pub is_websocket: bool,
    /// Host and path for the WebSocket's upgrade request. By default, the address and `/`.
    pub websocket_url: Option<WebSocketUrl>,
    /// Prefix of the reply subjects that this user may subscribe to.
    pub inbox_prefix: String,
    /// Prefix of the JetStream API, which selects a domain or an imported API.
    pub api_prefix: String,
    /// The other servers of its cluster. If there are any, only the publishers connect to this
    /// server, so each message crosses a route.
    pub peers: Vec<Target>,
    /// Explicit placement. If not empty, publisher `i` and subscriber `i` connect to the servers of
    /// pair `i` (modulo the length). The `peers` may then also be other accounts or ports of the
    /// same server. Either all publishers are leaf nodes, or none.
    pub pairs: Vec<Pair>,
}

/// The parts of a URL that an HTTP proxy routes by.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSocketUrl {
    pub host: String,
    pub path: String,
}

/// The servers that a publisher and its subscriber connect to, as indexes into [`Target::servers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    pub from: usize,
    pub to: usize,
}

impl Target {
    /// A single server without TLS or a login.
    pub fn new(address: Address, protocol: Protocol) -> Target {
        Target {
            address,
            protocol,
            credentials: Credentials::default(),
            tls: None,
            is_websocket: false,
            websocket_url: None,
            inbox_prefix: INBOX_PREFIX.to_owned(),
            api_prefix: API_PREFIX.to_owned(),
            peers: Vec::new(),
            pairs: Vec::new(),
        }
    }

    /// This server without the others.
    fn without_cluster(&self) -> Target {
        Target {
            peers: Vec::new(),
            pairs: Vec::new(),
            ..self.clone()
        }
    }

    /// Applies a scenario's inbox prefix to all servers. If the scenario has the default prefix,
    /// the target keeps its own.
    fn with_inbox_prefix(&self, prefix: &str) -> Target {
        let mut target = self.clone();
        if prefix != INBOX_PREFIX {
            prefix.clone_into(&mut target.inbox_prefix);
            let peers = self.peers.iter();
            target.peers = peers
                .map(|server| server.with_inbox_prefix(prefix))
                .collect();
        }
        target
    }

    /// The target for a cluster of these servers. `None` without servers.
    pub fn from_servers(servers: impl IntoIterator<Item = Target>) -> Option<Target> {
        let mut servers = servers.into_iter();
        let first = servers.next()?;
        Some(Target {
            peers: servers.collect(),
            ..first
        })
    }

    /// This server, then the others.
    pub fn servers(&self) -> impl Iterator<Item = &Target> {
        std::iter::once(self).chain(&self.peers)
    }

    /// The pair of the publisher and the subscriber with this number.
    fn pair(&self, number: u32) -> Option<Pair> {
        Some(self.pairs[(number as usize).checked_rem(self.pairs.len())?])
    }

    /// The server at this position of [`servers`](Self::servers).
    fn server(&self, position: usize) -> &Target {
        match position {
            0 => self,
            _ => &self.peers[position - 1],
        }
    }
}

/// Settings of the generator, which depend on the machine and not on the scenario.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Number of load threads. Defaults to half of the CPUs, or as many as `connections_per_thread`
    /// requires.
    pub threads: Option<u32>,
    pub connections_per_thread: Option<u32>,
    /// The core of each load thread, reused cyclically if there are too few. If empty, threads are
    /// not pinned. A thread with a dedicated core spins for the last microseconds before a message
    /// is due.
    pub pin: Vec<usize>,
    /// The number of threads that other loads of the same run have on the cores of `pin`.
    pub other_threads: u32,
    /// Distribute all clients evenly over the servers, as client libraries do.
    pub is_spread: bool,
    /// Run even if an existing stream stores messages on the chosen subjects.
    pub may_fill_streams: bool,
    /// How long a client tries to reconnect. With `None`, a broken connection fails the run, which
    /// suits a server that the generator has started.
    pub reconnect_timeout: Option<Duration>,
    /// How long a publish or request waits for its reply before it counts as timed out.
    pub timeout: Duration,
    /// When the warm-up starts. Several processes use it to run at the same time.
    pub start_at: Option<SystemTime>,
    /// Run only these clients. Another process with the same `start_at` runs the others.
    pub role: Option<Role>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            threads: None,
            connections_per_thread: None,
            pin: Vec::new(),
            other_threads: 0,
            is_spread: false,
            may_fill_streams: false,
            reconnect_timeout: None,
            // The default of the official clients for JetStream requests.
            timeout: Duration::from_secs(5),
            start_at: None,
            role: None,
        }
    }
}

/// The clients of one process, if a run is split over two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Publishers,
    Subscribers,
}

/// Receives progress events of a run, on the thread that called [`run`].
pub trait Observer {
    /// Called when all clients have subscribed, before the warm-up.
    fn on_connected(&mut self) {}
    /// Called after all warm-up messages are delivered, and before the first measured message is
    /// sent.
    fn on_measurement_start(&mut self);
    /// Called at the start of each phase, and after each interval.
    fn progress(&mut self, progress: Progress<'_>);
    /// Called when the last measured delivery has arrived, or the wait for it has timed out.
    fn on_measurement_end(&mut self);
}

/// The state of a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Progress<'a> {
    pub phase: Phase,
    /// The counts of this phase so far.
    pub totals: Counts,
    /// The interval that has just ended. `None` at the start of a phase.
    pub interval: Option<&'a Interval>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Connecting,
    WarmUp,
    Measuring,
    /// Everything is published, and the last deliveries are arriving.
    Draining,
}

/// The results of a run.
#[derive(Debug, Clone)]
pub struct Measurement {
    /// Such as `nats-server 2.15.1`.
    pub server_version: String,
    /// The number of servers that the server advertises, including itself.
    pub cluster_size: usize,
    /// When the measurement began.
    pub started_at: SystemTime,
    /// Why the run ended early or could not be verified.
    pub aborted: Option<String>,
    /// Whether `stop` ended the run. Messages that were still in flight then do not count as lost.
    pub interrupted: bool,
    /// From the first measured publish to the last measured delivery.
    pub measured_s: f64,
    pub published: Traffic,
    /// Deliveries to subscribers. For requests, the replies.
    pub delivered: Traffic,
    /// Present if the scenario records latency and a message was delivered.
    pub latency: Option<Histograms>,
    pub timeline: Vec<Interval>,
    pub warm_up: Counts,
    pub verdict: Verdict,
    /// Message counts from reading the streams back after the run.
    pub stored: Option<Stored>,
    /// The data needed to merge this result with that of the other process. Present only with
    /// [`Settings::role`].
    pub part: Option<Part>,
    pub slow_subscribers: Vec<SlowSubscriber>,
    pub generator: GeneratorCost,
    pub warnings: Vec<String>,
}

/// Runs a valid scenario with a single load against a server. Setting `stop` ends the run early,
/// with the results so far.
///
/// Lost messages are reported in the verdict, not as an error. An error means that no run took
/// place.
pub fn run(
    scenario: &Scenario,
    target: &Target,
    settings: &Settings,
    observer: &mut dyn Observer,
    stop: &AtomicBool,
) -> Result<Measurement, LoadError> {
    assert!(!scenario.is_combined(), "several loads need `run_all`");

    match target.protocol {
        Protocol::Nats => coordinator::run::<Nats>(scenario, target, settings, observer, stop),
        Protocol::Resp if scenario.jetstream.is_some() => {
            coordinator::run::<RespStreams>(scenario, target, settings, observer, stop)
        }
        Protocol::Resp => coordinator::run::<Resp>(scenario, target, settings, observer, stop),
        Protocol::Mqtt => coordinator::run::<Mqtt>(scenario, target, settings, observer, stop),
    }
}
