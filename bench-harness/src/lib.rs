//! The load generator for NATS servers.
//!
//! | module | contents | start with |
//! |---|---|---|
//! | `scenario` | load descriptions and scenario files | [`Scenario`] |
//! | `cli` | the command line | [`cli::main`] |
//! | `run` | one run: loads a server and measures it | [`run::Run`] |
//! | `combined` | the results of several loads that ran at the same time |
//! | `compare` | alternating runs of several servers, and their ratios | [`compare::compare`] |
//! | `sweep` | one scenario at several rates or shard counts | [`sweep::rates`] |
//! | `scaling` | costs per operation of many loads, by shard count | [`scaling::run`] |
//! | `merge` | merges the records of several processes | [`merge::merge`] |
//! | `timeline` | per-second statistics of a run | [`timeline::Interval`] |
//! | `thresholds` | whether a run meets its rate and its limits | [`thresholds::Thresholds`] |
//! | `disk` | the disk's fsync latency, and its count of flushes |
//! | `cost` | CPU time and memory of the server | [`cost::ProcessMonitor`] |
//! | `crash` | repeatedly kills a server, and verifies its data |
//! | `trial` | interest storms and failover, on alternating clusters | [`trial::run`] |
//! | `shares` | the busiest thread's share under each kind of load | [`shares::run`] |
//! | `server` | servers that can be started | [`server::RunningServer`] |
//! | `load` | the load engine | [`load::run`] |
//! | `wire` | sans-IO protocol clients | [`wire::Wire`] |
//! | `short_bytes` | compares short byte strings | |
//! | `sink` | fast servers for measuring the load generator itself | [`sink::Sink`] |
//! | `stamp` | the stamp in each payload: publisher, times, checksum | [`stamp::Stamp`] |
//! | `rng` | seeded random numbers | [`rng::Rng`] |
//! | `verification` | finds lost, duplicated and reordered messages | [`verification::Track`] |
//! | `latency` | latency histograms and their files | [`latency::Histograms`] |
//! | `micro` | instruction counts of the broker's sans-IO parts | [`micro::run`] |
//! | `atomic_file` | atomically written result files | `atomic_file::AtomicFile` |
//! | `text` | escapes text from a server | `text::printable` |
//! | `record` | results as JSON files | [`Record`], [`Comparison`] |
//! | `report` | results as Markdown and HTML | [`report::run`] |
//!
//! A run fails on performance only if the user sets a threshold. This package shares no code with
//! the broker, so a bug in the broker cannot mask a bug in the measurement.

mod atomic_file;
pub mod cli;
mod columns;
mod combined;
pub mod compare;
pub mod cost;
pub mod crash;
pub mod disk;
pub mod latency;
pub mod load;
mod machine;
pub mod merge;
pub mod micro;
pub mod record;
pub mod report;
pub mod rng;
pub mod run;
pub mod scaling;
pub mod scenario;
pub mod sequence_set;
pub mod server;
pub mod shares;
mod short_bytes;
pub mod sink;
pub mod stamp;
pub mod sweep;
mod temporary;
mod text;
pub mod thresholds;
pub mod timeline;
pub mod trial;
pub mod verification;
pub mod wire;

pub use record::{Comparison, Record};
pub use scenario::Scenario;
