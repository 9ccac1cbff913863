//! Builds the `INFO` that this server sends to other servers. *At start and on reload.*

use super::process_files::addresses;
use crate::peering::{Certificates, Setup};
use std::net::SocketAddr;
use trunkline_configuration::config::{Cluster, Gateway, HostPort, Options};
use trunkline_configuration::config::{Placement, host_port, listening_host};
use trunkline_protocols::protocol::info::Topology;
use trunkline_protocols::protocol::route::greeting::{ROUTE_PROTOCOL, RouteInfo, Rules};
use trunkline_routing::links::{self, GatewaySetup};
use trunkline_shards::session::settings::Settings;

/// The addresses of the open ports.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ports {
    pub(super) clients: Option<SocketAddr>,
    pub(super) websocket: Option<SocketAddr>,
    pub(super) routes: Option<SocketAddr>,
    pub(super) gateways: Option<SocketAddr>,
    pub(super) leafs: Option<SocketAddr>,
}

/// Builds the configuration of the peering thread.
pub(super) fn peering_setup(
    settings: &Settings,
    ports: &Ports,
    shards: usize,
    tls: Certificates,
) -> Setup {
    let options = &settings.options;
    let local_info = common_info(settings);
    let gateway = options.gateway.as_ref().zip(ports.gateways);
    let gateway = gateway.map(|(options, address)| GatewaySetup {
        local_info: gateway_info(&local_info, options, address),
        options: options.clone(),
    });

    let cluster = options.cluster.as_ref().zip(ports.routes);
    let cluster = cluster.map(|(cluster, address)| {
        // The system account gets a pinned route of its own. Avoid listing it twice.
        let system = settings
            .system
            .map(|id| settings.accounts.name(id).to_owned())
            .filter(|name| !cluster.accounts.contains(name));
        let gateway_url = gateway
            .as_ref()
            .map(|setup| setup.local_info.gateway_url.clone());
        links::ClusterSetup {
            local_info: RouteInfo {
                gateway_url: gateway_url.unwrap_or_default(),
                trunkline_shards: if options.has_replicas() {
                    u8::try_from(shards).unwrap_or(1)
                } else {
                    0
                },
                ..route_info(settings, cluster, address, ports)
            },
            pinned: system.into_iter().chain(cluster.accounts.clone()).collect(),
            options: cluster.clone(),
        }
    });

    Setup {
        local_info: RouteInfo {
            jetstream: settings.info.jetstream,
            domain: settings.info.domain.clone(),
            ..local_info
        },
        cluster,
        gateway,
        leafnodes: options.leafnodes.clone().unwrap_or_default(),
        topology: Topology {
            leafnode_urls: leaf_urls(options, ports),
            ..Topology::clone(&settings.info.topology)
        },
        tls,
        shards: match options.placement {
            Placement::Spread => u8::try_from(shards).unwrap_or(1),
            Placement::Pack => 1,
        },
    }
}

/// The address at which leaf nodes can reach this server, unless it must not be advertised.
pub(super) fn leaf_urls(options: &Options, ports: &Ports) -> Vec<String> {
    let (Some(leaf), Some(address)) = (options.leaf_port(), ports.leafs) else {
        return Vec::new();
    };
    if leaf.no_advertise {
        return Vec::new();
    }

    let (host, port) = reachable_address(leaf.advertise.as_ref(), &leaf.host, address);
    vec![host_port(&host, port)]
}

/// The `INFO` fields that are common to all kinds of link.
fn common_info(settings: &Settings) -> RouteInfo {
    let info = &settings.info;
    RouteInfo {
        server_id: info.server_id.clone(),
        server_name: info.server_name.clone(),
        version: info.version.clone(),
        trunkline: info.trunkline.clone(),
        proto: ROUTE_PROTOCOL,
        go: info.go.clone(),
        headers: info.headers,
        max_payload: i64::from(settings.options.max_payload),
        ..RouteInfo::default()
    }
}

