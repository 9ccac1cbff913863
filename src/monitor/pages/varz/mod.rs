//! `/varz`: the state of the whole server. Names, order and omissions are nats-server's
//! (`monitor.go`).

mod edges;
mod mqtt;

use super::jsz::JetstreamVarz;
use crate::context::MonitorContext;
use crate::go_json::{Float, Time, nanos, pretty, uptime};
use crate::reply::{JSON, Rejection, Reply};
use crate::server_state::ServerState;
use crate::surveyor::ShardCounts;
use crate::totals::{ByKind, Totals};
use edges::{Gateway, Leaf};
use mqtt::Mqtt;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use trunkline_base::clock::MonoTime;
use trunkline_configuration::claims::unverified_claims;
use trunkline_configuration::config::Options;
use trunkline_configuration::config::listening_host;
use trunkline_configuration::config::tls::Tls;
use trunkline_jetstream::json::is_default;
use trunkline_os::machine::usage;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::tls::Acceptor;
use trunkline_protocols::wire::tls::peer::hex;

pub(super) async fn page(context: &MonitorContext) -> Result<Reply, Rejection> {
    let overview = context.overview(Vec::new()).await?;
    let jetstream = JetstreamVarz::new(context, &overview);
    let varz = Varz::new(context, &overview.counts, jetstream);
    Ok(Reply::page(JSON, pretty(&varz)))
}

/// The `cluster` section. Without a route port it is empty, except that a server with a gateway
/// reports the gateway's name.
#[derive(Debug, Default, Serialize)]
struct Cluster<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    addr: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth_timeout: Option<Float>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    urls: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_timeout: Option<Float>,
    #[serde(skip_serializing_if = "is_default")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pool_size: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    write_deadline: Option<u64>,
}

impl<'a> Cluster<'a> {
    fn new(state: &'a ServerState) -> Cluster<'a> {
        let Some(cluster) = &state.options.cluster else {
            let gateway = state.options.gateway.as_ref();
            return Cluster {
                name: gateway.map_or("", |gateway| &gateway.name),
                ..Cluster::default()
            };
        };

        let tls = cluster.tls.as_ref();
        Cluster {
            name: &state.info.topology.cluster,
            addr: listening_host(&cluster.host),
            cluster_port: state.route_address.map(|address| address.port()),
            auth_timeout: Some(Float(cluster.auth_timeout().as_secs_f64())),
            urls: cluster.routes.iter().map(ToString::to_string).collect(),
            tls_timeout: Some(tls_timeout(tls)),
            tls_required: tls.is_some(),
            tls_verify: tls.is_some(),
            pool_size: Some(match cluster.pool_size {
                // In nats-server's configuration, -1 disables route pooling.
                0 => -1,
                size => i32::from(size),
            }),
            write_deadline: cluster.write_deadline.map(nanos),
        }
    }
}

/// The `websocket` section. Empty if there is no such listener.
#[derive(Debug, Default, Serialize)]
struct Websocket<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    host: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    #[serde(skip_serializing_if = "String::is_empty")]
    advertise: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    no_auth_user: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    handshake_timeout: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth_timeout: Option<Float>,
    #[serde(skip_serializing_if = "is_default")]
    no_tls: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_map: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tls_pinned_certs: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    same_origin: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    allowed_origins: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    compression: bool,
}

