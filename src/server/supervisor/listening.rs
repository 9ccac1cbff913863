//! The listeners for clients and leaf nodes. *At start and on reload.*
//!
//! `listeners` builds the list of them. To add a listener, add an entry there: the log, the ports
//! file, the acceptor, reloads and lame duck mode all iterate over that list.

use super::file_watch::WatchedBlock;
use super::peer_info::Ports;
use super::process_files::{PortsList, urls};
use super::signals::Startup;
use crate::peering::Certificates;
use std::fmt;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use trunkline_base::go_text::go_error;
use trunkline_configuration::config::listening_host;
use trunkline_configuration::config::{Options, Tls, Websocket, host_port};
use trunkline_configuration::model::ConnectionType;
use trunkline_monitor::CertificateExpiries;
use trunkline_net::tls_files;
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies, ListenerPolicy};
use trunkline_protocols::wire::tls::Acceptor;
use trunkline_protocols::wire::websocket;
use trunkline_runtime::acceptor::{ListenerKind, ListenerRole, ListeningSocket, ListeningSockets};
use trunkline_runtime::listener;
use trunkline_runtime::unix_listener::{self, SocketFile, UnixAddress};
use trunkline_shards::session::settings::ListenerRevocations;

/// The names of the lists in the ports file.
const CLIENTS: &str = "nats";
const WEBSOCKET: &str = "websocket";
const HTTP_GATEWAY: &str = "http_gateway";
const CONSOLE: &str = "console";
const LEAFS: &str = "leafnodes";
const MQTT: &str = "mqtt";

/// The configured `tls` blocks, loaded for use in handshakes.
#[derive(Clone, Debug, Default)]
pub(super) struct TlsBlocks {
    /// For the client port and the monitoring port.
    pub(super) clients: Option<Arc<Acceptor>>,
    websocket: Option<Arc<Acceptor>>,
    http_gateway: Option<Arc<Acceptor>>,
    console: Option<Arc<Acceptor>>,
    leafs: Option<Arc<Acceptor>>,
    mqtt: Option<Arc<Acceptor>>,
    pub(super) peers: Certificates,
    pub(super) watched: Vec<WatchedBlock>,
}

impl TlsBlocks {
    /// Loads the files of all blocks.
    ///
    /// # Errors
    /// The first error, with the name of its file or option.
    pub(super) fn load(options: &Options, warn: impl Fn(String)) -> Result<TlsBlocks, String> {
        let mut blocks = TlsBlocks {
            watched: WatchedBlock::all(options),
            ..TlsBlocks::default()
        };
        blocks.load_selected(options, &|_: &Tls| true, &warn)?;
        Ok(blocks)
    }

    /// Loads the files of the blocks for which `should_load` holds, leaving the others unchanged.
    ///
    /// # Errors
    /// The first error, with the name of its file or option.
    pub(super) fn load_selected(
        &mut self,
        options: &Options,
        should_load: &dyn Fn(&Tls) -> bool,
        warn: &dyn Fn(String),
    ) -> Result<(), String> {
        self.peers.load(options, should_load, warn)?;
        for (kind, slot) in [
            (ConnectionType::Leafnode, &mut self.leafs),
            (ConnectionType::Mqtt, &mut self.mqtt),
            (ConnectionType::Standard, &mut self.clients),
            (ConnectionType::Websocket, &mut self.websocket),
            (ConnectionType::Http, &mut self.http_gateway),
            (ConnectionType::Console, &mut self.console),
        ] {
            if let Some(tls) = options.tls_of(kind).filter(|&tls| should_load(tls)) {
                let (acceptor, warnings) = tls_files::load(tls)?;
                warnings.into_iter().for_each(warn);
                *slot = Some(acceptor);
            }
        }
        Ok(())
    }

