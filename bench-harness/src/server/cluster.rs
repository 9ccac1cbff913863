//! Starts several servers of one kind as a cluster, and waits until each has a route to each other.
//!
//! - A cluster of one is a plain server, without the arguments for routes.
//! - Each server knows only the first one, the seed, and learns the others from it. With a list of
//!   all servers, the early ones would dial again during the measurement.

use super::port::free_port;
use super::{Server, StartError, Started};
use crate::load::{Credentials, Target, propagation, tag};
use crate::record::ServerIdentity;
use crate::scenario::quantity::{Seconds, Written};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// Running servers. Dropping the cluster ends them.
#[derive(Debug)]
pub struct Cluster {
    /// At least one. The first is the seed.
    pub servers: Vec<Started>,
    pub target: Target,
    name: String,
}

impl Cluster {
    /// Starts `size` servers, which share these cores.
    pub fn start(
        server: &Server,
        size: u16,
        cores: &[usize],
        credentials: &Credentials,
        stop: &AtomicBool,
    ) -> Result<Cluster, StartError> {
        server.check(size).map_err(StartError::Program)?;
        let servers = match size {
            0 | 1 => vec![Started::start(server, cores)?],
            _ => start_with_routes(server, size, cores)?,
        };
        let targets = servers.iter().map(|started| started.target(credentials));
        let cluster = Cluster {
            target: Target::of_cluster(targets).expect("a server was started"),
            servers,
            name: server.name.clone(),
        };
        let Written(Seconds(within_s)) = server.ready.within;
        let within = Duration::try_from_secs_f64(within_s).unwrap_or_default();
        match propagation::wait(&cluster.target, &tag(), within, stop) {
            Ok(()) => Ok(cluster),
            Err(error) => Err(StartError::NoCluster {
                name: server.name.clone(),
                error: Box::new(error),
                log: cluster.log(),
            }),
        }
    }

    pub fn identity(&self) -> ServerIdentity {
        ServerIdentity::new(&self.name, &self.target, self.servers[0].command.clone())
    }

    pub fn pids(&self) -> Vec<u32> {
        self.servers.iter().map(Started::pid).collect()
    }

    /// The first and the last lines of each server's output.
    pub fn log(&self) -> String {
        let logs = self.servers.iter().map(Started::log);
        let logs: Vec<String> = logs.filter(|log| !log.is_empty()).collect();
        logs.join("\n\n")
    }
}

fn start_with_routes(
    server: &Server,
    size: u16,
    cores: &[usize],
) -> Result<Vec<Started>, StartError> {
    let mut seed_port = None;
    let start = |_| {
        let route_port = free_port().map_err(|error| StartError::World {
            name: server.name.clone(),
            error,
        })?;
        let seed_port = *seed_port.get_or_insert(route_port);
        Started::start(&server.with_routes(route_port, seed_port), cores)
    };
    (0..size).map(start).collect()
}
