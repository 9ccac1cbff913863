//! The JetStream data path: streams, their consumers and their replicas, sans-IO. A stream's
//! messages are in the crate `log`, the API types in `api`, and a cluster's meta group in
//! `coordinator`.
//!
//! | folder | what is in it |
//! |---|---|
//! | `host` | an account's JetStream on one shard: its API frontend and its streams |
//! | `catalog` | the names, subjects and shards of streams, and the decisions that change them |
//! | `stream` | one stream: publishes, requests about its messages, and the service interface |
//! | `consumer` | one consumer: deliveries, acks, and choosing the next message |
//! | `cluster` | the types that hosts and coordinators share |
//! | `account_directory` | the name of an account's directory |
//! | `owners` | whether a consumer's owner still has the grants for it |
//! | `capacity` | the storage limits of all accounts together |
//! | `free_space` | the free space that other cluster servers have for this server's streams |
//! | `responses` | responses that wait until the log is durable |
//! | `api` | the server's identity and settings, as API requests need them |
//! | `recovery`, `restored` | how startup reads the store's streams, and what it finds |
//! | `interest` | subscription changes |
//! | `interest_waiters` | the subjects on which push consumers are waiting for a subscriber |
//! | `ids` | the identifiers of streams and their logs |
//! | `file_work` | file operations between a shard and the disk threads |
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
#![forbid(unsafe_code)]

pub mod account_directory;
pub mod api;
pub mod capacity;
pub mod catalog;
pub mod cluster;
pub mod consumer;
pub mod file_work;
pub mod free_space;
pub mod host;
pub mod ids;
pub mod interest;
mod interest_waiters;
pub mod owners;
pub mod recovery;
pub mod responses;
pub mod restored;
pub mod stream;

pub use trunkline_api::{
    admission, advisory, backup, config, config_readers, errors, failures, history, json, ledger,
    patterns, portable, schedule,
};

#[cfg(test)]
mod tests;
