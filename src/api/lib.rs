//! The data types of the JetStream API: requests, responses, configurations, advisories and
//! backups. They are plain data, parsed and validated by nats-server's rules. *Control path.*
//!
//! | module | contents |
//! |---|---|
//! | `requests` | request subjects, who may send them, and request and response bodies |
//! | `config`, `consumer_config` | configurations, with defaults, validation and update rules |
//! | `config_readers` | their JSON parsers, compiled once for all crates |
//! | `advisory` | advisories about streams and consumers |
//! | `ledger` | counts of what happened to a stream's or consumer's messages |
//! | `history` | the events in the history of a stream |
//! | `errors` | error codes and texts |
//! | `failures` | errors and statuses as the monitor counts them |
//! | `backup` | backup formats, including nats-server's files |
//! | `portable` | a stream without its messages, in a store-independent form |
//! | `progress` | the same for a consumer's progress, and its log records |
//! | `patterns` | matching and overlap tests for stream subjects and consumer filters |
//! | `schedule` | when scheduled messages are due |
//! | `json` | JSON that follows Go's rules |
//!
//! This crate is internal to the Trunkline broker. Its API may change in any release.
#![forbid(unsafe_code)]

pub mod advisory;
pub mod backup;
pub mod config;
pub mod config_readers;
pub mod consumer_config;
pub mod errors;
pub mod failures;
pub mod history;
pub mod json;
pub mod ledger;
pub mod patterns;
pub mod portable;
pub mod progress;
pub mod requests;
pub mod schedule;

pub use requests::admission;
