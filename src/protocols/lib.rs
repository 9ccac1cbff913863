//! Parsers and encoders for the broker's wire protocols. This crate does no I/O.
//!
//! Its items are internal to the Trunkline broker, not a stable API: any release may change them.
//!
//! | module | contents |
//! |---|---|
//! | [`protocol`] | parsing and encoding of protocol operations |
//! | [`wire`] | byte stages between a socket and its session: PROXY protocol, TLS, WebSocket, S2 |
//! | [`events`] | JSON fields common to all events |
#![forbid(unsafe_code)]

pub mod events;
pub mod protocol;
pub mod wire;
