//! The JSON of `INFO` and `CONNECT` between servers. *Control path.*
//!
//! Names are nats-server's (`server.go`, `route.go`). Unknown fields are ignored.

use serde::{Deserialize, Serialize};
use trunkline_configuration::model::SubjectRules;

/// The level of the protocol between servers that Trunkline speaks: the one with message traces.
pub const ROUTE_PROTOCOL: i64 = 3;
/// The lowest level on a route port: the one with accounts.
pub const ROUTE_PROTOCOL_MIN: i64 = 2;

/// The `INFO` is about another cluster, which its receiver should dial too.
pub const GATEWAY_GOSSIP: u8 = 1;
/// Before and after the first list of an account's subscriptions.
pub const GATEWAY_LIST_BEGINS: u8 = 2;
pub const GATEWAY_LIST_ENDS: u8 = 3;

/// Room for the headers that servers add to a message whose size has been checked.
pub const GROWTH_BYTES: usize = 16 << 10;

/// What a server says of itself, or of a server that it has met.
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
    /// The URL of its route port. A server that has met it fills this in, unless it advertises one.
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
    /// It takes `LS+` and `LMSG` with the origin of a leaf node.
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// It takes `LS-` with that origin, too.
    #[serde(skip_serializing_if = "is_default")]
    pub lnocu: bool,
    /// 0 or less: it has one connection for all accounts.
    #[serde(skip_serializing_if = "is_default")]
    pub route_pool_size: i64,
    /// The place of this connection in the pool. The server that has dialled chooses it.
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
    /// The `INFO` is about this gateway.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
    /// Where the servers of its cluster accept gateways, and where it does, as `host:port`.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_urls: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_url: String,
    /// [`GATEWAY_GOSSIP`], [`GATEWAY_LIST_BEGINS`] or [`GATEWAY_LIST_ENDS`].
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_cmd: u8,
    /// The account of a list, as Base64.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_cmd_payload: String,
    /// It understands `_GR_` in reply subjects.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_nrp: bool,
    /// It announces all its subscriptions to gateways, and wants no other messages.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway_iom: bool,
    /// The number of the connection. Only the ports for clients and leaf nodes say it.
    #[serde(skip_serializing_if = "is_default")]
    pub client_id: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub nonce: String,
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// A Trunkline says on its routes that it has no JetStream. Earlier versions do not.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_plain: bool,
    /// A Trunkline that takes replica links says on its routes how many shards it has.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_shards: u8,
    /// Asks for a replica link between a shard of the sender and one of the receiver. On a new
    /// connection, that becomes the link. On a route, the receiver is to dial it.
    #[serde(skip_serializing_if = "is_default")]
    pub trunkline_replica_link: Option<[u8; 2]>,
    #[serde(skip_serializing_if = "is_default")]
    pub domain: String,
    /// Where leaf nodes are accepted, as `host:port`.
    #[serde(skip_serializing_if = "is_default")]
    pub leafnode_urls: Vec<String>,
    /// It answers the `CONNECT` of a leaf node with an `INFO` that has `connect_info`.
    #[serde(skip_serializing_if = "is_default")]
    pub info_on_connect: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub connect_info: bool,
    /// The account into which it has put the leaf node.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub acc_is_sys: bool,
    /// The `max_payload` of this link to a leaf node or a hub. With it, a Trunkline also says that
    /// it takes [`GROWTH_BYTES`] more, if these are headers.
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

/// Whether a server that is met because of an `INFO` is gossiped about in turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum GossipMode {
    #[default]
    Default,
    Disabled,
    /// Even by the server that has learnt of it by gossip.
    Override,
}

/// The login of a server that has dialled.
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
    /// The id of the server.
    pub name: String,
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster_dynamic: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub lnoc: bool,
    /// Only clients have a language.
    #[serde(skip_serializing_if = "is_default")]
    pub lang: String,
    /// Only gateways have one.
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
}

/// The login of a leaf node.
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
    /// The server that has dialled is the hub.
    #[serde(skip_serializing_if = "is_default")]
    pub is_hub: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub cluster: String,
    #[serde(skip_serializing_if = "is_default")]
    pub headers: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub jetstream: bool,
    /// Subjects that it does not want to get.
    #[serde(skip_serializing_if = "is_default")]
    pub deny_pub: Vec<String>,
    /// It wants to hear nothing of other leaf nodes.
    #[serde(skip_serializing_if = "is_default")]
    pub isolate: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub compress_mode: String,
    /// Its own account for this connection.
    #[serde(skip_serializing_if = "is_default")]
    pub remote_account: String,
    #[serde(skip_serializing_if = "is_default")]
    pub protocol: i64,
    /// Only clients have a language.
    #[serde(skip_serializing_if = "is_default")]
    pub lang: String,
    /// Only gateways have one.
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

/// Without the credentials.
impl std::fmt::Debug for LeafConnect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("LeafConnect");
        fields.field("name", &self.name).finish_non_exhaustive()
    }
}

/// For whom a port is.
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
    /// The port that greets with this `INFO`.
    pub fn port_kind(&self) -> PortKind {
        let is_for_leafs = self.info_on_connect || !self.leafnode_urls.is_empty();
        match self.client_id {
            _ if !self.gateway.is_empty() => PortKind::Gateway,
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

/// Without the password.
impl std::fmt::Debug for RouteConnect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("RouteConnect");
        fields.field("name", &self.name).finish_non_exhaustive()
    }
}

impl Rules {
    /// `None` for rules that allow everything.
    pub fn of(rules: &SubjectRules) -> Option<Rules> {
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