impl<'a> Websocket<'a> {
    fn new(options: &'a Options, info: &ServerInfo) -> Websocket<'a> {
        let Some(websocket) = &options.websocket else {
            return Websocket::default();
        };

        let tls = websocket.tls.as_ref();
        let pins = tls.and_then(|tls| tls.pinned_certs.as_ref());
        let advertise = websocket.advertise.as_ref();
        let origins = websocket.allowed_origins.iter();
        let timeout = websocket.handshake_timeout;
        Websocket {
            host: listening_host(&websocket.host),
            port: info.websocket.as_ref().map(|(_, port)| *port),
            advertise: advertise.map(ToString::to_string).unwrap_or_default(),
            no_auth_user: websocket.no_auth_user.as_deref().unwrap_or_default(),
            handshake_timeout: (!timeout.is_zero()).then(|| nanos(timeout)),
            auth_timeout: websocket
                .auth_timeout
                .map(|timeout| Float(timeout.as_secs_f64())),
            no_tls: websocket.no_tls,
            tls_map: tls.is_some_and(|tls| tls.map),
            tls_pinned_certs: pins.into_iter().flatten().map(|pin| hex(pin)).collect(),
            same_origin: websocket.same_origin,
            allowed_origins: origins.map(ToString::to_string).collect(),
            compression: websocket.compression,
        }
    }
}

#[derive(Debug, Default, Serialize)]
struct DiskWaits {
    waiters: u64,
    waits: u64,
    wait_time: u64,
    max_wait_time: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Varz<'a> {
    server_id: &'a str,
    server_name: &'a str,
    version: &'a str,
    /// A Trunkline extension: its version, as in `INFO`.
    trunkline: &'a str,
    /// A Trunkline extension: `io_uring` or `epoll`.
    io: &'a str,
    /// A Trunkline extension: the reason why the shards are not pinned to cores, if they are not.
    #[serde(skip_serializing_if = "Option::is_none")]
    unpinned: Option<&'a str>,
    /// A Trunkline extension: the effective memory limit, followed by its source.
    memory_limit: u64,
    memory_limit_source: &'a str,
    proto: u8,
    go: &'a str,
    host: &'a str,
    port: u16,
    #[serde(skip_serializing_if = "is_default")]
    auth_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    connect_urls: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    ws_connect_urls: &'a [String],
    max_connections: i64,
    #[serde(skip_serializing_if = "is_default")]
    max_subscriptions: i64,
    ping_interval: u64,
    ping_max: u32,
    http_host: &'a str,
    http_port: i32,
    http_base_path: &'a str,
    https_port: i32,
    auth_timeout: Float,
    max_control_line: u32,
    max_payload: u32,
    max_pending: usize,
    cluster: Cluster<'a>,
    gateway: Gateway<'a>,
    leaf: Leaf<'a>,
    mqtt: Mqtt<'a>,
    websocket: Websocket<'a>,
    jetstream: JetstreamVarz,
    tls_timeout: Float,
    write_deadline: u64,
    start: Time,
    now: Time,
    uptime: String,
    mem: u64,
    cores: usize,
    gomaxprocs: usize,
    cpu: Float,
    connections: u64,
    total_connections: u64,
    routes: usize,
    remotes: usize,
    leafnodes: u64,
    in_msgs: u64,
    in_bytes: u64,
    in_client_msgs: u64,
    in_client_bytes: u64,
    out_msgs: u64,
    out_bytes: u64,
    out_client_msgs: u64,
    out_client_bytes: u64,
    slow_consumers: u64,
    stale_connections: u64,
    stalled_clients: u64,
    subscriptions: u64,
    http_req_stats: BTreeMap<&'static str, u64>,
    config_load_time: Time,
    config_digest: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tags: &'a [String],
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: &'a BTreeMap<String, String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    system_account: &'a str,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    trusted_operators_jwt: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trusted_operators_claim: Vec<serde_json::Value>,
    slow_consumer_stats: ByKind,
    stale_connection_stats: ByKind,
    disk_io_wait_stats: DiskWaits,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_cert_not_after: Option<Time>,
}

impl<'a> Varz<'a> {
    pub(super) fn new(
        context: &'a MonitorContext,
        counts: &[ShardCounts],
        jetstream: JetstreamVarz,
    ) -> Varz<'a> {
        let server_state = &context.server_state;
        let totals = Totals::from_shards(counts);
        let options = &server_state.options;
        let info = &server_state.info;
        let start = context.time_of_day(MonoTime::ZERO);
        let file = options.config_file.as_ref();

