//! What users do on an ordinary day, on the real binary: updates, restarts, full disks, slow DNS.
//! A test runs on nats-server too where that promises the same.

// The rules on clocks, sockets and threads are for the broker only.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[macro_use]
mod support;

#[path = "ordinary/catalog/mod.rs"]
mod catalog;
#[path = "ordinary/consumers/mod.rs"]
mod consumers;
#[path = "ordinary/disks/mod.rs"]
mod disks;
#[path = "ordinary/listeners/mod.rs"]
mod listeners;
#[path = "ordinary/logins/mod.rs"]
mod logins;
#[path = "ordinary/routes/mod.rs"]
mod routes;
#[path = "ordinary/streams/mod.rs"]
mod streams;
