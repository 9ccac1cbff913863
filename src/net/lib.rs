//! The basics of the threads that use the network beside the shards: the monitor, the HTTP gateway,
//! the dialler of links, and lookups. *Control path.*
//!
//! | file | what is in it |
//! |---|---|
//! | [`tasks`] | threads that run tokio |
//! | [`conversation`] | such a thread as a client of a shard |
//! | [`connection_permits`] | which HTTP connections stay when there are too many |
//! | [`http_body`] | the body of a response of the monitor or the HTTP gateway |
//! | [`https`] | the server as a client of a resolver, and `trunkline top` as one of the monitor |
//! | [`tls_files`] | the certificates and keys of a `tls` block |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod connection_permits;
pub mod conversation;
pub mod http_body;
pub mod https;
pub mod tasks;
pub mod tls_files;
