//! The basics of the threads that use the network beside the shards: the monitor, the HTTP gateway,
//! the dialler of links, and lookups. *Control path.*
//!
//! | file | what is in it |
//! |---|---|
//! | [`tasks`] | threads that run tokio |
//! | `connection_permits` | which HTTP connections stay when there are too many |
//! | `http_body` | the body of a response of the monitor or the HTTP gateway |
//! | `https` | the server as a client of a resolver, and `trunkline top` as one of the monitor |
//! | [`tls_files`] | the certificates and keys of a `tls` block |

pub(crate) mod connection_permits;
pub(crate) mod http_body;
pub(crate) mod https;
pub mod tasks;
pub mod tls_files;
