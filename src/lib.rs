//! Trunkline, a NATS-compatible message broker. Each directory of `src` is a crate, and
//! `docs/internals/architecture.md` explains how they fit together. This library only re-exports
//! the modules that the binary, the tests and the microbenchmarks use.
//!
//! These items are internal to the broker, and are not a stable API: any release may change them.
#![forbid(unsafe_code)]

pub use trunkline_archive as archive;
pub use trunkline_base as base;
pub use trunkline_base::subject;
pub use trunkline_commands as commands;
pub use trunkline_configuration::{claims, config, model};
pub use trunkline_consensus as consensus;
pub use trunkline_jetstream as jetstream;
pub use trunkline_log as log;
pub use trunkline_migration as migration;
pub use trunkline_monitor as monitor;
pub use trunkline_mqtt as mqtt;
pub use trunkline_os as os;
pub use trunkline_protocols::{events, protocol, wire};
pub use trunkline_routing::{auth, interest, lanes, links, router};
pub use trunkline_server::{lookup, supervisor};
pub use trunkline_shards::{SERVICES, account_loader, session, shard};
pub use trunkline_stan as stan;
pub use trunkline_wal as wal;
