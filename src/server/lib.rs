//! Trunkline: a message broker that speaks the NATS protocol. This crate is the server: threads,
//! sockets and files around the other crates of `src`, which do no I/O.
//! `docs/internals/architecture.md` says how they work together.
//!
//! The Rust items are the broker's inside, not an interface: any release may change them. The
//! modules of the other crates are re-exported for the tests.
//!
//! | module | what is in it |
//! |---|---|
//! | [`logger`] | the log: a thread that writes lines to a file, a terminal or syslog |
//! | [`runtime`] | the world outside: threads, io_uring, sockets, clocks, files |
//! | [`monitor`] | HTTP monitoring: pages and metrics from what the shards answer |
//! | [`system`] | the services of the system account, from what the monitor knows |
//! | [`lookup`] | what logins need from elsewhere: tokens of accounts, answers of auth callouts |
//! | [`http`] | clients that speak HTTP: the HTTP gateway, and WebSocket over HTTP/2 |
//! | [`peering`] | the route port: dials and handshakes, until a link goes to its shard |
//! | [`supervisor`] | start, signals, lame duck, stop |
//! | [`top`] | the view of `trunkline top`: it uses no other room |
//! | [`health`] | `trunkline health`, which asks a running server |
#![deny(unsafe_code)]

pub mod health;
pub mod http;
pub mod logger;
pub mod lookup;
pub mod monitor;
pub mod peering;
pub mod runtime;
pub mod supervisor;
pub mod system;
pub mod top;

pub use trunkline_base as base;
pub use trunkline_base::subject;
pub use trunkline_configuration::{claims, config, model};
pub use trunkline_consensus as consensus;
pub use trunkline_jetstream as jetstream;
pub use trunkline_log as log;
pub use trunkline_protocols::{events, protocol, wire};
pub use trunkline_routing::{account, auth, interest, lanes, links, router, services, tracing};
pub use trunkline_shards::{account_loader, session, shard};

// Other paths to the same modules, for code outside this repository.
#[doc(hidden)]
pub use self::{account_loader as registry, http as gateway, lanes as mesh, links as cluster};
