//! Trunkline, a NATS-compatible message broker. Each directory of `src` is a crate, and
//! `docs/internals/architecture.md` explains how they fit together. This library only re-exports
//! their modules, for the binary and the tests.
//!
//! These items are internal to the broker, and are not a stable API: any release may change them.
#![forbid(unsafe_code)]

pub use trunkline_archive as archive;
pub use trunkline_base as base;
pub use trunkline_base::subject;
pub use trunkline_commands as commands;
pub use trunkline_configuration::{claims, config, model};
pub use trunkline_consensus as consensus;
pub use trunkline_disk as disk;
pub use trunkline_http as http;
pub use trunkline_log as log;
pub use trunkline_migration as migration;
pub use trunkline_monitor as monitor;
pub use trunkline_net as net;
pub use trunkline_os as os;
pub use trunkline_protocols::{events, wire};
pub use trunkline_routing::{account, auth, interest, lanes, links, router, services, tracing};
pub use trunkline_runtime as runtime;
pub use trunkline_server::{lookup, peering, supervisor, system};
pub use trunkline_shards::{SERVICES, account_loader, grants, session, shard};
pub use trunkline_wal as wal;
pub use {trunkline_mqtt as mqtt, trunkline_stan as stan};

// Aliases of the same modules, for code outside this repository.
#[doc(hidden)]
pub use self::{account_loader as registry, http as gateway, lanes as mesh, links as cluster};
#[doc(hidden)]
pub use self::{commands::health, commands::top, os::logger};

/// Re-exports `trunkline_jetstream`, with aliases of its services for code outside this repository.
pub mod jetstream {
    pub use trunkline_coordinator as coordinator;
    pub use trunkline_jetstream::*;
    #[doc(hidden)]
    pub use {trunkline_mqtt as mqtt, trunkline_stan as streaming};

    #[doc(hidden)]
    pub mod home {
        pub use trunkline_jetstream::host::*;
        pub use trunkline_jetstream::host::{HostMessage as Letter, JetStreamAccount as Home};
        pub use trunkline_jetstream::ids::StreamId;
        pub use trunkline_jetstream::interest::*;
        pub use trunkline_jetstream::restored::*;
    }

    #[doc(hidden)]
    pub mod foreign {
        pub use trunkline_jetstream::backup::nats_files::*;
        pub use trunkline_migration::nats_mqtt::format as mqtt;
        pub use trunkline_migration::nats_server::{sealing, sources, survey};
        pub use trunkline_migration::streaming_server as streaming;
    }
}

/// Re-exports the wire protocols, with an alias of the NATS Streaming protocol.
pub mod protocol {
    pub use trunkline_protocols::protocol::*;
    #[doc(hidden)]
    pub use trunkline_stan::protocol as streaming;
}