    /// Takes over the blocks that are loaded in `reloaded`, leaving the others unchanged.
    pub(super) fn merge(&mut self, reloaded: TlsBlocks) {
        self.peers.merge(reloaded.peers);
        for (slot, new) in [
            (&mut self.leafs, reloaded.leafs),
            (&mut self.mqtt, reloaded.mqtt),
            (&mut self.clients, reloaded.clients),
            (&mut self.websocket, reloaded.websocket),
            (&mut self.http_gateway, reloaded.http_gateway),
            (&mut self.console, reloaded.console),
        ] {
            *slot = new.or_else(|| slot.take());
        }
    }

    /// The revocation lists against which the shards check their clients.
    pub(super) fn revocations(&self) -> ListenerRevocations {
        let blocks = [
            (ConnectionType::Leafnode, &self.leafs),
            (ConnectionType::Mqtt, &self.mqtt),
            (ConnectionType::Standard, &self.clients),
            (ConnectionType::Websocket, &self.websocket),
            (ConnectionType::Http, &self.http_gateway),
            (ConnectionType::Console, &self.console),
        ];
        blocks
            .into_iter()
            .filter_map(|(kind, tls)| Some((kind, Arc::clone(tls.as_ref()?.revocations()?))))
            .collect()
    }

    pub(super) fn expiries(&self) -> CertificateExpiries {
        let listeners = [
            ("clients", &self.clients),
            ("WebSocket", &self.websocket),
            ("the HTTP gateway", &self.http_gateway),
            ("the console", &self.console),
            ("leaf nodes", &self.leafs),
            ("MQTT", &self.mqtt),
        ];
        let listeners = listeners
            .into_iter()
            .filter_map(|(name, tls)| Some((name, &*tls.as_ref()?.expiries)));

        let mut all = CertificateExpiries::new();
        for (name, expiries) in listeners.chain(self.peers.expiries()) {
            for expiry in expiries {
                // Several remotes may use one file.
                if !all.iter().any(|(other, known)| {
                    *other == name
                        && known.file == expiry.file
                        && known.is_authority == expiry.is_authority
                }) {
                    all.push((name, expiry.clone()));
                }
            }
        }
        all
    }
}

/// The configuration of one listener.
struct Listener<'a> {
    address: ListenerAddress<'a>,
    /// Selects the stages (such as TLS and WebSocket) that connections pass through before their
    /// sessions start.
    policy: ListenerPolicy,
    /// The start of the log line that announces the listener. The address follows it.
    announcement: String,
    /// The name of the listener's list in the ports file.
    name: &'static str,
    /// The scheme of the listener's URLs in the ports file.
    scheme: &'static str,
}

