//! The state of MQTT, as a service on a stream, sans-IO.
//!
//! The *session store* of an account's MQTT clients: it says who has a client id, and keeps
//! persistent sessions, their messages, retained messages and wills. It is a part of the stream
//! [`STREAM`], and runs where that stream leads (docs/decisions/0042). The topics of an account can
//! be spread over further stores, each with a stream of its own (docs/decisions/0042).
//!
//! On each shard with clients, an *agent* speaks for them, over a *channel* of NATS messages.
//!
//! Each module uses only those below it.
//!
//! | module | what |
//! |---|---|
//! | `store` | [`SessionStore`], its requests, its recovery, and its registration with JetStream |
//! | [`stored`] | the log as a migration reads and writes it |
//! | `spreading` | the topics of an account move to more stores |
//! | `inbound_copies` | messages that were published in other JetStreams |
//! | `delivery` | messages on their way to clients, and their acknowledgements |
//! | `connections` | connects, takeovers, disconnects, and the expiry of sessions |
//! | `subscriptions` | subscriptions, also shared ones |
//! | `wills` | wills |
//! | `publish` | stores a published message |
//! | `federation` | messages for the session stores of other JetStreams |
//! | `core` | owns the state below, which the modules above work on |
//! | `retained` | retained messages |
//! | `messages` | the users of each message, its expiry and its removal |
//! | `agents` | the channels to the agents, their leases and barriers |
//! | `sessions` | the state of each client id, and the table of all |
//! | `owned_topics` | the topics that this store has |
//! | `nats_outbox`, `call_context` | the messages that leave; the log and limits of a call |
//! | `failures` | refused and dropped work, for the monitor |
//! | `store_protocol` | the bytes of channels and of the log |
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
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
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
mod wills;

pub use call_context::Io;
pub use delivery::sends::from_of;
pub use failures::StoreFailure;
pub use federation::shared_subscriptions::{PEERS, peer_subject};
pub use store::service::MqttFactory;
pub use store::{SessionStore, is_readable};
pub use store_protocol::stream_schema::{STREAM, is_state, stream_config, stream_config_of};
pub use store_protocol::{channel, layout, lease, records};
pub use wills::headers_of_local_will;
