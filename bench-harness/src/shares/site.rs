//! The running servers of one load, and how its connections reach them.
//!
//! The peers of the server under test are real servers with one shard each. Leaf nodes are
//! simulated by connections of the load generator.

use super::BASELINE;
use super::config::{ConfigFiles, ExtraConfig, user};
use super::loads::{ACCOUNTS, Load};
use crate::load::{Address, Credentials, Protocol, Target};
use crate::server::table::TRUNKLINE;
use crate::server::{RunningServer, Server, free_port};
use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

/// How to start the servers of a [`Site`].
#[derive(Debug)]
pub(crate) struct SiteOptions<'a> {
    /// Trunkline's number of shards, and its placement. `None` keeps the default.
    pub(crate) shards: Option<u8>,
    pub(crate) placement: Option<&'a str>,
    pub(crate) extra_configs: &'a [ExtraConfig],
    /// The cores to pin all servers to. If empty, they are not pinned.
    pub(crate) cores: &'a [usize],
}

/// The servers of one load. Dropping a `Site` kills them, because a clean shutdown can take longer
/// than the load.
#[derive(Debug)]
pub(crate) struct Site {
    servers: Vec<RunningServer>,
    pub(crate) target: Target,
    /// The processes under test.
    pub(crate) pids: Vec<u32>,
}

impl Site {
    /// Returns once each server accepts clients. Their links may not be up yet.
    pub(crate) fn start(
        options: &SiteOptions<'_>,
        load: Load,
        server: &Server,
    ) -> Result<Site, Box<dyn Error>> {
        let ports = (0..load.server_count()).map(|_| free_port());
        let ports = ports.collect::<Result<Vec<_>, _>>()?;
        let files = ConfigFiles {
            load,
            server: &server.name,
            shards: options.shards.unwrap_or(1),
            has_session_stores: is_trunkline(server) && server.name != BASELINE,
            ports: &ports,
            extra_configs: options.extra_configs,
        };
        let start = |position| {
            let mut member = server.clone();
            member.command.extend(server.linked.iter().cloned());
            member.config += &files.text(position);
            member.tls = load == Load::TlsReconnect;
            if is_trunkline(server)
                && let Some(shards) = options.shards
            {
                let is_measured = position < load.measured_servers();
                let shard_count = if is_measured { shards } else { 1 }.to_string();
                member.command.extend(["--shards".to_owned(), shard_count]);
            }
            if is_trunkline(server)
                && let Some(placement) = options.placement
            {
                member
                    .command
                    .extend(["--placement", placement].map(str::to_owned));
            }
            RunningServer::start(&member, options.cores)
        };
        let servers = (0..load.server_count())
            .map(start)
            .collect::<Result<Vec<_>, _>>()?;
        let target = Target::from_servers(endpoints(load, &servers, ports[0]));
        Ok(Site {
            target: Target {
                pairs: load.pairs(),
                ..target.expect("a server was started")
            },
            pids: servers[..load.measured_servers()]
                .iter()
                .map(RunningServer::pid)
                .collect(),
            servers,
        })
    }

    /// Stops all servers with SIGSTOP.
    pub(crate) fn pause(&self) -> io::Result<()> {
        self.servers.iter().try_for_each(RunningServer::pause)
    }

    pub(crate) fn resume(&self) {
        self.servers.iter().for_each(RunningServer::resume);
    }

    /// The first and the last lines of the output of the servers under test.
    pub(crate) fn log(&self) -> String {
        let logs = self.servers[..self.pids.len()]
            .iter()
            .map(RunningServer::log);
        logs.collect::<Vec<_>>().join("\n\n")
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.servers.iter_mut().for_each(RunningServer::kill);
    }
}

/// Whether the server's program is a build of Trunkline.
fn is_trunkline(server: &Server) -> bool {
    let program = Path::new(&server.command[0]).file_name();
    program.is_some_and(|name| name.to_string_lossy().starts_with(TRUNKLINE))
}

/// Returns the endpoints that [`Load::pairs`] refers to. `port` is the first server's leaf node or
/// MQTT port.
fn endpoints(load: Load, servers: &[RunningServer], port: u16) -> Vec<Target> {
    let all_targets = |credentials: Credentials| {
        servers
            .iter()
            .map(move |server| server.target(&credentials))
    };
    let client = servers[0].target(&Credentials::default());
    let mut link_target = Target {
        address: Address::Tcp((Ipv4Addr::LOCALHOST, port).into()),
        ..client.clone()
    };
    match load {
        Load::LeavesToClients | Load::ClientsToLeaves | Load::LeavesToLeaves => {
            link_target.credentials.is_leaf = true;
            vec![client, link_target]
        }
        Load::MqttClean | Load::MqttPersistent => {
            link_target.protocol = Protocol::Mqtt;
            vec![link_target]
        }
        Load::RouteAccounts | Load::GatewayAccounts => {
            let login = |account| Credentials {
                user: Some(user(account)),
                password: Some(user(account)),
                ..Credentials::default()
            };
            (0..ACCOUNTS).map(login).flat_map(all_targets).collect()
        }
        Load::Pairs
        | Load::Streams
        | Load::RoutePeers
        | Load::GatewayPeers
        | Load::TlsReconnect => all_targets(Credentials::default()).collect(),
    }
}