enum ListenerAddress<'a> {
    Port { host: &'a str, port: u16 },
    UnixSocket(UnixAddress<'a>),
}

/// Returns all configured listeners, with Unix sockets last.
///
/// A connection identifies its listener by index into this list. The list is fixed while the server
/// runs, because a reload rejects address changes.
fn listeners<'a>(options: &'a Options, tls: &TlsBlocks) -> Vec<Listener<'a>> {
    let port = options.listens_on_tcp.then(|| Listener {
        address: ListenerAddress::Port {
            host: &options.host,
            port: options.port,
        },
        policy: ListenerPolicy {
            proxy_protocol: options.proxy_protocol,
            allow_non_tls: options.allow_non_tls,
            tls: tls.clients.clone(),
            ..ListenerPolicy::default()
        },
        announcement: "Listening for client connections on ".to_owned(),
        name: CLIENTS,
        scheme: if options.requires_tls() {
            "tls"
        } else {
            "nats"
        },
    });

    let unix_socket = options.unix_socket.as_ref().map(|path| Listener {
        address: ListenerAddress::UnixSocket(UnixAddress {
            path,
            mode: options.unix_socket_mode,
            group: options.unix_socket_group.as_deref(),
        }),
        policy: ListenerPolicy::default(),
        announcement: "Listening for client connections on ".to_owned(),
        name: "unix",
        scheme: "unix",
    });

    let websocket = options.websocket.as_ref().map(|websocket| Listener {
        address: ListenerAddress::Port {
            host: listening_host(&websocket.host),
            port: websocket.port.unwrap_or_default(),
        },
        policy: ListenerPolicy {
            tls: tls.websocket.clone(),
            websocket: Some(Arc::new(websocket::Policy {
                options: websocket.clone(),
                payload_max: options.max_payload as usize,
                accepts_leafs: options.leaf_port().is_some(),
                accepts_mqtt: options.mqtt.is_some(),
            })),
            ..ListenerPolicy::default()
        },
        announcement: format!(
            "Listening for websocket clients on {}://",
            websocket.scheme()
        ),
        name: WEBSOCKET,
        scheme: websocket.scheme(),
    });

    let gateway = options.http_gateway.as_ref().map(|gateway| {
        let scheme = gateway.tls.as_ref().map_or("http", |_| "https");
        Listener {
            address: ListenerAddress::Port {
                host: &gateway.host,
                port: gateway.port,
            },
            policy: ListenerPolicy {
                tls: tls.http_gateway.clone(),
                http_gateway: Some(Arc::new(gateway.clone())),
                ..ListenerPolicy::default()
            },
            announcement: format!("Listening for HTTP clients on {scheme}://"),
            name: HTTP_GATEWAY,
            scheme,
        }
    });

    let console = options.console.as_ref().map(|console| Listener {
        address: ListenerAddress::Port {
            host: &console.host,
            port: console.port,
        },
        policy: ListenerPolicy {
            tls: tls.console.clone(),
            websocket: Some(Arc::new(websocket::Policy {
                options: Websocket {
                    tls: console.tls.clone(),
                    ..Websocket::default()
                },
                payload_max: options.max_payload as usize,
                accepts_leafs: false,
                accepts_mqtt: false,
            })),
            console: Some(Arc::new(console.clone())),
            ..ListenerPolicy::default()
        },
        announcement: format!("The console is at {}://", console.scheme()),
        name: CONSOLE,
        scheme: console.scheme(),
    });

    let leafs = options.leaf_port().map(|leaf| Listener {
        address: ListenerAddress::Port {
            host: listening_host(&leaf.host),
            port: leaf.port.unwrap_or_default(),
        },
        policy: ListenerPolicy {
            tls: tls.leafs.clone(),
            is_for_leafs: true,
            ..ListenerPolicy::default()
        },
        announcement: "Listening for leafnode connections on ".to_owned(),
        name: LEAFS,
        scheme: scheme_of(leaf.tls.as_ref()),
    });

    let mqtt = options.mqtt.as_ref().map(|mqtt| {
        let scheme = mqtt.tls.as_ref().map_or("mqtt", |_| "tls");
        Listener {
            address: ListenerAddress::Port {
                host: listening_host(&mqtt.host),
                port: mqtt.port,
            },
            policy: ListenerPolicy {
                tls: tls.mqtt.clone(),
                is_for_mqtt: true,
                ..ListenerPolicy::default()
            },
            announcement: format!("Listening for MQTT clients on {scheme}://"),
            name: MQTT,
            scheme,
        }
    });

    [port, websocket, gateway, leafs, mqtt, console, unix_socket]
        .into_iter()
        .flatten()
        .collect()
}

fn scheme_of(tls: Option<&Tls>) -> &'static str {
    tls.map_or("nats", |_| "tls")
}

/// The policies of all listeners.
pub(super) fn policies(options: &Options, tls: &TlsBlocks) -> ListenerPolicies {
    listeners(options, tls)
        .into_iter()
        .map(|listener| Arc::new(listener.policy))
        .collect()
}

/// Removes from `listening` the sockets on which the HTTP thread accepts instead of shard 0.
pub(super) fn take_http_sockets(
    listening: &mut ListeningSockets,
    policies: &ListenerPolicies,
) -> Vec<(ListenerId, OwnedFd)> {
    let mut taken = Vec::new();
    let sockets = listening.sockets.iter_mut().zip(policies.iter());
    for (index, (listener, policy)) in (0..).zip(sockets) {
        if policy.is_relayed()
            && let Some(socket) = listener.socket.take()
        {
            taken.push((ListenerId(index), socket));
        }
    }
    taken
}

