//! The protocols that the broker speaks, from bytes to operations and back. It does no I/O.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
//!
//! | module | what is in it |
//! |---|---|
//! | [`protocol`] | bytes to operations and back |
//! | [`wire`] | byte stages between a socket and its session: PROXY protocol, TLS, WebSocket, S2 |
//! | [`events`] | what the JSON of all events has in common |
#![forbid(unsafe_code)]

pub mod events;
pub mod protocol;
pub mod wire;
