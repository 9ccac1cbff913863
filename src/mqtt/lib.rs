//! MQTT state, implemented as a sans-IO service on a stream.
//!
//! The *session store* of an account's MQTT clients decides which connection owns a client id, and
//! keeps persistent sessions, their messages, retained messages and wills. It is part of the stream
//! [`STREAM`], and runs on that stream's leader (docs/decisions/0042). An account's topics can be
//! *spread* (partitioned) over additional stores, each with its own stream (docs/decisions/0042).
//!
//! On each shard with clients, an *agent* acts on their behalf. It talks to the store over a
//! *channel* of NATS messages.
//!
//! Each module uses only those listed below it in the table.
//!
//! | module | contents |
//! |---|---|
//! | `store` | [`SessionStore`], its requests, its recovery, and its registration with JetStream |
//! | [`stored`] | the log as a migration reads and writes it |
//! | `spreading` | repartitions an account's topics over more stores |
//! | `inbound_copies` | messages that were published in other JetStreams |
//! | `delivery` | delivers messages to clients, and handles their acknowledgements |
//! | `connections` | connects, takeovers, disconnects, and session expiry |
//! | `subscriptions` | subscriptions, including shared ones |
//! | `wills` | wills |
//! | `will_tombstones` | the saved record of recently published wills |
//! | `publish` | stores a published message |
//! | `federation` | messages for the session stores of other JetStreams |
//! | `core` | owns the state below, on which the modules above operate |
//! | `retained` | retained messages |
//! | `messages` | the reference count, expiry and removal of each message |
//! | `agents` | the channels to the agents, their leases and barriers |
//! | `sessions` | the state of each client id, and the session table |
//! | `owned_topics` | the topics that this store owns |
//! | `nats_outbox`, `call_context` | outgoing messages; the log and limits of a call |
//! | `failures` | rejections and drops, for the monitor |
//! | `store_protocol` | the wire format of channels and of the log |
//!
//! The other parts of MQTT
//!
//! | where | what | why there |
//! |---|---|---|
//! | `configuration::config::mqtt` | options, reserved subjects | all crates read them |
//! | `protocols::protocol::mqtt` | packets, topics, windows | the router writes packets itself |
//! | `routing::router` | windows of outboxes, copies for links | they are steps of routing |
//! | `shards::session::client::mqtt` | devices and their agent | they are sessions of a shard |
//! | `migration::nats_mqtt` | nats-server's MQTT streams | only an import or export needs them |
//!
//! This crate is internal to the Trunkline broker, not a public API: any release may change it.
#![forbid(unsafe_code)]

mod agents;
mod call_context;
mod connections;
mod core;
mod delivery;
mod failures;
mod federation;
mod inbound_copies;
mod messages;
mod nats_outbox;
mod owned_topics;
mod publish;
mod retained;
mod sessions;
mod spreading;
mod store;
mod store_protocol;
pub mod stored;
mod subscriptions;
mod will_tombstones;
mod wills;

pub use call_context::Io;
pub use delivery::sends::client_id_hash;
pub use failures::StoreFailure;
pub use federation::shared_subscriptions::{PEERS, peer_subject};
pub use store::service::MqttFactory;
pub use store::{SessionStore, is_readable};
pub use store_protocol::stream_schema::{
    STREAM, indexed_stream_config, is_state_name, stream_config,
};
pub use store_protocol::{channel, layout, lease, records};
pub use wills::local_will_headers;
