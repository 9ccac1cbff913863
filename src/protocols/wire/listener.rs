//! Listener policies: what a listener requires of a connection before its session starts. *At start
//! and on reload.*
//!
//! All shards share one list of policies, which a reload replaces. A connection carries only a
//! [`ListenerId`]. The shard that receives the connection looks the policy up in its current list.

use super::handshake::Greeting;
use super::tls::Acceptor;
use super::websocket;
use std::sync::Arc;
use trunkline_configuration::config::tls::HandshakeFirst;
use trunkline_configuration::config::{Console, HttpGateway};
use trunkline_configuration::model::ConnectionType;

/// An index into the list of listeners, stable for the lifetime of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerId(pub u8);

/// The policies of all listeners, in the order of their [`ListenerId`].
pub type ListenerPolicies = Arc<[Arc<ListenerPolicy>]>;

/// The stages (TLS, WebSocket and other steps between a socket and its session) of a listener's
/// connections. The default has none, so sessions start immediately.
#[derive(Clone, Debug, Default)]
pub struct ListenerPolicy {
    /// A PROXY header may come first.
    pub proxy_protocol: bool,
    /// Plaintext connections are accepted as well as TLS.
    pub allow_non_tls: bool,
    pub tls: Option<Arc<Acceptor>>,
    /// Connections start with a WebSocket upgrade request, after TLS.
    pub websocket: Option<Arc<websocket::Policy>>,
    /// Connections carry requests for the HTTP gateway.
    pub http_gateway: Option<Arc<HttpGateway>>,
    /// Connections carry requests for console pages as well as WebSocket upgrades.
    pub console: Option<Arc<Console>>,
    /// The listener is for leaf nodes.
    pub is_for_leafs: bool,
    /// The listener is for MQTT.
    pub is_for_mqtt: bool,
}

/// The TLS settings that a listener advertises to its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsOffer {
    /// Clients must use TLS.
    pub is_required: bool,
    /// Clients may use TLS.
    pub is_optional: bool,
    /// TLS clients must present a certificate.
    pub verifies_clients: bool,
}

impl TlsOffer {
    /// For listeners without TLS.
    pub const NONE: TlsOffer = TlsOffer {
        is_required: false,
        is_optional: false,
        verifies_clients: false,
    };
}

impl ListenerPolicy {
    /// Whether this listener's connections go through a `Handshake` before their sessions start.
    pub fn has_stages(&self) -> bool {
        self.proxy_protocol
            || self.tls.is_some()
            || self.websocket.is_some()
            || self.is_for_leafs
            || self.is_for_mqtt
    }

    /// Whether the HTTP thread accepts this listener's connections, instead of shard 0, and relays
    /// their bytes to a shard.
    pub fn is_relayed(&self) -> bool {
        self.http_gateway.is_some()
            || self.console.is_some()
            || self
                .websocket
                .as_ref()
                .is_some_and(|policy| policy.options.http2)
    }

    /// The connection type, checked against each user's allowed connection types.
    pub fn connection_type(&self) -> ConnectionType {
        match self.websocket {
            Some(_) if self.console.is_some() => ConnectionType::Console,
            Some(_) => ConnectionType::Websocket,
            None if self.http_gateway.is_some() => ConnectionType::Http,
            None if self.is_for_leafs => ConnectionType::Leafnode,
            None if self.is_for_mqtt => ConnectionType::Mqtt,
            None => ConnectionType::Standard,
        }
    }

    pub fn tls_offer(&self) -> TlsOffer {
        self.tls.as_ref().map_or(TlsOffer::NONE, |tls| TlsOffer {
            is_required: !self.allow_non_tls,
            // nats-server advertises both flags to WebSocket clients.
            is_optional: self.allow_non_tls || self.websocket.is_some(),
            verifies_clients: tls.verifies_clients(),
        })
    }

    /// The greeting for a client that is rejected immediately because the server has too many
    /// connections. `None` if no `INFO` can be sent, because another handshake must come first.
    pub fn rejection_greeting(&self) -> Option<Greeting> {
        if self.websocket.is_some() {
            return None;
        }
        let tls_first = self.tls.as_ref().map(|tls| tls.handshake_first());
        matches!(tls_first, None | Some(HandshakeFirst::No)).then_some(Greeting {
            tls: self.tls_offer(),
            force_tls_required: false,
            include_client_ip: !self.proxy_protocol,
            ..Greeting::PLAIN
        })
    }
}
