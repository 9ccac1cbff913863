//! The supervisor's side of clustering: the route and gateway ports, the peering thread (which
//! establishes links to other servers), and the topology that clients see. *Control path*, on the
//! main thread.
//!
//! A new topology is distributed like a reload, so the shards and the monitor have a single source
//! for `INFO`. Changes that arrive in the meantime are deferred, and the latest wins.

use super::peer_info::{self, Ports};
use super::{Broker, Message, process, thread_error};
use crate::peering::{self, Certificates, ClusterSnapshot, Peering};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use trunkline_base::go_text::go_error;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::Level;
use trunkline_configuration::config::{Options, host_port, listening_host};
use trunkline_protocols::protocol::info::{RoutedPeers, Topology};
use trunkline_routing::links::{LinkEvent, MeshStatus};
use trunkline_runtime::listener;

/// Maximum time that clients wait with `accept_clients_after: synced`.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The open ports for routes and gateways.
#[derive(Debug)]
pub(super) struct ServerPorts {
    routes: Option<OpenPort>,
    gateways: Option<OpenPort>,
}

#[derive(Debug)]
struct OpenPort {
    socket: OwnedFd,
    address: SocketAddr,
}

/// The supervisor's state for the links to other servers.
#[derive(Debug)]
pub(super) struct Peers {
    pub(super) ports: Ports,
    /// Certificates for new links, used once the shards have the configuration that they belong to.
    pub(super) tls: Certificates,
    /// `None` until the configuration requires a link.
    pub(super) peering: Option<Peering>,
    /// Resources held for the peering thread until it starts.
    unstarted_resources: Option<PeeringResources>,
    /// A topology that has not been distributed to the shards yet.
    next_topology: Option<Topology>,
}

#[derive(Debug)]
struct PeeringResources {
    sockets: ServerPorts,
    link_events: UnboundedReceiver<(ClientNumber, LinkEvent)>,
    sender: Sender<Message>,
}

impl ServerPorts {
    /// Opens the configured route and gateway ports.
    ///
    /// # Errors
    /// A message for the log, worded as in nats-server.
    pub(super) fn open(options: &Options) -> Result<ServerPorts, String> {
        let open = |kind: &str, host: &str, port: u16| match listener::open(host, port) {
            Ok((socket, address)) => Ok(OpenPort { socket, address }),
            Err(error) => Err(format!(
                "Error listening on {kind} port: {port} - listen tcp {}: bind: {}",
                host_port(host, port),
                go_error(&error)
            )),
        };

        let cluster = options.cluster.as_ref();
        let gateway = options.gateway.as_ref();
        let routes = cluster.map(|config| open("router", &config.host, config.port));
        let gateways = gateway.map(|config| open("gateway", &config.host, config.port));
        Ok(ServerPorts {
            routes: routes.transpose()?,
            gateways: gateways.transpose()?,
        })
    }

    pub(super) fn route_address(&self) -> Option<SocketAddr> {
        self.routes.as_ref().map(|port| port.address)
    }

    pub(super) fn gateway_address(&self) -> Option<SocketAddr> {
        self.gateways.as_ref().map(|port| port.address)
    }
}

impl Peers {
    pub(super) fn new(
        ports: Ports,
        tls: Certificates,
        sockets: ServerPorts,
        link_events: UnboundedReceiver<(ClientNumber, LinkEvent)>,
        sender: Sender<Message>,
    ) -> Peers {
        Peers {
            ports,
            tls,
            peering: None,
            unstarted_resources: Some(PeeringResources {
                sockets,
                link_events,
                sender,
            }),
            next_topology: None,
        }
    }

    /// Adds the ports' addresses, which the peering thread does not know, to `status`.
    pub(super) fn with_addresses(&self, status: MeshStatus) -> MeshStatus {
        MeshStatus {
            leaf_address: self.ports.leafs,
            gateway_address: self.ports.gateways,
            ..status
        }
    }
}

/// The initial topology that clients see, before any other server is known.
pub(super) fn initial_topology(options: &Options, ports: &Ports) -> Result<Topology, String> {
    // `None` means that a cluster name must be generated. A standalone server has an empty name.
    let name = match &options.cluster {
        Some(cluster) => cluster.name.clone(),
        None => Some(
            options
                .cluster_name_without_port
                .clone()
                .unwrap_or_default(),
        ),
    };
    let routes = match &options.cluster {
        Some(cluster) if options.has_replicas() => cluster.routes.as_slice(),
        _ => &[],
    };

    Ok(Topology {
        routed: RoutedPeers {
            unreachable_routes: routes.iter().map(ToString::to_string).collect(),
            ..RoutedPeers::default()
        },
        is_dynamic: name.is_none(),
        cluster: name.unwrap_or(process::secrets()?.next_name()),
        leafnode_urls: peer_info::leaf_urls(options, ports),
        ..Topology::default()
    })
}

