//! Routing: who may send a message, who gets it, and how it reaches them. It does no I/O.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
//!
//! | module | what is in it |
//! |---|---|
//! | [`account`] | accounts, compiled: what crosses between them |
//! | [`auth`] | users, compiled: who a client is |
//! | [`interest`] | who wants what, as one shard knows it, and the answers it remembers |
//! | [`links`] | other servers, and the routes, leaf nodes and gateways that lead to them |
//! | [`lanes`] | lanes to the other shards, and the parcels that travel on them |
//! | [`router`] | publish to fanout to deliveries; outboxes |
//! | [`tracing`] | message traces: where a message went |
//! | [`services`] | messages that go on into another account, and their responses |
#![forbid(unsafe_code)]

pub mod account;
pub mod auth;
pub mod interest;
pub mod lanes;
pub mod links;
pub mod router;
pub mod services;
pub mod tracing;
