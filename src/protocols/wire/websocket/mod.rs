//! WebSocket between TLS and the session (RFC 6455). Sans-IO.
//!
//! Of the NATS protocol, WebSocket knows nothing: messages are cut into frames anywhere.
//!
//! | file | what |
//! |---|---|
//! | [`upgrade`] | the HTTP request that a connection begins with, and the answer |
//! | [`dial`] | the requests of a leaf node that dials |
//! | [`head`] | the head of a frame, to be read and written |
//! | [`framing`] | the stage: frames of one connection |
//! | [`codec`] | compression, one for all connections of a shard |
//!
//! The order of the checks and their texts are nats-server's (`websocket.go`).

pub mod codec;
pub mod dial;
pub mod framing;
pub mod head;
pub mod upgrade;

use std::time::Duration;
use trunkline_configuration::config::Websocket;

/// What a listener for WebSocket asks of its clients.
#[derive(Clone, Debug)]
pub struct Policy {
    pub options: Websocket,
    /// Bytes that a compressed message may have when it is inflated.
    pub payload_max: usize,
    /// A path that ends with `/leafnode` is for leaf nodes.
    pub takes_leafs: bool,
    /// A path that ends with `/mqtt` is for MQTT clients.
    pub takes_mqtt: bool,
}

impl Policy {
    /// How long TLS and the request may take together.
    pub fn timeout(&self) -> Duration {
        self.options.handshake_time()
    }
}
