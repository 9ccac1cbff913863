//! The load engine: it runs a scenario against a server, and measures.
//!
//! | module | what is in it |
//! |---|---|
//! | `coordinator` | the calling thread: begins and ends the phases, collects the results |
//! | `threads`, `command` | the load threads, and the messages to and from them |
//! | `worker` | a load thread: an epoll loop over its connections |
//! | `client` | a connection in its role |
//! | `publisher`, `subscriber`, `churn` | the roles |
//! | `connection` | a socket, its protocol driver and its buffers |
//! | `pipe` | a socket, with or without TLS |
//! | `websocket` | frames of a WebSocket |
//! | `socket` | the address of a server, and sockets of TCP and Unix |
//! | `connect` | opens connections |
//! | `single` | one connection outside of the load threads |
//! | `fleet` | many connections outside of the load threads |
//! | `propagation` | waits until the servers of a cluster know each other's subscriptions |
//! | `frames` | rendered publish operations |
//! | `envelope` | the headers and reply subjects of one-way messages |
//! | `jetstream` | streams: their answers, and what they have stored |
//! | `counters` | the counters of a thread |
//! | `summary`, `verdict` | the results of all threads together |
//! | `pacing` | the schedule for a rate, and the timer |
//! | `plan` | the number of threads, and their connections |
//! | `cores` | the cores of the threads |
//! | `cost` | the processor time of the generator |
//!
//! A run has three phases: connect and subscribe, warm-up, measurement. The last two end when all
//! messages are delivered, or when none has arrived for a while. So the measurement has no messages
//! of the warm-up, and all of its own.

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
pub(crate) mod jetstream;
mod pacing;
mod pipe;
mod plan;
pub(crate) mod propagation;
mod publisher;
mod single;
mod socket;
mod subscriber;
mod summary;
mod threads;
mod verdict;
mod websocket;
mod worker;

use std::sync::atomic::AtomicBool;

pub(crate) use coordinator::allow_files;
pub use cores::spare_cores;
pub use error::LoadError;
pub(crate) use fleet::Fleet;
pub(crate) use pacing::{Clock, Timer};
pub use pipe::Tls;
pub(crate) use single::SingleClient;
pub use socket::Address;
pub(crate) use threads::tag;

pub use crate::latency::Histograms;
use crate::record::{GeneratorCost, Traffic, Verdict};
use crate::scenario::Scenario;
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
    /// `None`: without TLS.
    pub tls: Option<Tls>,
    /// The protocol travels in a WebSocket.
    pub is_websocket: bool,
    /// The other servers of its cluster. If there are any, only the publishers connect to this
    /// server, so each message crosses a route.
    pub others: Vec<Target>,
    /// If there are any, publisher `i` and subscriber `i` connect as pair `i` says, in turn. Then
    /// the `others` may also be other accounts or ports of one server. Either all publishers are
    /// leaf nodes, or none.
    pub pairs: Vec<Pair>,
}

/// Where a publisher and its subscriber connect, as positions in [`Target::servers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    pub from: usize,
    pub to: usize,
}

impl Target {
    /// The target for a cluster of these servers. `None` without servers.
    pub fn of_cluster(servers: impl IntoIterator<Item = Target>) -> Option<Target> {
        let mut servers = servers.into_iter();
        let first = servers.next()?;
        Some(Target {
            others: servers.collect(),
            ..first
        })
    }

    /// This server, then the others.
    pub fn servers(&self) -> impl Iterator<Item = &Target> {
        std::iter::once(self).chain(&self.others)
    }

    /// The pair of the publisher and the subscriber with this number.
    fn pair(&self, number: u32) -> Option<Pair> {
        Some(self.pairs[(number as usize).checked_rem(self.pairs.len())?])
    }

    /// The server at this position of [`servers`](Self::servers).
    fn server(&self, position: usize) -> &Target {
        match position {
            0 => self,
            _ => &self.others[position - 1],
        }
    }
}

/// Settings of the generator, which depend on the machine and not on the scenario.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Load threads. By default half of the processors, or as many as `connections_per_thread`
    /// needs.
    pub threads: Option<u32>,
    pub connections_per_thread: Option<u32>,
    /// The core of each load thread; if there are too few, they are used in turn. Without any, the
    /// kernel selects cores. A thread with a core of its own spins for the last microseconds before
    /// a message is due.
    pub pin: Vec<usize>,
}

/// Watches a run, on the thread that called [`run`].
pub trait Observer {
    /// All messages of the warm-up are delivered, and no measured one is sent yet.
    fn measuring_begins(&mut self);
    fn progress(&mut self, progress: Progress);
    /// The last measured delivery has arrived, or has not come for a while.
    fn measuring_ends(&mut self);
}

/// The state of a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Progress {
    pub phase: Phase,
    /// Since the phase began.
    pub elapsed_s: f64,
    /// In this phase.
    pub published: u64,
    pub delivered: u64,
    /// Since the last call of the observer.
    pub published_per_s: f64,
    pub delivered_per_s: f64,
    /// The corrected latency so far, if it is recorded.
    pub p99_ns: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Connections are being opened. `published` and `delivered` are zero.
    Connecting,
    WarmUp,
    Measuring,
    /// Everything is published, and the last deliveries arrive.
    Draining,
}

/// The results of a run.
#[derive(Debug, Clone)]
pub struct Measurement {
    /// Such as `nats-server 2.15.1`.
    pub server_version: String,
    /// Ended by `stop`. Messages that were still on their way do not count as lost.
    pub interrupted: bool,
    /// From the first measured publish to the last measured delivery.
    pub measured_s: f64,
    pub published: Traffic,
    /// Deliveries to subscribers. For requests, the replies.
    pub delivered: Traffic,
    /// If the scenario records it, and a message was delivered.
    pub latency: Option<Histograms>,
    pub verdict: Verdict,
    pub generator: GeneratorCost,
    pub warnings: Vec<String>,
}

/// Runs a scenario, which must be valid, against a server. `stop` ends the run, with the results so
/// far.
///
/// Lost messages are no error: the verdict reports them. An error means that there was no run.
pub fn run(
    scenario: &Scenario,
    target: &Target,
    settings: &Settings,
    observer: &mut dyn Observer,
    stop: &AtomicBool,
) -> Result<Measurement, LoadError> {
    match target.protocol {
        Protocol::Nats => coordinator::run::<Nats>(scenario, target, settings, observer, stop),
        Protocol::Resp if scenario.jetstream.is_some() => {
            coordinator::run::<RespStreams>(scenario, target, settings, observer, stop)
        }
        Protocol::Resp => coordinator::run::<Resp>(scenario, target, settings, observer, stop),
        Protocol::Mqtt => coordinator::run::<Mqtt>(scenario, target, settings, observer, stop),
    }
}
