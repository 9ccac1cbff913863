//! The JSON of `INFO`. *Control path.*
//!
//! Names and order of the fields are those of nats-server (`server.go`), and so are the fields that
//! are omitted when they are empty.

use serde::Serialize;
use std::net::IpAddr;
use std::sync::Arc;
use trunkline_configuration::config::{JETSTREAM_API_LEVEL, Labels, NATS_SERVER_VERSION, Options};

/// The value of `go`, by which `trunkline migrate` knows a server with `strict_compatibility`.
pub const NO_GO_VERSION: &str = "none";

/// The fields of `INFO` that are the same for all clients.
#[derive(Clone, Debug)]
pub struct ServerInfo {
    pub server_id: String,
    pub server_name: String,
    /// The version of nats-server that has the same client protocol. Clients choose their features
    /// by it.
    pub version: String,
    /// The version of Trunkline.
    pub trunkline: String,
    /// With `strict_compatibility`, clients are not told that version.
    pub is_strict: bool,
    pub proto: u8,
    /// nats-server has its Go version here. Some tools print the field, so it must exist. Ours
    /// is [`NO_GO_VERSION`].
    pub go: String,
    pub host: String,
    pub port: u16,
    pub headers: bool,
    pub auth_required: bool,
    pub topology: Arc<Topology>,
    /// The `INFO` is for clients of a WebSocket.
    pub is_for_websocket: bool,
    /// The host and port that clients of a WebSocket get, if the server has any.
    pub websocket: Option<(String, u16)>,
    /// For the monitor.
    pub mqtt_port: Option<u16>,
    /// Lame duck mode: the server will stop soon, and clients should reconnect to another one.
    pub ldm: bool,
    pub jetstream: bool,
    /// Of JetStream; empty if it has none.
    pub domain: String,
    /// For events in the system account. Clients do not get them.
    pub labels: Arc<Labels>,
}

/// What clients learn of the cluster. All is empty if the server is in none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    pub cluster: String,
    /// The name is a generated one.
    pub is_dynamic: bool,
    pub connect_urls: Urls,
    pub websocket_urls: Urls,
    /// Where the servers of the cluster accept leaf nodes, as `host:port`. This one comes first.
    pub leafnode_urls: Vec<String>,
    /// Only of a server with JetStream. Clients do not learn it.
    pub routed: Routed,
}

/// What the routes of a server lead to. A new JetStream cluster waits for these servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routed {
    /// The configured routes that lead to no server, as `host:port`.
    pub unanswered: Vec<String>,
    /// The names of the linked servers that have JetStream, or do not say.
    pub with_jetstream: Vec<String>,
    /// How many linked servers have no JetStream, and how many configured routes lead to them.
    pub plain_servers: usize,
    pub plain_routes: usize,
}

impl Topology {
    /// Whether clients and leaf nodes are told the same of both.
    pub fn looks_like(&self, other: &Topology) -> bool {
        let routed = other.routed.clone();
        Topology {
            routed,
            ..self.clone()
        } == *other
    }
}

/// Where clients reach the servers of a cluster, as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Urls {
    pub all: Vec<String>,
    /// So many at the beginning lead to this server.
    pub own: usize,
}

/// All fields, in nats-server's order.
#[derive(Serialize)]
struct Fields<'a> {
    server_id: &'a str,
    server_name: &'a str,
    version: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    trunkline: Option<&'a str>,
    proto: u8,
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

/// The fields of [`Occasion::Connected`].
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
pub enum Occasion {
    /// The first line of the connection.
    Greeting,
    /// Something in the `INFO` has changed.
    Announcement,
    /// After the first `PING` of a client with `protocol` 1. It names the client's account.
    Connected,
}

/// The client that gets an `INFO`.
#[derive(Clone, Copy, Debug)]
pub struct Addressee<'a> {
    pub client_id: u64,
    /// `None` while only the address of its proxy is known.
    pub address: Option<IpAddr>,
    /// Only in the greeting, and only if clients may log in with nkeys.
    pub nonce: Option<&'a str>,
    /// The client's account.
    pub account: &'a str,
    /// The account is the system account.
    pub is_system: bool,
    /// The largest payload that the client may send. An account may have a lower limit than the
    /// server.
    pub payload_max: usize,
    /// The client must use TLS.
    pub tls_required: bool,
    /// A client with TLS needs a certificate.
    pub tls_verify: bool,
    /// The client may use TLS.
    pub tls_available: bool,
}

impl ServerInfo {
    /// The `INFO` of a server with these options. The caller sets `auth_required`, and the address
    /// if the server knows a better one than the configured one.
    pub fn new(options: &Options, server_id: &str) -> ServerInfo {
        let server_name = options.server_name.as_deref().unwrap_or(server_id);
        ServerInfo {
            server_id: server_id.to_owned(),
            server_name: server_name.to_owned(),
            version: NATS_SERVER_VERSION.to_owned(),
            trunkline: env!("CARGO_PKG_VERSION").to_owned(),
            is_strict: options.strict_compatibility,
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

    /// The same for the clients of a WebSocket.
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
    pub fn write_line(&self, into: &mut Vec<u8>, to: &Addressee<'_>, occasion: Occasion) {
        let urls = if self.is_for_websocket {
            &self.topology.websocket_urls
        } else {
            &self.topology.connect_urls
        };
        let fields = Fields {
            server_id: &self.server_id,
            server_name: &self.server_name,
            version: &self.version,
            trunkline: (!self.is_strict).then_some(&self.trunkline),
            proto: self.proto,
            go: &self.go,
            host: &self.host,
            port: self.port,
            headers: self.headers,
            auth_required: self.auth_required,
            tls_required: to.tls_required,
            tls_verify: to.tls_verify,
            tls_available: to.tls_available,
            max_payload: to.payload_max,
            jetstream: self.jetstream,
            // Clients must not come back to a lame duck.
            connect_urls: &urls.all[urls.own * usize::from(self.ldm)..],
            cluster: &self.topology.cluster,
            cluster_dynamic: self.topology.is_dynamic,
            ldm: self.ldm,
            client_id: to.client_id,
            client_ip: to.address.map(|ip| ip.to_canonical()),
            nonce: to.nonce,
            domain: &self.domain,
            login: (occasion == Occasion::Connected).then_some(Login {
                connect_info: true,
                remote_account: to.account,
                acc_is_sys: to.is_system,
            }),
            api_lvl: JETSTREAM_API_LEVEL,
        };
        into.extend_from_slice(b"INFO ");
        serde_json::to_writer(&mut *into, &fields).expect("the fields can be written as JSON");
        into.extend_from_slice(b" \r\n");
    }
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_false(value: &bool) -> bool {
    !*value
}
