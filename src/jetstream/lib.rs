//! JetStream: streams, their consumers, its API and its cluster, sans-IO. The messages of a stream
//! are in the crate `log`.
//!
//! | folder | what is in it |
//! |---|---|
//! | `host` | what an account has on a shard: its front, and a host of streams |
//! | `catalog` | the names, subjects and shards of an account's streams |
//! | `stream` | one stream: publishes, requests about its messages, and the interface of services |
//! | `consumer` | one consumer: deliveries, acks, and what comes next |
//! | `coordinator` | keeps a server in its cluster, and has its replica of the cluster's catalog |
//! | `cluster` | the vocabulary that hosts and coordinators share |
//! | `snapshot` | the formats of backups, among them the files of nats-server |
//! | `portable` | a stream without its messages, as values that move between stores |
//! | `account_directory` | the name of an account's directory |
//! | `patterns` | which subjects of streams, or filters of consumers, match or overlap |
//! | `owners` | whether the owner of a consumer still has the grants for it |
//! | `capacity` | what all accounts together may store |
//! | `room` | the room that the other servers of a cluster have for the streams of this one |
//! | `answers` | what waits until the log is durable |
//! | `schedule` | when scheduled messages are due |
//! | `advisory` | what the server tells of streams and consumers |
//! | `api` | requests and answers, as types |
//! | `config` | configurations of streams: defaults, checks, updates |
//! | `restored` | the streams that a start finds in the store |
//! | `interest` | subscriptions that begin or end |
//! | `ids` | the numbers of streams and of their logs |
//! | `file_work` | file operations between a shard and the threads of the disk |
//! | `json` | JSON by Go's rules |
//! | `errors` | codes and texts |
//! | `failures` | errors and statuses as the monitor counts them |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod account_directory;
pub mod advisory;
pub mod answers;
pub mod api;
pub mod capacity;
pub mod catalog;
pub mod cluster;
pub mod config;
pub mod consumer;
pub mod coordinator;
pub mod errors;
pub mod failures;
pub mod file_work;
pub mod host;
pub mod ids;
pub mod interest;
pub mod json;
pub mod owners;
pub mod patterns;
pub mod portable;
pub mod restored;
pub mod room;
pub mod schedule;
pub mod snapshot;
pub mod stream;

// The paths that these had inside this crate, for code outside this repository.
#[doc(hidden)]
pub use {
    snapshot as archive, trunkline_consensus as consensus, trunkline_consensus::replica,
    trunkline_log as store,
};

#[cfg(test)]
mod tests;
