//! MQTT options.
//!
//! *Control path.* No I/O. `config::file` parses the block.

use super::table::Options;
use super::tls::Tls;
use crate::model::Auth;
use std::time::Duration;
use trunkline_base::fnv::fnv_1a_64;

/// Prefix of the subjects that MQTT clients cannot subscribe to, because they carry all topics.
pub const RESERVED_PREFIX: &str = "$MQTT.";

/// Prefix of the internal subjects between shards with MQTT clients and their session store (the
/// service that keeps an account's MQTT sessions in a stream). Clients can neither publish nor
/// subscribe to them, and no wildcard matches them.
pub const PRIVATE_PREFIX: &str = "$MQTT.TL.";

/// Prefix of the subjects of queued messages and their copies, as in nats-server.
pub const QUEUED_PREFIX: &str = "$MQTT.msgs.";

/// Prefix of the subjects of retained messages and their copies, as in nats-server.
pub const RETAINED_PREFIX: &str = "$MQTT.rmsgs.";

/// Prefixes of the copies sent to sessions in other JetStream domains. Clients cannot publish to
/// them, and only patterns that start with `$MQTT` match them.
pub const COPY_PREFIXES: [&str; 2] = [QUEUED_PREFIX, RETAINED_PREFIX];

/// Prefix of the stream names of an account's session stores, other than the first.
pub const EXTRA_STREAM_PREFIX: &str = "$MQTT_keeper_";

pub const SESSION_STORES_MAX: u8 = 32;

/// The index of the session store that uses `stream`. `None` for the first store, and for any other
/// stream.
pub fn extra_store_index(stream: &str) -> Option<u8> {
    let digits = stream.strip_prefix(EXTRA_STREAM_PREFIX)?;
    let index: u8 = digits.parse().ok()?;
    (index < SESSION_STORES_MAX && !digits.starts_with(['0', '+'])).then_some(index)
}

#[inline]
pub fn is_copy(subject: &[u8]) -> bool {
    COPY_PREFIXES
        .iter()
        .any(|prefix| subject.starts_with(prefix.as_bytes()))
}

/// Hashes a JetStream domain, or the name of a single server, to a non-zero site ID.
pub fn site_id(name: &str) -> u32 {
    u32::try_from(fnv_1a_64(name.as_bytes()) >> 33)
        .expect("a u64 shifted right by 33 fits in a u32")
        + 1
}

/// The MQTT listener, and the settings for MQTT clients, including those on WebSocket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mqtt {
    /// The address or host name to listen on. Empty means all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    pub tls: Option<Tls>,
    /// This and the next two fields override the server-wide settings.
    pub auth: Option<Auth>,
    pub auth_timeout: Option<Duration>,
    pub no_auth_user: Option<String>,
    pub ack_wait: Option<Duration>,
    pub api_timeout: Option<Duration>,
    /// 0 selects the default.
    pub max_ack_pending: u16,
    pub js_domain: String,
    /// 0 means one replica per configured route, up to 3.
    pub stream_replicas: u8,
    /// The minimum number of session stores per account. 0 if unset.
    pub session_stores: u8,
    pub rejects_qos2: bool,
    pub downgrades_qos2: bool,
    pub max_session_bytes: u64,
    /// The maximum time that a session outlives its connection.
    pub max_session_expiry: Option<Duration>,
}

impl Default for Mqtt {
    fn default() -> Mqtt {
        Mqtt {
            host: String::new(),
            port: 0,
            tls: None,
            auth: None,
            auth_timeout: None,
            no_auth_user: None,
            ack_wait: None,
            api_timeout: None,
            max_ack_pending: 0,
            js_domain: String::new(),
            stream_replicas: 0,
            session_stores: 0,
            rejects_qos2: false,
            downgrades_qos2: false,
            max_session_bytes: 1 << 30,
            max_session_expiry: None,
        }
    }
}

impl Mqtt {
    /// How long until unacknowledged messages are resent to an MQTT 3.1.1 client.
    pub fn resend_interval(&self) -> Duration {
        self.ack_wait.unwrap_or(Duration::from_secs(30))
    }

    /// How long a client waits for the session store.
    pub fn session_store_timeout(&self) -> Duration {
        self.api_timeout.unwrap_or(Duration::from_secs(5))
    }

    pub fn in_flight_max(&self) -> u16 {
        match self.max_ack_pending {
            0 => 1024,
            max => max,
        }
    }
}

impl Options {
    /// The JetStream domain that holds an account's MQTT sessions. Empty for the server's own
    /// JetStream.
    pub fn mqtt_domain(&self, account: &str) -> &str {
        let block_domain = self.mqtt.as_ref().map(|mqtt| &mqtt.js_domain);
        let configured = self.default_js_domains.get(account).or(block_domain);
        let local_domain = self
            .jetstream
            .as_ref()
            .map(|local_domain| &local_domain.domain);
        configured
            .filter(|configured| Some(*configured) != local_domain)
            .map_or("", String::as_str)
    }

    /// The site ID shared by all servers of this JetStream, or `None` for a server without links.
    /// All clusters without a domain get the same ID, because the clusters of one JetStream must
    /// agree on it.
    pub fn mqtt_site(&self, server_name: &str) -> Option<u32> {
        let is_clustered = self.cluster.is_some() || self.gateway.is_some();
        let domain = self
            .jetstream
            .as_ref()
            .map_or("", |jetstream| &jetstream.domain);
        let name = if is_clustered || !domain.is_empty() {
            domain
        } else {
            server_name
        };
        (is_clustered || self.has_leafs_or_gateways()).then(|| site_id(name))
    }

    /// Whether an account's session store is outside the server's own JetStream.
    pub fn has_remote_mqtt_store(&self, account: &str) -> bool {
        self.jetstream.is_none()
            || !self.mqtt_domain(account).is_empty()
            || self.default_js_domains.contains_key(account)
    }

    /// Whether MQTT clients of other servers may share an account's session store with those of
    /// this server.
    pub fn shares_mqtt_session_store(&self, account: &str) -> bool {
        self.cluster.is_some()
            || self.gateway.is_some()
            || self
                .leafnodes
                .as_ref()
                .is_some_and(|leafnodes| leafnodes.port.is_some())
            || self.has_remote_mqtt_store(account)
    }

    /// Whether an account's session store may be across a network link, and so can become
    /// unreachable.
    pub fn can_lose_mqtt_session_store(&self, account: &str) -> bool {
        self.cluster.is_some()
            || self.gateway.is_some()
            || self.has_leafs_or_gateways() && self.has_remote_mqtt_store(account)
    }

    /// The replica count for a new MQTT session stream.
    pub fn mqtt_replicas(&self) -> usize {
        match self.mqtt.as_ref().map_or(0, |mqtt| mqtt.stream_replicas) {
            0 => self
                .cluster
                .as_ref()
                .map_or(1, |cluster| cluster.routes.len().clamp(1, 3)),
            replicas => replicas.into(),
        }
    }
}
