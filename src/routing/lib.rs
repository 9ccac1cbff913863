//! Routing: who may send a message, who receives it, and how it reaches them. This crate does no
//! I/O.
//!
//! It is internal to the Trunkline broker and has no stable API: any release may change it.
//!
//! | module | contents |
//! |---|---|
//! | [`account`] | compiled accounts, with their exports and imports |
//! | [`auth`] | compiled users, authentication and permissions |
//! | [`interest`] | one shard's subscription index and its lookup cache |
//! | [`links`] | other servers, and the routes, leaf nodes and gateways that lead to them |
//! | [`lanes`] | the queues between shards, and the parcels that travel on them |
//! | [`router`] | delivery of published messages; outboxes |
//! | [`tracing`] | message tracing |
//! | [`services`] | requests through service imports, and their responses |
#![forbid(unsafe_code)]

pub mod account;
pub mod auth;
pub mod interest;
pub mod lanes;
pub mod links;
pub mod router;
pub mod services;
pub mod tracing;