/// The kinds of peer that connect to a listener with this policy.
fn role_of(policy: &ListenerPolicy) -> ListenerRole {
    if policy.is_for_leafs {
        return ListenerRole::Leafs;
    }
    if policy.is_for_mqtt {
        return ListenerRole::Mqtt;
    }
    match &policy.websocket {
        Some(websocket) if websocket.accepts_leafs => ListenerRole::ClientsAndLeafs,
        _ => ListenerRole::Clients,
    }
}

/// The open listeners, in the order of [`listeners`].
#[derive(Debug)]
pub(super) struct OpenListeners(Vec<OpenListener>);

#[derive(Debug)]
struct OpenListener {
    /// The name of the listener's list in the ports file.
    name: &'static str,
    /// The address as the log shows it.
    display_address: String,
    /// `None` for a Unix socket.
    address: Option<SocketAddr>,
    /// The file of a Unix socket, until it is removed.
    file: Option<Arc<SocketFile>>,
}

impl OpenListeners {
    /// Opens all listeners.
    ///
    /// # Errors
    /// A message for the log, worded as in nats-server.
    pub(super) fn open(
        options: &Options,
        start: &Startup,
    ) -> Result<(ListeningSockets, OpenListeners), String> {
        let mut sockets = Vec::new();
        let mut opened = Vec::new();
        for listener in listeners(options, &TlsBlocks::default()) {
            let name = listener.name;
            let (mut socket, open_listener) = match listener.address {
                ListenerAddress::Port { host, port } => open_port(name, host, port)?,
                ListenerAddress::UnixSocket(address) => open_unix_socket(name, address, start)?,
            };
            socket.role = role_of(&listener.policy);
            sockets.push(socket);
            opened.push(open_listener);
        }

        let cluster = options.cluster.as_ref();
        let listening_sockets = ListeningSockets {
            // Assume at least two peers: a seed server lists no routes, and one name may resolve to
            // all servers.
            peers: cluster.map_or(0, |cluster| cluster.routes.len().max(2) as u64),
            routes_per_peer: cluster.map_or(0, |cluster| {
                // The pool, one route per pinned account, and one for the system account.
                u64::from(cluster.pool_size) + cluster.accounts.len() as u64 + 1
            }),
            sockets,
            connections_max: options.max_connections,
        };
        Ok((listening_sockets, OpenListeners(opened)))
    }

    /// The address of the client port, if there is one.
    pub(super) fn client_address(&self) -> Option<SocketAddr> {
        self.address_of(CLIENTS)
    }

    /// The address of the WebSocket port, if there is one.
    pub(super) fn websocket_address(&self) -> Option<SocketAddr> {
        self.address_of(WEBSOCKET)
    }

    /// The address of the port for leaf nodes, if there is one.
    pub(super) fn leaf_address(&self) -> Option<SocketAddr> {
        self.address_of(LEAFS)
    }

    /// The port for MQTT clients, if there is one.
    pub(super) fn mqtt_port(&self) -> Option<u16> {
        Some(self.address_of(MQTT)?.port())
    }

    /// The URL of the console's port as the log shows it, if there is one.
    pub(super) fn console_url(&self, options: &Options) -> Option<String> {
        let opened = self.0.iter().find(|opened| opened.name == CONSOLE)?;
        let scheme = options.console.as_ref()?.scheme();
        Some(format!("{scheme}://{}", opened.display_address))
    }

    fn address_of(&self, name: &str) -> Option<SocketAddr> {
        let mut named = self.0.iter().filter(|opened| opened.name == name);
        named.find_map(|opened| opened.address)
    }

    /// The log lines that announce the listeners.
    pub(super) fn announcements(&self, options: &Options) -> Vec<String> {
        self.with_config(options)
            .map(|(listener, opened)| {
                format!("{}{}", listener.announcement, opened.display_address)
            })
            .collect()
    }

