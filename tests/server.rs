//! The broker as its clients, peers and monitors see it: real processes on loopback, beside
//! nats-server where both should agree. Each module has a folder in `tests`.
//!
//! They are one binary, so that the tools are compiled once. `cargo test --test server links::`
//! runs one module.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

mod advisories;
mod compatibility;
mod core;
mod jetstream;
mod links;
mod logins;
mod migration;
mod mqtt;
mod operations;
mod streaming;
mod transcripts;
mod websocket;
