//! Building blocks for the network threads other than the shards: the monitor, the HTTP gateway,
//! the link dialler, and lookups. *Control path.*
//!
//! | file | contents |
//! |---|---|
//! | [`tasks`] | threads that run a tokio runtime |
//! | [`conversation`] | a minimal NATS client that connects such a thread to a shard |
//! | [`connection_permits`] | the limit on HTTP connections, with eviction of idle ones |
//! | [`http_body`] | the response body of the monitor and the HTTP gateway |
//! | [`https`] | the HTTPS client for resolvers, and for `trunkline top` |
//! | [`tls_files`] | loads the certificates and keys of a `tls` block |
//!
//! This crate is internal to the Trunkline broker, and is not a stable API: any release may change
//! it.
#![forbid(unsafe_code)]

pub mod connection_permits;
pub mod conversation;
pub mod http_body;
pub mod https;
pub mod tasks;
pub mod tls_files;
