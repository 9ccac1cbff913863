//! The JSON of `INFO`. *Control path.*
//!
//! Field names, field order and the omission of empty fields match nats-server (`server.go`). Never
//! add a field that nats-server lacks: the PHP client basis-company/nats rejects unknown fields.

use serde::Serialize;
use std::net::IpAddr;
use std::sync::Arc;
use trunkline_configuration::config::{JETSTREAM_API_LEVEL, Labels, NATS_SERVER_VERSION, Options};

/// The value of the `go` field. `trunkline migrate` uses it to recognize a Trunkline server.
pub const NO_GO_VERSION: &str = "none";

/// The fields of `INFO` that are the same for all clients.
#[derive(Clone, Debug)]
pub struct ServerInfo {
    pub server_id: String,
    pub server_name: String,
    /// The nats-server version with the same client protocol. Clients enable features based on it.
    pub version: String,
    /// The version of Trunkline.
    pub trunkline: String,
    pub proto: u8,
    /// nats-server reports its Go version here. Some tools print the field, so it must exist. We
    /// send [`NO_GO_VERSION`].
    pub go: String,
    pub host: String,
    pub port: u16,
    pub headers: bool,
    pub auth_required: bool,
    pub topology: Arc<Topology>,
    /// Whether this `INFO` is for WebSocket clients.
    pub is_for_websocket: bool,
    /// The host and port advertised to WebSocket clients, if WebSocket is enabled.
    pub websocket: Option<(String, u16)>,
    /// Only used by the monitoring endpoints.
    pub mqtt_port: Option<u16>,
    /// Lame duck mode: the server will stop soon, and clients should reconnect to another one.
    pub ldm: bool,
    pub jetstream: bool,
    /// The JetStream domain, or empty.
    pub domain: String,
    /// Only used in system account events. Not sent to clients.
    pub labels: Arc<Labels>,
}

/// The cluster topology advertised to clients. Empty if the server is not clustered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    pub cluster: String,
    /// Whether the cluster name was generated.
    pub is_dynamic: bool,
    pub connect_urls: Urls,
    pub websocket_urls: Urls,
    /// The `host:port` addresses at which the cluster accepts leaf nodes, this server's first.
    pub leafnode_urls: Vec<String>,
    /// Only set if JetStream is enabled. Not sent to clients.
    pub routed: RoutedPeers,
}

/// The servers at the other end of this server's routes. A new JetStream cluster waits for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedPeers {
    /// The configured routes that have not reached a server, as `host:port`.
    pub unreachable_routes: Vec<String>,
    /// The names of the connected servers that have JetStream, or do not report whether they do.
    pub with_jetstream: Vec<String>,
    /// The number of connected servers without JetStream. The next field counts the configured
    /// routes that lead to them.
    pub servers_without_jetstream: usize,
    pub routes_without_jetstream: usize,
}

impl Topology {
    /// Whether the two topologies are identical as seen by clients and leaf nodes.
    pub fn is_same_for_clients(&self, other: &Topology) -> bool {
        let routed = other.routed.clone();
        Topology {
            routed,
            ..self.clone()
        } == *other
    }
}

/// The client addresses of a cluster's servers, as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Urls {
    pub all: Vec<String>,
    /// The number of leading entries of `all` that belong to this server.
    pub local_count: usize,
}

/// All fields, in nats-server's order.
#[derive(Serialize)]
struct InfoFields<'a> {
    server_id: &'a str,
    server_name: &'a str,
    version: &'a str,
    proto: u8,
    /// nats-server identifies its build here. We send `trunkline-` and our version.
    git_commit: String,
    go: &'a str,
    host: &'a str,
    port: u16,
    headers: bool,
    #[serde(skip_serializing_if = "is_false")]
    auth_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_required: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_verify: bool,
    #[serde(skip_serializing_if = "is_false")]
    tls_available: bool,
    max_payload: usize,
    #[serde(skip_serializing_if = "is_false")]
    jetstream: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    connect_urls: &'a [String],
    #[serde(skip_serializing_if = "is_false")]
    ldm: bool,
    client_id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_ip: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nonce: Option<&'a str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    cluster: &'a str,
    #[serde(skip_serializing_if = "is_false")]
    cluster_dynamic: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
    #[serde(flatten)]
    login: Option<Login<'a>>,
    api_lvl: u32,
}