impl Broker<'_> {
    /// Starts establishing links. Returns once clients may be accepted.
    pub(super) fn join_cluster(&mut self) -> Result<(), String> {
        self.announce_ports();
        self.update_peering()?;

        let cluster = self.running.settings.options.cluster.as_ref();
        if cluster.is_some_and(|config| config.awaits_sync) && !self.await_sync() {
            let text = "Accepting clients before all routes have sent their subscriptions";
            self.log(Level::Warn, text);
        }
        Ok(())
    }

    fn announce_ports(&self) {
        let settings = &self.running.settings;
        let ports = &self.peers.ports;
        let display = |host, address: SocketAddr| host_port(listening_host(host), address.port());

        if let Some((gateway, address)) = settings.options.gateway.as_ref().zip(ports.gateways) {
            self.info(format!("Gateway name is {}", gateway.name));
            let display = display(&gateway.host, address);
            self.info(format!("Listening for gateways connections on {display}"));
        }

        if let Some((cluster, address)) = settings.options.cluster.as_ref().zip(ports.routes) {
            let topology = &settings.info.topology;
            self.info(format!("Cluster name is {}", topology.cluster));
            if topology.is_dynamic {
                let text = "Cluster name was dynamically generated, consider setting one";
                self.log(Level::Warn, text);
            }
            let display = display(&cluster.host, address);
            self.info(format!("Listening for route connections on {display}"));
        }
    }

    /// Passes the configuration to the peering thread. Call this only once the configuration is in
    /// effect on all shards, because other servers will now learn of it. Starts the thread if this
    /// is the first configuration that needs it.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn update_peering(&mut self) -> Result<(), String> {
        let settings = &self.running.settings;
        let peers = &mut self.peers;
        if !settings.options.has_peers() {
            return Ok(());
        }

        // The local account of each leaf node remote must be loaded.
        if let Some(mode) = &mut self.operator_mode {
            let leafnodes = settings.options.leafnodes.iter();
            for remote in leafnodes.flat_map(|leaf| &leaf.remotes) {
                mode.loader().require(&remote.account);
            }
        }

        let tls = peers.tls.clone();
        let setup = peer_info::peering_setup(settings, &peers.ports, self.doorbells.shards(), tls);
        if let Some(peering) = &peers.peering {
            peering.reload(setup);
        } else if let Some(pending) = peers.unstarted_resources.take() {
            let dependencies = peering::Dependencies {
                route_socket: pending.sockets.routes.map(|port| port.socket),
                gateway_socket: pending.sockets.gateways.map(|port| port.socket),
                shard_doorbells: self.doorbells.clone(),
                clock: self.clock,
                logger: self.logger.clone(),
                link_events: pending.link_events,
                secrets: process::secrets()?,
            };

            // The send fails once the server is stopping, which is harmless.
            let on_change =
                move |snapshot| drop(pending.sender.send(Message::Cluster(Box::new(snapshot))));
            let peering = Peering::start(setup, dependencies, on_change).map_err(thread_error)?;
            if self.lame_duck.has_started() {
                peering.enter_lame_duck();
            }
            peers.peering = Some(peering);
        }
        Ok(())
    }

    /// Waits until the cluster is synced or the wait times out, and returns whether it is synced.
    /// All messages received are kept for later.
    fn await_sync(&mut self) -> bool {
        let deadline = self.clock.now().after(SYNC_TIMEOUT);
        while let Ok(message) = self.messages.recv_timeout(deadline.since(self.clock.now())) {
            let is_synced =
                matches!(&message, Message::Cluster(snapshot) if snapshot.status.is_synced);
            self.deferred.push_back(message);
            if is_synced {
                return true;
            }
        }
        false
    }

    /// Handles a change in the set of other servers.
    pub(super) fn handle_cluster_change(&mut self, snapshot: ClusterSnapshot) {
        if let Some(monitor) = &self.monitor {
            monitor.update_mesh_status(self.peers.with_addresses(snapshot.status));
        }
        self.peers.next_topology = Some(snapshot.topology);
    }

    /// Distributes a new topology to the shards, unless other settings are being distributed.
    pub(super) fn advance_topology(&mut self) {
        if self.reloading.is_some() {
            return;
        }

        let settings = &self.running.settings;
        let next = self.peers.next_topology.take();
        let Some(topology) = next.filter(|next| *next != *settings.info.topology) else {
            return;
        };
        match settings.with_topology(topology) {
            Ok(next) => self.distribute_settings(next, Vec::new()),
            Err(error) => self.log(Level::Error, error.to_string()),
        }
    }
}
