//! The server in a cluster: its route port, the thread that makes links, and what clients learn of
//! the other servers. *Control path*, on the main thread.
//!
//! A new topology takes the way of a reload, so the shards and the monitor have one source for
//! `INFO`. Changes that come meanwhile wait, and the last one counts.

use super::listening::TlsBlocks;
use super::process_files::addresses;
use super::{Broker, Message, process};
use crate::peering::{self, Peering, Survey};
use crate::runtime::listener;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use trunkline_configuration::base::go_text::go_error;
use trunkline_configuration::base::ids::ClientNumber;
use trunkline_configuration::base::log::Level;
use trunkline_configuration::config::listening_host;
use trunkline_configuration::config::{Cluster, HostPort, Options, Placement, host_port};
use trunkline_protocols::protocol::info::Topology;
use trunkline_protocols::protocol::route::greeting::{ROUTE_PROTOCOL, RouteInfo, Rules};
use trunkline_protocols::wire::tls::Connector;
use trunkline_routing::cluster::{self, LinkNews};

/// How long clients wait with `accept_clients_after: synced`.
const SYNC_WITHIN: Duration = Duration::from_secs(5);

/// The open route port.
#[derive(Debug)]
pub(super) struct RoutePort {
    socket: OwnedFd,
    pub(super) address: SocketAddr,
}

/// What the supervisor has of the cluster.
#[derive(Debug)]
pub(super) struct InCluster {
    pub(super) peering: Peering,
    pub(super) address: SocketAddr,
    /// For new links, once the shards have the configuration that it belongs to.
    pub(super) tls: Option<Arc<Connector>>,
    /// What the shards do not know yet.
    next_topology: Option<Topology>,
}

impl RoutePort {
    /// `None` if the server is in no cluster.
    ///
    /// # Errors
    /// nats-server's text for the log.
    pub(super) fn open(options: &Options) -> Result<Option<RoutePort>, String> {
        let Some(cluster) = &options.cluster else {
            return Ok(None);
        };
        let (socket, address) = listener::open(&cluster.host, cluster.port).map_err(|error| {
            let (port, why) = (cluster.port, go_error(&error));
            let wanted = host_port(&cluster.host, port);
            format!("Error listening on router port: {port} - listen tcp {wanted}: bind: {why}")
        })?;
        Ok(Some(RoutePort { socket, address }))
    }
}

/// The cluster as clients see it before there is another server.
pub(super) fn first_topology(options: &Options) -> Result<Topology, String> {
    let Some(cluster) = &options.cluster else {
        return Ok(Topology {
            cluster: options
                .cluster_name_without_port
                .clone()
                .unwrap_or_default(),
            ..Topology::default()
        });
    };
    let generated = process::secrets()?.name();
    Ok(Topology {
        is_dynamic: cluster.name.is_none(),
        cluster: cluster.name.clone().unwrap_or(generated),
        ..Topology::default()
    })
}

