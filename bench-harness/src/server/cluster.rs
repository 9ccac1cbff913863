//! Starts several servers of one kind as a cluster, and waits until messages flow between all of
//! them.
//!
//! - With routes, a cluster of one is a plain server, started without route arguments.
//! - Each server is given only the first server, the seed, and discovers the others from it. With a
//!   full list, the early servers would redial during the measurement.
//! - With JetStream, each server gets the full list, because the list's length determines the
//!   number of votes in the first election. The cluster is ready when it can create a replicated
//!   stream.
//! - Servers with a [`Topology`] other than routes also count as a cluster. A single server with
//!   leaf node topology is a hub.

use super::monitor;
use super::port::free_port;
use super::{RunningServer, Server, StartError, Topology};
use crate::load::jetstream::replicas;
use crate::load::{Credentials, LoadError, Target, propagation, random_tag};
use crate::record::ServerIdentity;
use crate::scenario::quantity::{Parsed, Seconds};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// A set of running servers. Dropping the cluster stops them.
#[derive(Debug)]
pub struct Cluster {
    /// At least one. The first is the seed.
    pub servers: Vec<RunningServer>,
    pub target: Target,
    name: String,
    topology: Topology,
    /// In the order of the servers. Empty for a plain server.
    members: Vec<Member>,
}

impl Cluster {
    /// Starts `size` instances of the server that `server` describes. They all share `cores`.
    pub fn start(
        server: &Server,
        size: u16,
        cores: &[usize],
        credentials: &Credentials,
        stop: &AtomicBool,
    ) -> Result<Cluster, StartError> {
        server.check(size).map_err(StartError::Program)?;
        let is_standalone = size == 1 && server.topology.is_routes();
        // A standalone server has no members.
        let members = (1..=size).filter(|_| !is_standalone).map(Member::new);
        let members = members.collect::<io::Result<Vec<_>>>();
        let members = members.map_err(|error| StartError::Io {
            name: server.name.clone(),
            error,
        })?;
        let start = |member| RunningServer::start(&server.as_member(member, &members), cores);
        let servers = match server.topology {
            _ if is_standalone => vec![RunningServer::start(server, cores)?],
            Topology::Routes => members.iter().map(start).collect::<Result<_, _>>()?,
            // The other servers dial the last one, so start in reverse order: a failed dial is
            // retried only after a second.
            Topology::Leaf | Topology::Gateway => {
                let servers: Result<Vec<_>, _> = members.iter().rev().map(start).collect();
                servers?.into_iter().rev().collect()
            }
        };
        let targets = servers.iter().map(|running| running.target(credentials));
        let cluster = Cluster {
            target: Target::from_servers(targets).expect("a server was started"),
            servers,
            name: server.name.clone(),
            topology: server.topology,
            members,
        };
        let Parsed(Seconds(timeout_s)) = server.ready.within;
        let timeout = Duration::try_from_secs_f64(timeout_s).unwrap_or_default();
        let mut ready = propagation::wait(&cluster.target, &random_tag(), timeout, stop);
        if server.has_jetstream {
            ready = ready.and_then(|()| cluster.wait_for_jetstream(stop));
        }
        match ready {
            Ok(()) => Ok(cluster),
            Err(error) => Err(StartError::NoCluster {
                name: server.name.clone(),
                error: Box::new(error),
                log: cluster.log(),
            }),
        }
    }

    /// Waits until the cluster can create a replicated stream. All servers must be running.
    pub(crate) fn wait_for_jetstream(&self, stop: &AtomicBool) -> Result<(), LoadError> {
        if self.members.is_empty() {
            Ok(())
        } else {
            replicas::wait_for_placement(&self.target, JETSTREAM_TIMEOUT, stop)
        }
    }

    /// Returns the index of the server that the JetStream API calls `name`.
    pub(crate) fn position_of(&self, name: &str) -> Result<usize, String> {
        let position = self.members.iter().position(|member| member.name == name);
        position.ok_or_else(|| {
            format!("no server is named {name}: the `replicated` arguments must use {{name}}")
        })
    }

    /// Returns the number of messages in the server's local replicas, over all streams.
    pub(crate) fn message_count(&self, position: usize) -> io::Result<u64> {
        monitor::stored_messages(self.members[position].monitor_port)
    }

    /// Returns the address on which the server accepts other servers.
    pub(crate) fn link_address(&self, position: usize) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.members[position].link_port).into()
    }

    /// Kills these servers at the same moment.
    pub(crate) fn kill(&mut self, positions: &[usize]) {
        for &position in positions {
            self.servers[position].send_kill();
        }
        // All servers have been signalled. Now wait for each to exit.
        for &position in positions {
            self.servers[position].kill();
        }
    }

    pub fn identity(&self) -> ServerIdentity {
        ServerIdentity {
            topology: self.topology,
            ..ServerIdentity::new(&self.name, &self.target, self.servers[0].command.clone())
        }
    }

    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().map(RunningServer::pid).collect()
    }

    /// The first and the last lines of each server's output.
    pub fn log(&self) -> String {
        let logs = self.servers.iter().map(RunningServer::log);
        let logs: Vec<String> = logs.filter(|log| !log.is_empty()).collect();
        logs.join("\n\n")
    }
}

/// The name and ports of one cluster member.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) name: String,
    /// For routes, leaf nodes or gateways.
    pub(super) link_port: u16,
    pub(super) monitor_port: u16,
}

impl Member {
    fn new(number: u16) -> io::Result<Member> {
        Ok(Member {
            name: format!("bench-{number}"),
            link_port: free_port()?,
            monitor_port: free_port()?,
        })
    }
}

/// Timeout for JetStream to become ready. The first election may need retries, and the machine may
/// be busy.
const JETSTREAM_TIMEOUT: Duration = Duration::from_secs(60);
