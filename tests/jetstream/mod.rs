//! JetStream on the real binary. A test runs on nats-server too where that promises the same.
//! `tests/replication` has the tests of replicated streams.

mod catalog;
mod conformance;
pub(crate) mod consumers;
pub(crate) mod copies;
mod dialogue;
mod disks;
mod extensions;
mod store;
mod streams;
