//! A shard: the state machine of one core, with its sessions. It does no I/O, so the simulator runs
//! the same code as production.
//!
//! Its items are internal to the Trunkline broker, not a stable API: any release may change them.
//!
//! | module | contents |
//! |---|---|
//! | [`grants`] | authorization of users with grants for streams and buckets |
//! | `message` | the values that are sent to a shard in order with NATS messages |
//! | [`session`] | the protocol state of one peer, one file per role |
//! | [`shard`] | the state machine of one core, sans-IO |
//! | [`account_loader`] | operator mode: loads accounts and builds them from their JWTs |
#![forbid(unsafe_code)]

pub mod account_loader;
pub mod grants;
mod message;
pub mod session;
pub mod shard;

use trunkline_jetstream::stream::service::Services;

/// The services that run on streams. The crate `disk` has the same list for stored streams.
pub const SERVICES: Services =
    Services::new(&[&trunkline_mqtt::MqttFactory, &trunkline_stan::StanFactory]);
