//! Trunkline: a message broker that speaks the NATS protocol.
//!
//! A room is a folder of `src`, and uses only rooms further up in this table (`tests/tidy.rs` reads
//! the arrows and says why each holds). How they work together, and what must stay true, is in
//! `docs/architecture.md`.
//!
//! | room | what is in it |
//! |---|---|
//! | [`base`] | identifiers, slab, time and chance as values, limits, log records |
//! | [`subject`] | literal subjects and patterns: two checked types |
//! | [`claims`] | signed tokens of operators, accounts and users |
//! | [`model`] | accounts and users as plain values |
//! | [`config`] | options, typed and checked; one table drives flags, defaults, help and reload |
//! | [`protocol`] | bytes to operations and back |
//! | [`wire`] | byte stages between a socket and its session: PROXY protocol, TLS, WebSocket, S2 |
//! | [`account`] | accounts, compiled: what crosses between them |
//! | [`auth`] | users, compiled: who a client is |
//! | [`events`] | what the JSON of all events has in common |
//! | [`interest`] | who wants what, as one shard knows it, and the answers it remembers |
//! | [`cluster`] | the other servers of the cluster, and which links lead to them |
//! | [`mesh`] | lanes to the other shards, and the parcels that travel on them |
//! | [`router`] | publish to fanout to deliveries; outboxes |
//! | [`tracing`] | message traces: where a message went |
//! | [`services`] | messages that go on into another account, and their responses |
//! | [`session`] | protocol state of one peer, one file per role |
//! | [`jetstream`] | streams and their messages, consumers, and the store, sans-IO |
//! | [`shard`] | the state machine of one core, sans-IO |
//! | [`registry`] | operator mode: which accounts are loaded, and what their tokens make of them |
//! | [`logger`] | the log: a thread that writes lines to a file, a terminal or syslog |
//! | [`runtime`] | the world outside: threads, io_uring, sockets, clocks, files |
//! | [`monitor`] | HTTP monitoring: pages and metrics from what the shards answer |
//! | [`system`] | the services of the system account, from what the monitor knows |
//! | [`lookup`] | what logins need from elsewhere: tokens of accounts, answers of auth callouts |
//! | [`gateway`] | clients that speak HTTP: the HTTP gateway, and WebSocket over HTTP/2 |
//! | [`peering`] | the route port: dials and handshakes, until a link goes to its shard |
//! | [`supervisor`] | start, signals, lame duck, stop |
//! | [`top`] | the view of `trunkline top`: it uses no other room |
#![deny(unsafe_code)]

pub mod account;
pub mod auth;
pub mod base;
pub mod claims;
pub mod cluster;
pub mod config;
pub mod events;
pub mod gateway;
pub mod interest;
pub mod jetstream;
pub mod logger;
pub mod lookup;
pub mod mesh;
pub mod model;
pub mod monitor;
pub mod peering;
pub mod protocol;
pub mod registry;
pub mod router;
pub mod runtime;
pub mod services;
pub mod session;
pub mod shard;
pub mod subject;
pub mod supervisor;
pub mod system;
pub mod top;
pub mod tracing;
pub mod wire;
