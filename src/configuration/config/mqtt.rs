//! How the server speaks MQTT.
//!
//! *Control path.* Pure. `config::file` reads the block.

use super::table::Options;
use super::tls::Tls;
use crate::model::Auth;
use std::time::Duration;
use trunkline_base::fnv::fnv_1a_64;

/// Begins the subjects that MQTT clients cannot subscribe to. They carry all topics.
pub const RESERVED_PREFIX: &str = "$MQTT.";

/// Begins the subjects between the shards with MQTT clients and their session store. Clients can
/// neither publish nor subscribe to them, and no wildcard matches them.
pub const PRIVATE_PREFIX: &str = "$MQTT.TL.";

/// Begins the subjects of queued messages and of their copies, as in nats-server.
pub const QUEUED_PREFIX: &str = "$MQTT.msgs.";

/// Begins the subjects of retained messages and of their copies, as in nats-server.
pub const RETAINED_PREFIX: &str = "$MQTT.rmsgs.";

/// Begin the subjects of copies for the sessions of other JetStreams. Clients cannot publish to
/// them, and only patterns that begin with `$MQTT` match them.
pub const COPY_PREFIXES: [&str; 2] = [QUEUED_PREFIX, RETAINED_PREFIX];

/// Begins the names of the streams of an account's session stores, except the first.
pub const FURTHER_STREAM_PREFIX: &str = "$MQTT_keeper_";

pub const SESSION_STORES_MAX: u8 = 32;

/// The index of the session store on this stream, if that is one behind the first.
pub fn further_store_of(stream: &str) -> Option<u8> {
    let digits = stream.strip_prefix(FURTHER_STREAM_PREFIX)?;
    let index: u8 = digits.parse().ok()?;
    (index < SESSION_STORES_MAX && !digits.starts_with(['0', '+'])).then_some(index)
}

#[inline]
pub fn is_copy(subject: &[u8]) -> bool {
    COPY_PREFIXES
        .iter()
        .any(|prefix| subject.starts_with(prefix.as_bytes()))
}

/// The site of a JetStream with this domain, or of a single server with this name. It is never 0.
pub fn site_named(name: &str) -> u32 {
    u32::try_from(fnv_1a_64(name.as_bytes()) >> 33).expect("it has 31 bits") + 1
}

/// The listener for MQTT, and what holds for its clients, also over WebSocket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mqtt {
    /// An address or a name. Empty for all addresses.
    pub host: String,
    /// 0 lets the kernel choose.
    pub port: u16,
    pub tls: Option<Tls>,
    /// These three stand in place of the server's.
    pub auth: Option<Auth>,
    pub auth_timeout: Option<Duration>,
    pub no_auth_user: Option<String>,
    pub ack_wait: Option<Duration>,
    pub api_timeout: Option<Duration>,
    /// 0 is the default.
    pub max_ack_pending: u16,
    pub js_domain: String,
    /// 0: as many as there are routes, and 3 at most.
    pub stream_replicas: u8,
    /// The session stores that an account is to have at least. 0 if it is not set.
    pub session_stores: u8,
    pub rejects_qos2: bool,
    pub downgrades_qos2: bool,
    pub max_session_bytes: u64,
    /// The longest time for which a session outlives its connection.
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
    /// When a client of 3.1.1 gets unacknowledged messages again.
    pub fn resend_after(&self) -> Duration {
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
    /// The domain with the MQTT sessions of an account. Empty for the server's own JetStream.
    pub fn mqtt_domain(&self, account: &str) -> &str {
        let of_block = self.mqtt.as_ref().map(|mqtt| &mqtt.js_domain);
        let wanted = self.default_js_domains.get(account).or(of_block);
        let own = self.jetstream.as_ref().map(|own| &own.domain);
        wanted
            .filter(|wanted| Some(*wanted) != own)
            .map_or("", String::as_str)
    }

    /// A number that all servers of this JetStream have. `None` for a server without links. All
    /// clusters without a domain have the same one, since the clusters of one JetStream must agree.
    pub fn mqtt_site(&self, server_name: &str) -> Option<u32> {
        let is_joined = self.cluster.is_some() || self.gateway.is_some();
        let domain = self.jetstream.as_ref().map_or("", |own| &own.domain);
        let name = if is_joined || !domain.is_empty() {
            domain
        } else {
            server_name
        };
        (is_joined || self.has_edges()).then(|| site_named(name))
    }

    /// Whether the session store of an account is not in the server's own JetStream.
    pub fn has_mqtt_elsewhere(&self, account: &str) -> bool {
        self.jetstream.is_none()
            || !self.mqtt_domain(account).is_empty()
            || self.default_js_domains.contains_key(account)
    }

    /// Whether the devices of other servers may have the same session store as those of this one.
    pub fn shares_mqtt_session_store(&self, account: &str) -> bool {
        self.cluster.is_some()
            || self.gateway.is_some()
            || self
                .leafnodes
                .as_ref()
                .is_some_and(|own| own.port.is_some())
            || self.has_mqtt_elsewhere(account)
    }

    /// Whether a link lies between this server and the session store of an account, or may.
    pub fn can_lose_mqtt_session_store(&self, account: &str) -> bool {
        self.cluster.is_some()
            || self.gateway.is_some()
            || self.has_edges() && self.has_mqtt_elsewhere(account)
    }

    /// The replicas of a new stream for MQTT sessions.
    pub fn mqtt_replicas(&self) -> usize {
        match self.mqtt.as_ref().map_or(0, |mqtt| mqtt.stream_replicas) {
            0 => self
                .cluster
                .as_ref()
                .map_or(1, |own| own.routes.len().clamp(1, 3)),
            replicas => replicas.into(),
        }
    }
}
