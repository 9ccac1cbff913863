//! The JSON of `INFO` and `CONNECT` between servers. *Control path.*
//!
//! Names are nats-server's (`server.go`, `route.go`). Unknown fields are ignored.

use serde::{Deserialize, Serialize};
use trunkline_configuration::model::SubjectRules;

/// The server-to-server protocol version that Trunkline implements. This version added message
/// traces.
pub const ROUTE_PROTOCOL: i64 = 3;
/// The lowest protocol version accepted on a route port. This version added accounts.
pub const ROUTE_PROTOCOL_MIN: i64 = 2;

/// A value of `gateway_cmd`: the `INFO` describes another cluster, which the receiver should dial
/// too.
pub const GATEWAY_GOSSIP: u8 = 1;
/// This command and the next bracket the initial list of an account's subscriptions.
pub const GATEWAY_LIST_START: u8 = 2;
pub const GATEWAY_LIST_END: u8 = 3;

/// Allowance for the headers that servers add to a message after its size was checked.
pub const HEADER_GROWTH_BYTES: usize = 16 << 10;

/// A server's `INFO`, describing itself or gossiping about a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteInfo {
    pub server_id: String,
    pub server_name: String,
    pub version: String,
    /// The version of Trunkline. Empty for nats-server, which also drops the field when it gossips.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline: String,
    pub proto: i64,
    pub go: String,
    pub host: String,
    pub port: u16,
    pub headers: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub auth_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_required: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    pub max_payload: i64,
    /// The URL of the server's route port. Unless the server advertises one, a gossiping peer fills
    /// it in.
    #[serde(skip_serializing_if = "is_default")]
    pub ip: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_dynamic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub connect_urls: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ws_connect_urls: Vec<String>,
    /// Lame duck mode.
    #[serde(skip_serializing_if = "is_default")]
    pub ldm: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub compression: String,
    #[serde(skip_serializing_if = "is_default")]
    pub import: Option<Rules>,
    #[serde(skip_serializing_if = "is_default")]
    pub export: Option<Rules>,
    /// The server accepts `LS+` and `LMSG` with a leaf node origin.
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// The server also accepts `LS-` with an origin.
    #[serde(skip_serializing_if = "is_default")]
    pub lnocu: bool,
    /// 0 or less means a single connection for all accounts.
    #[serde(skip_serializing_if = "is_default")]
    pub route_pool_size: i64,
    /// This connection's index in the pool, chosen by the dialling server.
    #[serde(skip_serializing_if = "is_default")]
    pub route_pool_idx: i64,
    /// The pinned account of this connection.
    #[serde(skip_serializing_if = "is_default")]
    pub route_account: String,
    /// A request to pin `route_account`, after a reload.
    #[serde(skip_serializing_if = "is_default")]
    pub route_acc_add_reqid: String,
    #[serde(skip_serializing_if = "is_default")]
    pub gossip_mode: GossipMode,
    /// The name of the gateway that the `INFO` describes.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
    /// The gateway addresses of the server's cluster, and of the server itself, as `host:port`.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_urls: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_url: String,
    /// [`GATEWAY_GOSSIP`], [`GATEWAY_LIST_START`] or [`GATEWAY_LIST_END`].
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_cmd: u8,
    /// The account whose subscription list starts or ends, as Base64.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_cmd_payload: String,
    /// The server supports `_GR_` in reply subjects.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_nrp: bool,
    /// Interest-only mode: the server announces all its subscriptions to gateways, and wants only
    /// matching messages.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_iom: bool,
    /// The connection ID. Only sent on client and leaf node ports.
    #[serde(skip_serializing_if = "is_default")]
    pub client_id: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub nonce: String,
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// Set on routes by a Trunkline server without JetStream. Earlier versions do not set it.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_plain: bool,
    /// The shard count, sent on routes by a Trunkline server that accepts replica links.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_shards: u8,
    /// Requests a replica link between a shard of the sender and a shard of the receiver. The value
    /// is the two shard numbers. On a new connection, that connection becomes the link. On a route,
    /// this asks the receiver to dial the link.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_replica_link: Option<[u8; 2]>,
    #[serde(skip_serializing_if = "is_default")]
    pub domain: String,
    /// Where leaf nodes are accepted, as `host:port`.
    #[serde(skip_serializing_if = "is_default")]
    pub leafnode_urls: Vec<String>,
    /// The server answers a leaf node's `CONNECT` with an `INFO` that has `connect_info`.
    #[serde(skip_serializing_if = "is_default")]
    pub info_on_connect: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub connect_info: bool,
    /// The account to which the server bound the leaf node.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub acc_is_sys: bool,
    /// The `max_payload` of this leaf node link. It also signals that this Trunkline server accepts
    /// `HEADER_GROWTH_BYTES` of additional headers.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_max_payload: usize,
}

