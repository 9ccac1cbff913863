//! The broker as a process: its start, reload and stop, and the threads for logins, links and the
//! system account. *Control path.*
//!
//! | module | what is in it |
//! |---|---|
//! | [`archive`] | the threads of the continuous archive, and its client of S3 |
//! | [`lookup`] | what logins and grants need from elsewhere: tokens, keys, callouts, JetStream |
//! | [`peering`] | the route port: dials and handshakes, until a link goes to its shard |
//! | [`system`] | the services of the system account, from what the monitor knows |
//! | [`supervisor`] | start, signals, reload, lame duck, stop |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod archive;
pub mod lookup;
pub mod peering;
pub mod supervisor;
pub mod system;
