//! The WebSocket stage between TLS and the session (RFC 6455). Sans-IO.
//!
//! This stage is unaware of the NATS protocol: frame boundaries may fall anywhere in a message.
//!
//! | file | contents |
//! |---|---|
//! | [`upgrade`] | the HTTP upgrade request and its response |
//! | [`dial`] | the requests of a dialling leaf node |
//! | [`head`] | parses and encodes frame headers |
//! | [`framing`] | the stage itself: the frames of one connection |
//! | [`codec`] | compression, shared by all connections of a shard |
//!
//! The order of the checks and their error texts match nats-server (`websocket.go`).

pub mod codec;
pub mod dial;
pub mod framing;
pub mod head;
pub mod upgrade;

use std::time::Duration;
use trunkline_configuration::config::Websocket;

/// The settings of a WebSocket listener.
#[derive(Clone, Debug)]
pub struct Policy {
    pub options: Websocket,
    /// Maximum inflated size of a compressed message.
    pub payload_max: usize,
    /// A path that ends with `/leafnode` is for leaf nodes.
    pub accepts_leafs: bool,
    /// A path that ends with `/mqtt` is for MQTT clients.
    pub accepts_mqtt: bool,
}

impl Policy {
    /// The combined timeout for the TLS handshake and the upgrade request.
    pub fn timeout(&self) -> Duration {
        self.options.effective_handshake_timeout()
    }
}