        Varz {
            server_id: &info.server_id,
            server_name: &info.server_name,
            version: &info.version,
            trunkline: &info.trunkline,
            io: server_state.io.name(),
            unpinned: server_state.unpinned_reason.as_deref(),
            memory_limit: options.memory.bytes,
            memory_limit_source: options.memory.source.name(),
            proto: info.proto,
            go: &info.go,
            host: &info.host,
            port: info.port,
            auth_required: info.auth_required,
            tls_required: options.requires_tls(),
            tls_verify: options.tls.as_ref().is_some_and(|tls| tls.verify),
            connect_urls: &info.topology.connect_urls.all,
            ws_connect_urls: &info.topology.websocket_urls.all,
            max_connections: options.reported_max_connections(),
            max_subscriptions: options.max_subscriptions,
            ping_interval: nanos(options.ping_interval),
            ping_max: options.ping_max,
            http_host: options.monitor_host(),
            http_port: configured_port(options.monitor_port),
            http_base_path: &options.monitor_base_path,
            https_port: configured_port(options.monitor_https_port),
            auth_timeout: Float(options.auth_timeout.as_secs_f64()),
            max_control_line: options.max_control_line,
            max_payload: options.max_payload,
            max_pending: options.max_pending,
            cluster: Cluster::new(server_state),
            gateway: Gateway::new(context),
            leaf: Leaf::new(context),
            mqtt: Mqtt::new(options, info),
            websocket: Websocket::new(options, info),
            jetstream,
            tls_timeout: tls_timeout(options.tls.as_ref()),
            write_deadline: nanos(options.write_deadline),
            start: Time(start),
            now: Time(context.now()),
            uptime: uptime(server_state.clock.now().since(MonoTime::ZERO)),
            mem: usage::resident_bytes(),
            cores: context.cores(),
            gomaxprocs: counts.len(),
            cpu: Float(context.cpu_percent()),
            connections: totals.connections,
            total_connections: totals.total_connections,
            routes: server_state.mesh.links,
            remotes: server_state.mesh.server_ids.len(),
            leafnodes: context.leaf_count(),
            in_msgs: totals.all_received.messages,
            in_bytes: totals.all_received.bytes,
            in_client_msgs: totals.received.messages,
            in_client_bytes: totals.received.bytes,
            out_msgs: totals.all_sent.messages,
            out_bytes: totals.all_sent.bytes,
            out_client_msgs: totals.sent.messages,
            out_client_bytes: totals.sent.bytes,
            slow_consumers: totals.slow_consumers.sum(),
            stale_connections: totals.stale.sum(),
            stalled_clients: totals.pauses,
            subscriptions: totals.subscriptions,
            http_req_stats: context.requests(),
            config_load_time: Time(context.time_of_day(server_state.configured_at)),
            config_digest: file.map_or("", |file| file.digest.as_str()),
            tags: server_state.info.labels.tags(),
            metadata: &server_state.info.labels.metadata,
            system_account: context.system_account(),
            trusted_operators_jwt: operator_tokens(context),
            trusted_operators_claim: operator_tokens(context)
                .iter()
                .filter_map(|token| unverified_claims(token))
                .collect(),
            slow_consumer_stats: totals.slow_consumers,
            stale_connection_stats: totals.stale,
            disk_io_wait_stats: DiskWaits::default(),
            tls_cert_not_after: server_state.tls.as_deref().and_then(not_after),
        }
    }
}

fn not_after(tls: &Acceptor) -> Option<Time> {
    let seconds = u64::try_from(tls.not_after()?).ok()?;
    Some(Time(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)))
}

/// A port in the configuration's notation: 0 if disabled, and -1 to pick any free port.
fn configured_port(port: Option<u16>) -> i32 {
    match port {
        None => 0,
        Some(0) => -1,
        Some(port) => i32::from(port),
    }
}

/// The TLS timeout in seconds. nats-server reports its default even without TLS.
fn tls_timeout(tls: Option<&Tls>) -> Float {
    Float(tls.map_or(2.0, |tls| tls.timeout.as_secs_f64()))
}

fn operator_tokens(context: &MonitorContext) -> &[String] {
    let trust = context.server_state.options.trust();
    trust.map_or(&[], |trust| &trust.operator_tokens)
}