fn gateway_info(local_info: &RouteInfo, gateway: &Gateway, address: SocketAddr) -> RouteInfo {
    let (host, port) = reachable_address(gateway.advertise.as_ref(), &gateway.host, address);
    RouteInfo {
        gateway_url: host_port(&host, port),
        host,
        port,
        auth_required: gateway.login.is_some(),
        tls_required: gateway.tls.is_some(),
        tls_verify: gateway.tls.is_some(),
        gateway: gateway.name.clone(),
        gateway_nrp: true,
        gateway_iom: true,
        ..local_info.clone()
    }
}

fn route_info(
    settings: &Settings,
    cluster: &Cluster,
    address: SocketAddr,
    ports: &Ports,
) -> RouteInfo {
    let topology = &settings.info.topology;
    let options = &settings.options;
    let advertised = cluster.advertise.as_ref();
    let (host, port) = match advertised {
        Some(HostPort { host, port }) => (host.as_str(), port.unwrap_or(address.port())),
        None => (listening_host(&cluster.host), address.port()),
    };
    let url = advertised.map(|_| format!("nats-route://{}/", host_port(host, port)));

    let websocket = options.websocket.as_ref();
    let permissions = cluster.permissions.as_ref();
    RouteInfo {
        host: host.to_owned(),
        port,
        auth_required: cluster.login.is_some(),
        tls_required: cluster.tls.is_some(),
        tls_verify: cluster.tls.is_some(),
        ip: url.unwrap_or_default(),
        cluster: topology.cluster.clone(),
        cluster_dynamic: topology.is_dynamic,
        connect_urls: client_urls(
            options.client_advertise.as_ref(),
            &options.host,
            ports.clients,
        ),
        ws_connect_urls: websocket.map_or_else(Vec::new, |config| {
            client_urls(config.advertise.as_ref(), &config.host, ports.websocket)
        }),
        leafnode_urls: leaf_urls(options, ports),
        compression: cluster.compression.name().to_owned(),
        import: permissions.and_then(|rules| Rules::from_subject_rules(&rules.publish)),
        export: permissions.and_then(|rules| Rules::from_subject_rules(&rules.subscribe)),
        trunkline_plain: options.jetstream.is_none(),
        lnoc: true,
        lnocu: true,
        route_pool_size: i64::from(cluster.pool_size),
        ..common_info(settings)
    }
}

/// The addresses at which clients can reach a listener, as `host:port`. A wildcard listener omits
/// loopback addresses, which clients on other machines cannot use.
fn client_urls(
    advertised: Option<&HostPort>,
    host: &str,
    listening: Option<SocketAddr>,
) -> Vec<String> {
    let Some(listening) = listening else {
        return Vec::new();
    };
    if let Some(HostPort { host, port }) = advertised {
        return vec![host_port(host, port.unwrap_or(listening.port()))];
    }
    if !listening.ip().is_unspecified() {
        // Keep the configured host name. Given the IP address instead, a client would mistake the
        // server that it is connected to for a newly discovered one.
        return vec![host_port(listening_host(host), listening.port())];
    }

    addresses(listening)
        .filter(|address| !address.ip().is_loopback())
        .map(|address| address.to_string())
        .collect()
}

/// The single host and port at which other servers can reach a listener. For a wildcard listener,
/// that is the machine's first address other than loopback, or loopback if there is no other.
fn reachable_address(
    advertised: Option<&HostPort>,
    host: &str,
    listening: SocketAddr,
) -> (String, u16) {
    if let Some(HostPort { host, port }) = advertised {
        return (host.clone(), port.unwrap_or(listening.port()));
    }
    if listening.ip().is_unspecified()
        && let Some(best) = addresses(listening).min_by_key(|address| address.ip().is_loopback())
    {
        return (best.ip().to_string(), listening.port());
    }
    (listening_host(host).to_owned(), listening.port())
}