/// Subjects that a server imports or exports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    #[serde(skip_serializing_if = "is_default")]
    pub allow: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub deny: Vec<String>,
}

/// Whether a server that is discovered through an `INFO` is gossiped in turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum GossipMode {
    #[default]
    Default,
    Disabled,
    /// Gossip even if the server was itself discovered by gossip.
    Override,
}

/// The `CONNECT` of a dialling server.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteConnect {
    pub echo: bool,
    pub verbose: bool,
    pub pedantic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(skip_serializing_if = "is_default")]
    pub pass: String,
    pub tls_required: bool,
    pub headers: bool,
    /// The server ID.
    pub name: String,
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_dynamic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// Only set by clients.
    #[serde(skip_serializing_if = "is_default")]
    pub lang: String,
    /// Only set by gateways.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
}

/// The `CONNECT` of a leaf node.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeafConnect {
    #[serde(skip_serializing_if = "is_default")]
    pub version: String,
    /// The version of Trunkline. Empty for nats-server.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline: String,
    #[serde(skip_serializing_if = "is_default")]
    pub nkey: String,
    #[serde(skip_serializing_if = "is_default")]
    pub jwt: String,
    #[serde(skip_serializing_if = "is_default")]
    pub sig: String,
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    #[serde(skip_serializing_if = "is_default")]
    pub pass: String,
    #[serde(skip_serializing_if = "is_default")]
    pub auth_token: String,
    #[serde(skip_serializing_if = "is_default")]
    pub server_id: String,
    #[serde(skip_serializing_if = "is_default")]
    pub domain: String,
    /// The name of the server.
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    /// The dialling server is the hub.
    #[serde(skip_serializing_if = "is_default")]
    pub is_hub: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub headers: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// Subjects that the leaf node does not want to receive.
    #[serde(skip_serializing_if = "is_default")]
    pub deny_pub: Vec<String>,
    /// The leaf node wants to be isolated from other leaf nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub isolate: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub compress_mode: String,
    /// The leaf node's local account for this connection.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: i64,
    /// Only set by clients.
    #[serde(skip_serializing_if = "is_default")]
    pub lang: String,
    /// Only set by gateways.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
    /// As [`RouteInfo::trunkline_max_payload`].
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_max_payload: usize,
}

impl LeafConnect {
    /// `CONNECT {…}\r\n`.
    pub fn line(&self) -> Vec<u8> {
        line("CONNECT", self)
    }
}

/// Omits the credentials.
impl std::fmt::Debug for LeafConnect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("LeafConnect");
        fields.field("name", &self.name).finish_non_exhaustive()
    }
}

/// The kind of peer that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    Client,
    Route,
    Gateway,
    Leaf,
}

impl std::fmt::Display for PortKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            PortKind::Client => "a port for clients",
            PortKind::Route => "a port for routes",
            PortKind::Gateway => "a port for gateways",
            PortKind::Leaf => "a port for leaf nodes",
        })
    }
}

impl RouteInfo {
    /// Infers the kind of port that sent this `INFO`.
    pub fn port_kind(&self) -> PortKind {
        if !self.gateway.is_empty() {
            return PortKind::Gateway;
        }

        let is_for_leafs = self.info_on_connect || !self.leafnode_urls.is_empty();
        match self.client_id {
            0 if self.proto >= ROUTE_PROTOCOL_MIN => PortKind::Route,
            1.. if is_for_leafs => PortKind::Leaf,
            _ => PortKind::Client,
        }
    }

    /// `INFO {…}\r\n`.
    pub fn line(&self) -> Vec<u8> {
        line("INFO", self)
    }
}

impl RouteConnect {
    /// `CONNECT {…}\r\n`.
    pub fn line(&self) -> Vec<u8> {
        line("CONNECT", self)
    }
}

/// Omits the password.
impl std::fmt::Debug for RouteConnect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("RouteConnect");
        fields.field("name", &self.name).finish_non_exhaustive()
    }
}

impl Rules {
    /// `None` for rules that allow everything.
    pub fn from_subject_rules(rules: &SubjectRules) -> Option<Rules> {
        let rules = Rules {
            allow: rules.allow.clone().unwrap_or_default(),
            deny: rules.deny.clone(),
        };
        (!is_default(&rules)).then_some(rules)
    }
}

impl From<u8> for GossipMode {
    fn from(number: u8) -> GossipMode {
        match number {
            1 => GossipMode::Disabled,
            2 => GossipMode::Override,
            _ => GossipMode::Default,
        }
    }
}

impl From<GossipMode> for u8 {
    fn from(mode: GossipMode) -> u8 {
        mode as u8
    }
}

fn line(verb: &str, json: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_string(json).expect("plain data turns into JSON");
    format!("{verb} {json}\r\n").into_bytes()
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
