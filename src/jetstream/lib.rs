//! The data path of JetStream: streams, their consumers and their replicas, sans-IO. The messages
//! of a stream are in the crate `log`, the values of the API in `api`, and the catalog of a cluster
//! in `coordinator`.
//!
//! | folder | what is in it |
//! |---|---|
//! | `host` | what an account has on a shard: its front, and a host of streams |
//! | `catalog` | the names, subjects and shards of an account's streams |
//! | `stream` | one stream: publishes, requests about its messages, and the interface of services |
//! | `consumer` | one consumer: deliveries, acks, and what comes next |
//! | `cluster` | the vocabulary that hosts and coordinators share |
//! | `account_directory` | the name of an account's directory |
//! | `owners` | whether the owner of a consumer still has the grants for it |
//! | `capacity` | what all accounts together may store |
//! | `room` | the room that the other servers of a cluster have for the streams of this one |
//! | `answers` | what waits until the log is durable |
//! | `api` | the requests of the crate `api`, and the server that answers them |
//! | `recovery`, `restored` | how a start reads the streams of the store, and what it finds |
//! | `interest` | subscriptions that begin or end |
//! | `unheard` | who waits for a subscriber of which subject |
//! | `ids` | the numbers of streams and of their logs |
//! | `file_work` | file operations between a shard and the threads of the disk |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod account_directory;
pub mod answers;
pub mod api;
pub mod capacity;
pub mod catalog;
pub mod cluster;
pub mod consumer;
pub mod file_work;
pub mod host;
pub mod ids;
pub mod interest;
pub mod owners;
pub mod recovery;
pub mod restored;
pub mod room;
pub mod stream;
mod unheard;

pub use trunkline_api::{
    admission, advisory, backup, config, config_readers, errors, failures, history, json, ledger,
    patterns, portable, schedule,
};

// The paths that these had inside this crate, for code outside this repository.
#[doc(hidden)]
pub use {
    backup as archive, backup as snapshot, trunkline_consensus as consensus,
    trunkline_consensus::replica, trunkline_log as store,
};

#[cfg(test)]
mod tests;