    /// Pairs each open listener with its configuration.
    fn with_config<'a>(
        &'a self,
        options: &'a Options,
    ) -> impl Iterator<Item = (Listener<'a>, &'a OpenListener)> {
        let listeners = listeners(options, &TlsBlocks::default());
        listeners.into_iter().zip(&self.0)
    }

    /// The lists of the ports file, in nats-server's order: the monitoring port is the second,
    /// and the route port the third.
    pub(super) fn ports_lists(
        &self,
        options: &Options,
        monitor: Option<(&str, SocketAddr)>,
        ports: &Ports,
    ) -> Vec<PortsList> {
        let monitoring = monitor
            .map(|(scheme, address)| urls(scheme, address))
            .unwrap_or_default();
        let mut lists = vec![(CLIENTS, Vec::new()), ("monitoring", monitoring)];
        if let Some(address) = ports.routes {
            let cluster = options.cluster.as_ref();
            let tls = cluster.and_then(|cluster| cluster.tls.as_ref());
            lists.push(("cluster", urls(scheme_of(tls), address)));
        }
        if let Some(address) = ports.gateways {
            let gateway = options.gateway.as_ref();
            let tls = gateway.and_then(|gateway| gateway.tls.as_ref());
            lists.push(("gateway", urls(scheme_of(tls), address)));
        }

        for (listener, opened) in self.with_config(options) {
            let Listener { name, scheme, .. } = listener;
            let urls = match opened.address {
                Some(address) => urls(scheme, address),
                None => vec![opened.display_address.clone()],
            };
            match lists.iter_mut().find(|(list_name, _)| *list_name == name) {
                Some((_, list)) => list.extend(urls),
                None => lists.push((name, urls)),
            }
        }
        lists
    }

    /// Removes the files of Unix sockets, so that a successor process can bind the same paths.
    pub(super) fn remove_files(&mut self) {
        self.0.iter_mut().for_each(|opened| opened.file = None);
    }
}

fn open_port(
    name: &'static str,
    host: &str,
    port: u16,
) -> Result<(ListeningSocket, OpenListener), String> {
    let (socket, address) = listener::open(host, port).map_err(|error| {
        let bind_address = host_port(host, port);
        let reason = match go_error(&error) {
            lookup if lookup.starts_with("lookup ") => format!("listen tcp: {lookup}"),
            reason => format!("listen tcp {bind_address}: bind: {reason}"),
        };
        match name {
            WEBSOCKET => format!("Unable to listen for websocket connections: {reason}"),
            CONSOLE => format!("Unable to listen for the console: {reason}"),
            MQTT => format!("Unable to listen for MQTT connections: {reason}"),
            LEAFS => format!("Error listening on leafnode port: {port} - {reason}"),
            _ => format!("Error listening on port: {bind_address}, {reason:?}"),
        }
    })?;

    let socket = ListeningSocket {
        socket: Some(socket),
        kind: ListenerKind::Port,
        role: ListenerRole::Clients,
    };
    let opened = OpenListener {
        name,
        display_address: host_port(listening_host(host), address.port()),
        address: Some(address),
        file: None,
    };
    Ok((socket, opened))
}

fn open_unix_socket(
    name: &'static str,
    address: UnixAddress<'_>,
    start: &Startup,
) -> Result<(ListeningSocket, OpenListener), String> {
    let opened = start.open_socket(|| unix_listener::open(address));
    let (socket, file) = opened.map_err(|error| {
        let path = address.path.display();
        let reason = format!("listen unix {path}: bind: {}", go_error(&error));
        format!("Error listening on Unix socket: {path}, {reason:?}")
    })?;

    let socket = ListeningSocket {
        socket: Some(socket),
        kind: ListenerKind::UnixSocket,
        role: ListenerRole::Clients,
    };
    let opened = OpenListener {
        name,
        display_address: DisplaySocket(address.path).to_string(),
        address: None,
        file: Some(file),
    };
    Ok((socket, opened))
}

/// Formats a Unix socket for the log, `INFO` and the ports file.
pub(super) struct DisplaySocket<'a>(pub(super) &'a Path);

impl fmt::Display for DisplaySocket<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unix:{}", self.0.display())
    }
}
