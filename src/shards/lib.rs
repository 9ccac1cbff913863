//! A shard: the state machine of one core, with its sessions. It does no I/O, so the simulator runs
//! the same code as the kernel does.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
//!
//! | module | what is in it |
//! |---|---|
//! | [`grants`] | what users with grants may do with streams and buckets |
//! | [`session`] | protocol state of one peer, one file per role |
//! | [`shard`] | the state machine of one core, sans-IO |
//! | [`account_loader`] | operator mode: the loaded accounts, and what their tokens make of them |
#![forbid(unsafe_code)]

pub mod account_loader;
pub mod grants;
pub mod session;
pub mod shard;

use trunkline_jetstream::stream::service::Services;

/// The services that run on streams. The crate `disk` has the same list for stored streams.
pub const SERVICES: Services =
    Services::new(&[&trunkline_mqtt::MqttFactory, &trunkline_stan::StanFactory]);
