//! The load generator for NATS servers.
//!
//! | module | what is in it | start with |
//! |---|---|---|
//! | `scenario` | the description of a load, and files of scenarios | [`Scenario`] |
//! | `cli` | the command line | [`cli::main`] |
//! | `run` | one run: loads a server and measures it | [`run::Run`] |
//! | `compare` | several servers in turns, and their ratios | [`compare::compare`] |
//! | `sweep` | one scenario at several rates or shard counts | [`sweep::rates`] |
//! | `merge` | the records of several processes as one | [`merge::merge`] |
//! | `timeline` | what happened in each second of a run | [`timeline::Interval`] |
//! | `thresholds` | whether a run meets its rate and its limits | [`thresholds::Thresholds`] |
//! | `disk` | how long the disk takes to make data durable |
//! | `cost` | processor time and memory of the server | [`cost::Watch`] |
//! | `crash` | kills a server again and again, and compares what it has kept |
//! | `trial` | interest storms and failover, with clusters in turns | [`trial::run`] |
//! | `shares` | the busiest thread's share under each kind of load | [`shares::run`] |
//! | `server` | servers that can be started | [`server::Started`] |
//! | `load` | the load engine | [`load::run`] |
//! | `wire` | the client side of the protocols, without sockets | [`wire::Wire`] |
//! | `sink` | fast servers that measure the load generator itself | [`sink::Sink`] |
//! | `stamp` | the stamp in each payload: publisher, times, checksum | [`stamp::Stamp`] |
//! | `rng` | random numbers with a seed | [`rng::Rng`] |
//! | `verification` | finds lost, duplicated and disordered messages | [`verification::Track`] |
//! | `latency` | latency histograms and their files | [`latency::Histograms`] |
//! | `micro` | instruction counts of the broker's pure parts | [`micro::run`] |
//! | `draft` | result files, written completely or not at all | `draft::Draft` |
//! | `record` | results as JSON files | [`Record`], [`Comparison`] |
//! | `report` | results as Markdown and HTML | [`report::run`] |
//!
//! A run fails for its speed only if the user sets a threshold. This package shares no code with
//! the broker, so an error of the broker cannot hide an error in the measurement.

pub mod cli;
mod columns;
pub mod compare;
pub mod cost;
pub mod crash;
pub mod disk;
mod draft;
pub mod latency;
pub mod load;
mod machine;
pub mod merge;
pub mod micro;
pub mod record;
pub mod report;
pub mod rng;
pub mod run;
pub mod scenario;
pub mod sequence_set;
pub mod server;
pub mod shares;
pub mod sink;
pub mod stamp;
pub mod sweep;
mod temporary;
pub mod thresholds;
pub mod timeline;
pub mod trial;
pub mod verification;
pub mod wire;

pub use record::{Comparison, Record};
pub use scenario::Scenario;