/// The fields of [`InfoReason::Connected`].
#[derive(Serialize)]
struct Login<'a> {
    connect_info: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    remote_account: &'a str,
    #[serde(skip_serializing_if = "is_false")]
    acc_is_sys: bool,
}

/// Why an `INFO` is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InfoReason {
    /// The first line of the connection.
    Greeting,
    /// Something in the `INFO` has changed.
    Announcement,
    /// After the first `PING` of a client with `protocol` 1. It names the client's account.
    Connected,
}

/// The recipient of an `INFO`.
#[derive(Clone, Copy, Debug)]
pub struct InfoRecipient<'a> {
    pub client_id: u64,
    /// `None` while only the address of its proxy is known.
    pub address: Option<IpAddr>,
    /// Only in the greeting, and only if clients may log in with nkeys.
    pub nonce: Option<&'a str>,
    pub account: &'a str,
    /// Whether `account` is the system account.
    pub is_system: bool,
    /// The largest payload that the client may send. An account may have a lower limit than the
    /// server.
    pub payload_max: usize,
    /// The client must use TLS.
    pub tls_required: bool,
    /// A TLS client must present a certificate.
    pub tls_verify: bool,
    /// The client may use TLS.
    pub tls_available: bool,
}

impl ServerInfo {
    /// Builds the `INFO` from the server's options. The caller sets `auth_required`, and may
    /// override the configured address.
    pub fn new(options: &Options, server_id: &str) -> ServerInfo {
        let server_name = options.server_name.as_deref().unwrap_or(server_id);
        ServerInfo {
            server_id: server_id.to_owned(),
            server_name: server_name.to_owned(),
            version: NATS_SERVER_VERSION.to_owned(),
            trunkline: env!("CARGO_PKG_VERSION").to_owned(),
            proto: 1,
            go: NO_GO_VERSION.to_owned(),
            host: options.host.clone(),
            port: options.port,
            headers: !options.no_header_support,
            auth_required: false,
            topology: Arc::default(),
            is_for_websocket: false,
            websocket: None,
            mqtt_port: None,
            ldm: false,
            jetstream: options.jetstream.is_some(),
            domain: options
                .jetstream
                .as_ref()
                .map(|jetstream| jetstream.domain.clone())
                .unwrap_or_default(),
            labels: Arc::new(options.labels.clone()),
        }
    }

    /// Returns the variant of this `INFO` for WebSocket clients.
    pub fn for_websocket(&self, auth_required: bool) -> ServerInfo {
        let (host, port) = self.websocket.clone().unwrap_or_default();
        ServerInfo {
            host,
            port,
            auth_required,
            is_for_websocket: true,
            ..self.clone()
        }
    }

    /// Appends `INFO {…}\r\n` for one client.
    pub fn write_line(&self, out: &mut Vec<u8>, recipient: &InfoRecipient<'_>, reason: InfoReason) {
        let urls = if self.is_for_websocket {
            &self.topology.websocket_urls
        } else {
            &self.topology.connect_urls
        };
        let fields = InfoFields {
            server_id: &self.server_id,
            server_name: &self.server_name,
            version: &self.version,
            proto: self.proto,
            git_commit: format!("trunkline-{}", self.trunkline),
            go: &self.go,
            host: &self.host,
            port: self.port,
            headers: self.headers,
            auth_required: self.auth_required,
            tls_required: recipient.tls_required,
            tls_verify: recipient.tls_verify,
            tls_available: recipient.tls_available,
            max_payload: recipient.payload_max,
            jetstream: self.jetstream,
            // Omit our own URLs in lame duck mode, so that clients do not reconnect here.
            connect_urls: &urls.all[urls.local_count * usize::from(self.ldm)..],
            cluster: &self.topology.cluster,
            cluster_dynamic: self.topology.is_dynamic,
            ldm: self.ldm,
            client_id: recipient.client_id,
            client_ip: recipient.address.map(|ip| ip.to_canonical()),
            nonce: recipient.nonce,
            domain: &self.domain,
            login: (reason == InfoReason::Connected).then_some(Login {
                connect_info: true,
                remote_account: recipient.account,
                acc_is_sys: recipient.is_system,
            }),
            api_lvl: JETSTREAM_API_LEVEL,
        };

        out.extend_from_slice(b"INFO ");
        serde_json::to_writer(&mut *out, &fields).expect("the fields can be written as JSON");
        out.extend_from_slice(b" \r\n");
    }
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_false(value: &bool) -> bool {
    !*value
}
