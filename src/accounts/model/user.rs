//! Users and their credentials.
//!
//! *Control path.* The `auth` module compiles users into the structures that sessions query.
//! Modelled on nats-server's `opts.go` and `auth.go`.

use super::{Permissions, Secret, Trust};
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::peer_address::PeerCredentials;

/// The server's authentication mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Auth {
    /// No authentication: any client may connect.
    #[default]
    None,
    /// One user. The password may be empty, as in nats-server.
    UserPassword { user: String, password: Secret },
    /// A single token shared by all clients.
    Token(Secret),
    /// The users of all accounts. Names and keys are unique.
    Users(Vec<User>),
    /// Operator mode: users present a JWT from an account that a trusted operator has signed.
    Operators(Arc<Trust>),
}

/// A user in [`Auth::Users`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub credentials: Credentials,
    pub account: AccountId,
    /// The user's own permissions, or the defaults that apply to the user.
    pub permissions: Option<Permissions>,
    /// `None` means any type.
    pub connection_types: Option<Vec<ConnectionType>>,
    /// The client must come through a trusted proxy.
    pub proxy_required: bool,
}

impl User {
    /// The user's name or nkey.
    pub fn name(&self) -> &str {
        self.credentials.name()
    }

    /// Whether `name` is the user's name or nkey.
    pub fn has_name(&self, name: &str) -> bool {
        self.name() == name
    }

    pub fn allows_connection_type(&self, connection_type: ConnectionType) -> bool {
        let types = self.connection_types.as_ref();
        types.is_none_or(|types| types.contains(&connection_type.public_type()))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The password may be a bcrypt hash.
    Password { name: String, password: Secret },
    /// A public user nkey (`U…`). Its owner signs a nonce.
    Nkey(String),
    /// A local process that connects through the Unix socket, identified by its peer credentials.
    Process { name: String, rule: PeerRule },
}

impl Credentials {
    /// The user's name or nkey.
    pub fn name(&self) -> &str {
        match self {
            Credentials::Password { name, .. } | Credentials::Process { name, .. } => name,
            Credentials::Nkey(key) => key,
        }
    }
}

/// Matches local processes to a user. At least one field is set, and all fields that are set must
/// match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerRule {
    /// The Linux user that the process runs as.
    pub user: Option<u32>,
    /// A Linux group that the process is in.
    pub group: Option<u32>,
}

impl PeerRule {
    /// Whether the connection's peer process matches this rule. A network connection has no peer
    /// process, and never matches.
    pub fn matches(&self, peer: Option<&PeerCredentials>) -> bool {
        let Some(peer) = peer else {
            return false;
        };
        (self.user.is_some() || self.group.is_some())
            && self.user.is_none_or(|user| user == peer.uid)
            && self.group.is_none_or(|group| peer.is_in_group(group))
    }
}

/// How a connection reaches the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionType {
    Standard,
    Websocket,
    Leafnode,
    LeafnodeWebsocket,
    Mqtt,
    MqttWebsocket,
    InProcess,
    /// The HTTP gateway. A Trunkline extension.
    Http,
    /// A login on the console's port. It uses the server's users and its own TLS settings, so the
    /// `websocket` block does not apply. In all other respects it counts as
    /// [`ConnectionType::Websocket`].
    Console,
}

impl ConnectionType {
    /// The type under which this one appears in configurations, JWTs and monitoring.
    pub fn public_type(self) -> ConnectionType {
        match self {
            ConnectionType::Console => ConnectionType::Websocket,
            other => other,
        }
    }

    pub fn is_leaf(self) -> bool {
        matches!(
            self,
            ConnectionType::Leafnode | ConnectionType::LeafnodeWebsocket
        )
    }

    #[inline]
    pub fn is_mqtt(self) -> bool {
        matches!(self, ConnectionType::Mqtt | ConnectionType::MqttWebsocket)
    }

    /// All types with their names in configurations and tokens.
    pub const NAMES: [(&str, ConnectionType); 8] = [
        ("STANDARD", ConnectionType::Standard),
        ("WEBSOCKET", ConnectionType::Websocket),
        ("LEAFNODE", ConnectionType::Leafnode),
        ("LEAFNODE_WS", ConnectionType::LeafnodeWebsocket),
        ("MQTT", ConnectionType::Mqtt),
        ("MQTT_WS", ConnectionType::MqttWebsocket),
        ("IN_PROCESS", ConnectionType::InProcess),
        ("HTTP", ConnectionType::Http),
    ];

    /// Looks up a type by name, ignoring case.
    pub fn from_name(name: &str) -> Option<ConnectionType> {
        let mut names = ConnectionType::NAMES.iter();
        let found = names.find(|(candidate, _)| candidate.eq_ignore_ascii_case(name));
        found.map(|(_, connection_type)| *connection_type)
    }
}
