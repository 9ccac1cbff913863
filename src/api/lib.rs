//! The values of JetStream's API: requests, answers, configurations, advisories and backups. They
//! are plain data, with the rules by which nats-server reads and checks them. *Control path.*
//!
//! | folder | what is in it |
//! |---|---|
//! | `requests` | what a subject asks for, who may send it, and request and reply bodies |
//! | `config`, `consumer_config` | configurations, with their defaults, checks and updates |
//! | `config_readers` | reads them from JSON, once for all crates |
//! | `advisory` | what the server tells of streams and consumers |
//! | `ledger` | what has become of the messages of a stream or a consumer |
//! | `history` | the events in the history of a stream |
//! | `errors` | codes and texts |
//! | `failures` | errors and statuses as the monitor counts them |
//! | `backup` | the formats of backups, among them the files of nats-server |
//! | `portable` | a stream without its messages, as values that move between stores |
//! | `progress` | the same for the progress of a consumer, and its records in a log |
//! | `patterns` | which subjects of streams, or filters of consumers, match or overlap |
//! | `schedule` | when scheduled messages are due |
//! | `json` | JSON by Go's rules |
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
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
