//! Trunkline: a message broker that speaks the NATS protocol. This crate is the server: threads
//! and sockets around the other crates of `src`. Of those, only `os`, `disk` and `migration` do
//! I/O. `docs/internals/architecture.md` says how they work together.
//!
//! The Rust items are the broker's inside, not an interface: any release may change them. The
//! modules of the other crates are re-exported for the tests.
//!
//! | module | what is in it |
//! |---|---|
//! | [`runtime`] | the shards' threads, their sockets, and the drivers for io_uring and epoll |
//! | [`net`] | tokio, HTTP and TLS files, for the threads beside the shards |
//! | `conversation` | such a thread as a client of a shard |
//! | [`lookup`] | what logins and grants need from elsewhere: tokens, keys, callouts, JetStream |
//! | [`http`] | clients that speak HTTP: the HTTP gateway, the console's port, HTTP/2 |
//! | [`peering`] | the route port: dials and handshakes, until a link goes to its shard |
//! | [`monitor`] | HTTP monitoring: pages, metrics and troubles from what the shards answer |
//! | `console` | the pages of the web console, with its JavaScript |
//! | [`system`] | the services of the system account, from what the monitor knows |
//! | [`supervisor`] | start, signals, lame duck, stop |
//! | [`commands`] | `top`, `health`, `doctor`, `store` and the other commands |
//!
//! A module uses only those that come before it in this table.
#![deny(unsafe_code)]

pub mod commands;
mod console;
mod conversation;
pub mod http;
pub mod lookup;
pub mod monitor;
pub mod net;
pub mod peering;
pub mod runtime;
pub mod supervisor;
pub mod system;

pub use trunkline_base as base;
pub use trunkline_base::subject;
pub use trunkline_configuration::{claims, config, model};
pub use trunkline_consensus as consensus;
pub use trunkline_disk as disk;
pub use trunkline_log as log;
pub use trunkline_migration as migration;
pub use trunkline_os as os;
pub use trunkline_protocols::{events, wire};
pub use trunkline_routing::{account, auth, interest, lanes, links, router, services, tracing};
pub use trunkline_shards::{SERVICES, account_loader, grants, session, shard};
pub use trunkline_wal as wal;
pub use {trunkline_mqtt as mqtt, trunkline_stan as stan};

// Other paths to the same modules, for code outside this repository.
#[doc(hidden)]
pub use self::{account_loader as registry, http as gateway, lanes as mesh, links as cluster};
#[doc(hidden)]
pub use self::{commands::health, commands::top, os::logger};

/// The crate `trunkline_jetstream`, with other paths to its services for code outside this
/// repository.
pub mod jetstream {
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
        pub use trunkline_jetstream::archive::nats_files::*;
        pub use trunkline_migration::nats_mqtt::format as mqtt;
        pub use trunkline_migration::nats_server::{sealing, sources, survey};
        pub use trunkline_migration::streaming_server as streaming;
    }
}

/// The wire protocols, with another path to that of NATS Streaming.
pub mod protocol {
    pub use trunkline_protocols::protocol::*;
    #[doc(hidden)]
    pub use trunkline_stan::protocol as streaming;
}

#[cfg(test)]
mod tests {
    /// Neither crate depends on the other, so each has a list.
    #[test]
    fn shards_and_disk_know_the_same_services() {
        let (shards, disk) = (trunkline_shards::SERVICES, trunkline_disk::SERVICES);
        assert_eq!(format!("{shards:?}"), format!("{disk:?}"));
    }
}
