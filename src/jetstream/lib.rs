//! JetStream: streams, their consumers and their store, sans-IO.
//!
//! | folder | what is in it |
//! |---|---|
//! | `home` | what an account has on a shard: its front, and a host of streams |
//! | `catalog` | the names, subjects and shards of an account's streams |
//! | `stream` | one stream: publishes, and requests about its messages |
//! | `consumer` | one consumer: deliveries, acks, and what comes next |
//! | `store` | the log of a stream |
//! | `cluster` | the catalog of a cluster, and the coordinator of each server |
//! | `replica` | keeps a log in step with those on other servers |
//! | `consensus` | Raft groups |
//! | `mqtt` | the keeper of MQTT sessions, retained messages and wills |
//! | `streaming` | serves the clients of NATS Streaming from streams and consumers |
//! | `foreign` | the files of nats-server, for import and export |
//! | `codec` | numbers and strings in entries and frames |
//! | `account_directory` | the name of an account's directory |
//! | `patterns` | which subjects of streams, or filters of consumers, match or overlap |
//! | `capacity` | what all accounts together may store |
//! | `answers` | what waits until the log is durable |
//! | `buffers` | when a stream gives memory back |
//! | `schedule` | when scheduled messages are due |
//! | `advisory` | what the server tells of streams and consumers |
//! | `api` | requests and answers, as types |
//! | `config` | configurations of streams: defaults, checks, updates |
//! | `json` | JSON by Go's rules |
//! | `errors` | codes and texts |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

pub mod account_directory;
pub mod advisory;
pub mod answers;
pub mod api;
pub mod archive;
mod buffers;
pub mod capacity;
pub mod catalog;
pub mod cluster;
mod codec;
pub mod config;
pub mod consensus;
pub mod consumer;
pub mod errors;
pub mod foreign;
pub mod home;
pub mod json;
pub mod mqtt;
mod patterns;
pub mod replica;
pub mod schedule;
pub mod store;
pub mod stream;
pub mod streaming;

#[cfg(test)]
mod tests;
