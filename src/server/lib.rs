//! The broker as a process: startup, reload and shutdown, and the threads for logins, links and the
//! system account. *Control path.*
//!
//! | module | contents |
//! |---|---|
//! | [`archive`] | the threads of the continuous archive, and its S3 client |
//! | [`lookup`] | external lookups for logins and grants: tokens, keys, callouts, JetStream |
//! | [`peering`] | the route port: dials and handshakes, until a link is handed to its shard |
//! | [`system`] | the services of the system account, backed by the monitor's data |
//! | [`supervisor`] | startup, signals, reload, lame duck mode, shutdown |
//!
//! This crate is internal to the Trunkline broker, not a public API: any release may change it.
#![forbid(unsafe_code)]

pub mod archive;
pub mod lookup;
pub mod peering;
pub mod supervisor;
pub mod system;