impl Broker<'_> {
    /// Starts the thread that makes links. Returns when clients may come.
    pub(super) fn join_cluster(
        &mut self,
        port: RoutePort,
        tls: &TlsBlocks,
        news: UnboundedReceiver<(ClientNumber, LinkNews)>,
        sender: Sender<Message>,
    ) -> Result<(), String> {
        let RoutePort { socket, address } = port;
        let Some(setup) = self.cluster_setup(address, tls.cluster.clone()) else {
            return Ok(());
        };
        let (own, awaits_sync) = (&setup.cluster.own, setup.cluster.options.awaits_sync);
        self.info(format!("Cluster name is {}", own.cluster));
        if own.cluster_dynamic {
            let text = "Cluster name was dynamically generated, consider setting one";
            self.log(Level::Warn, text);
        }
        let shown = host_port(listening_host(&setup.cluster.options.host), address.port());
        self.info(format!("Listening for route connections on {shown}"));
        let dependencies = peering::Dependencies {
            socket,
            bells: self.bells.clone(),
            clock: self.clock,
            logger: self.logger.clone(),
            news,
            seed: process::secrets()?.next_u64(),
        };
        // The main thread reads no more messages when the server stops.
        let changed = move |survey| drop(sender.send(Message::Cluster(survey)));
        let peering = Peering::start(setup, dependencies, changed);
        self.cluster = Some(InCluster {
            peering: peering.map_err(|error| format!("Could not start a thread: {error}"))?,
            address,
            tls: tls.cluster.clone(),
            next_topology: None,
        });
        if awaits_sync && !self.await_sync() {
            let text = "Clients are accepted before all routes have brought their subscriptions";
            self.log(Level::Warn, text);
        }
        Ok(())
    }

    /// Waits until the cluster is synced, and returns whether it is. All messages are kept.
    fn await_sync(&mut self) -> bool {
        let end = self.clock.now().after(SYNC_WITHIN);
        while let Ok(message) = self.messages.recv_timeout(end.since(self.clock.now())) {
            let is_synced = matches!(&message, Message::Cluster((_, status)) if status.is_synced);
            self.kept.push_back(message);
            if is_synced {
                return true;
            }
        }
        false
    }

    /// The cluster has changed.
    pub(super) fn hear_of_cluster(&mut self, (topology, status): Survey) {
        if let Some(monitor) = &self.monitor {
            monitor.tell_mesh(status);
        }
        if let Some(cluster) = &mut self.cluster {
            cluster.next_topology = Some(topology);
        }
    }

    /// Brings a new topology to the shards, unless they are busy with other settings.
    pub(super) fn advance_topology(&mut self) {
        let cluster = self.cluster.as_mut().filter(|_| self.reloading.is_none());
        let next = cluster.and_then(|cluster| cluster.next_topology.take());
        let settings = &self.running.settings;
        let Some(topology) = next.filter(|next| *next != *settings.info.topology) else {
            return;
        };
        match settings.with_topology(topology) {
            Ok(next) => self.distribute_settings(next, Vec::new()),
            Err(error) => self.log(Level::Error, error.to_string()),
        }
    }

    /// A new configuration holds on all shards: now the other servers may learn of it.
    pub(super) fn reload_cluster(&self) {
        if let Some(cluster) = &self.cluster
            && let Some(setup) = self.cluster_setup(cluster.address, cluster.tls.clone())
        {
            cluster.peering.reload(setup);
        }
    }

    fn cluster_setup(
        &self,
        address: SocketAddr,
        tls: Option<Arc<Connector>>,
    ) -> Option<peering::Setup> {
        let settings = &self.running.settings;
        let options = settings.options.cluster.clone()?;
        let system = settings
            .system
            .map(|id| settings.accounts.name(id).to_owned());
        let system = system.filter(|name| !options.accounts.contains(name));
        let cluster = cluster::Setup {
            own: self.route_info(&options, address),
            pinned: system.into_iter().chain(options.accounts.clone()).collect(),
            // Under light load all clients are on the first shard, and no other one is woken.
            shards: match settings.options.placement {
                Placement::Pack => 1,
                Placement::Spread => u8::try_from(self.bells.shards()).unwrap_or(1),
            },
            options,
        };
        Some(peering::Setup { cluster, tls })
    }

    /// What this server tells other servers of itself.
    fn route_info(&self, cluster: &Cluster, address: SocketAddr) -> RouteInfo {
        let (info, options) = (&self.running.settings.info, &self.running.settings.options);
        let advertised = cluster.advertise.as_ref();
        let host = advertised.map_or_else(
            || listening_host(&cluster.host).to_owned(),
            |at| at.host.clone(),
        );
        let port = advertised
            .and_then(|at| at.port)
            .unwrap_or_else(|| address.port());
        let url = advertised.map(|_| format!("nats-route://{}/", host_port(&host, port)));
        let websocket = options.websocket.as_ref();
        let websocket = websocket.and_then(|websocket| websocket.advertise.as_ref());
        let permissions = cluster.permissions.as_ref();
        RouteInfo {
            server_id: info.server_id.clone(),
            server_name: info.server_name.clone(),
            version: info.version.clone(),
            trunkline: info.trunkline.clone(),
            proto: ROUTE_PROTOCOL,
            go: info.go.clone(),
            host,
            port,
            headers: info.headers,
            auth_required: cluster.login.is_some(),
            tls_required: cluster.tls.is_some(),
            tls_verify: cluster.tls.is_some(),
            max_payload: i64::from(options.max_payload),
            ip: url.unwrap_or_default(),
            cluster: info.topology.cluster.clone(),
            cluster_dynamic: info.topology.is_dynamic,
            connect_urls: urls(
                options.client_advertise.as_ref(),
                self.listeners.client_address(),
            ),
            ws_connect_urls: urls(websocket, self.listeners.websocket_address()),
            compression: cluster.compression.name().to_owned(),
            import: permissions.and_then(|both| Rules::of(&both.publish)),
            export: permissions.and_then(|both| Rules::of(&both.subscribe)),
            lnoc: true,
            lnocu: true,
            route_pool_size: i64::from(cluster.pool_size),
            ..RouteInfo::default()
        }
    }
}

/// Where clients reach a listener, as `host:port`. Clients on other machines cannot use a loopback
/// address, so a listener on all addresses leaves these out.
fn urls(advertised: Option<&HostPort>, listening: Option<SocketAddr>) -> Vec<String> {
    let Some(listening) = listening else {
        return Vec::new();
    };
    if let Some(HostPort { host, port }) = advertised {
        return vec![host_port(host, port.unwrap_or(listening.port()))];
    }
    let is_useful = |one: &SocketAddr| !listening.ip().is_unspecified() || !one.ip().is_loopback();
    let useful = addresses(listening).filter(is_useful);
    useful.map(|address| address.to_string()).collect()
}
