//! What a listener asks of its connections before their sessions begin. *At start and on reload.*
//!
//! Each listener has a policy of its own. All shards share the list of policies, and a reload makes
//! a new list. A connection names its listener by the [`ListenerId`], so it gets the policy of the
//! list that its shard has when the connection arrives there.

use super::handshake::Greeting;
use super::tls::Acceptor;
use super::websocket;
use std::sync::Arc;
use trunkline_configuration::config::tls::HandshakeFirst;
use trunkline_configuration::config::{Console, HttpGateway};
use trunkline_configuration::model::ConnectionType;

/// A listener's position in the list of listeners, which stays the same while the server runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerId(pub u8);

/// The policies of all listeners, in the order of their [`ListenerId`].
pub type ListenerPolicies = Arc<[Arc<ListenerPolicy>]>;

/// The stages of a listener's connections. The default has none: sessions begin at once.
#[derive(Clone, Debug, Default)]
pub struct ListenerPolicy {
    /// A PROXY header may come first.
    pub proxy_protocol: bool,
    /// Connections without TLS are accepted beside those with it.
    pub allow_non_tls: bool,
    pub tls: Option<Arc<Acceptor>>,
    /// Connections begin with a request for a WebSocket, behind TLS.
    pub websocket: Option<Arc<websocket::Policy>>,
    /// Connections bring requests for the HTTP gateway.
    pub gateway: Option<Arc<HttpGateway>>,
    /// Connections bring requests for the console's pages, besides those for a WebSocket.
    pub console: Option<Arc<Console>>,
    /// The connections are those of leaf nodes.
    pub is_for_leafs: bool,
    /// The connections speak MQTT.
    pub is_for_mqtt: bool,
}

/// What the clients of a listener learn about TLS before they use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsOffer {
    /// Clients must use TLS.
    pub is_required: bool,
    /// Clients may use TLS.
    pub is_optional: bool,
    /// Clients with TLS need a certificate.
    pub verifies: bool,
}

impl TlsOffer {
    /// For listeners without TLS.
    pub const NONE: TlsOffer = TlsOffer {
        is_required: false,
        is_optional: false,
        verifies: false,
    };
}

impl ListenerPolicy {
    /// Whether there is a stage between the sockets and the sessions of this listener.
    pub fn has_stages(&self) -> bool {
        self.proxy_protocol
            || self.tls.is_some()
            || self.websocket.is_some()
            || self.is_for_leafs
            || self.is_for_mqtt
    }

    /// Whether the thread for HTTP accepts its connections, instead of shard 0.
    pub fn is_relayed(&self) -> bool {
        self.gateway.is_some()
            || self.console.is_some()
            || self.websocket.as_ref().is_some_and(|own| own.options.http2)
    }

    /// How its clients connect, for users who may not come in every way.
    pub fn connection_type(&self) -> ConnectionType {
        match self.websocket {
            Some(_) if self.console.is_some() => ConnectionType::Console,
            Some(_) => ConnectionType::Websocket,
            None if self.gateway.is_some() => ConnectionType::Http,
            None if self.is_for_leafs => ConnectionType::Leafnode,
            None if self.is_for_mqtt => ConnectionType::Mqtt,
            None => ConnectionType::Standard,
        }
    }

    pub fn tls_offer(&self) -> TlsOffer {
        self.tls.as_ref().map_or(TlsOffer::NONE, |tls| TlsOffer {
            is_required: !self.allow_non_tls,
            // nats-server tells clients of a WebSocket both.
            is_optional: self.allow_non_tls || self.websocket.is_some(),
            verifies: tls.verifies(),
        })
    }

    /// How to greet a client that is refused at once because there are too many. `None`: without
    /// `INFO`, because something else comes first.
    pub fn refusal_greeting(&self) -> Option<Greeting> {
        if self.websocket.is_some() {
            return None;
        }
        let tls_first = self.tls.as_ref().map(|tls| tls.handshake_first());
        matches!(tls_first, None | Some(HandshakeFirst::No)).then_some(Greeting {
            tls: self.tls_offer(),
            insists_on_tls: false,
            names_client: !self.proxy_protocol,
            ..Greeting::PLAIN
        })
    }
}
