//! Tools for tests of a running broker: a server process, and a raw client.
//!
//! - [`Launch`] starts Trunkline or the real `nats-server` on a free loopback port. Dropping
//!   [`Server`] ends it, even if the test panics.
//! - [`RawClient`] sends and receives bytes and lines. It does not know the protocol: with a client
//!   library, tests could only send what the library allows.
//!
//! - [`http`] asks for monitoring pages.
//! - [`Certificates`] are an authority and certificates for the servers and clients of a test.
//!
//! - [`jetstream`] has a server that keeps its store over restarts, and a client of its API.
//! - [`cluster`] has several such servers with routes between them.
//! - [`streaming`] has a server and a client of NATS Streaming.
//! - [`actors`] are clients that publish, subscribe and count on threads of their own.
//! - [`ledger`] records the acknowledged messages of a test that kills servers.
//! - [`peer`] plays another server of a cluster.
//! - [`narrow_link`] is a network with a bandwidth and a delay, which can be cut or held.
//! - [`clock`] is a time of day that a test can step.
//! - [`tokens`] makes the tokens of operators, accounts and users.
//! - [`require`] checks that a third-party program is installed.
//! - [`filter`] restricts a server as service managers and containers do.
//!
//! The dependencies are few, so that failures are easy to explain. Nothing here checks the
//! behaviour of a broker: the tests do.

// Each test binary compiles this folder and uses only parts of it.
#![allow(dead_code, unused_imports)]

#[macro_use]
mod macros;

pub(crate) mod actors;
mod client;
pub(crate) mod clock;
pub(crate) mod cluster;
mod delays;
pub(crate) mod filter;
pub(crate) mod http;
pub(crate) mod jetstream;
pub(crate) mod ledger;
mod log;
pub(crate) mod narrow_link;
pub(crate) mod peer;
mod port;
mod programs;
mod server;
pub(crate) mod streaming;
mod tls;
pub(crate) mod tokens;
pub(crate) mod websocket;

pub(crate) use client::{Message, RawClient};
pub(crate) use delays::Delays;
pub(crate) use port::ClosedPort;
pub(crate) use programs::require;
pub(crate) use server::{Folder, Launch, Server, wait_until};
pub(crate) use tls::Certificates;
