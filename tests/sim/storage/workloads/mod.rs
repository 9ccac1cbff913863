//! What applications do in a run. Each workload is one `async` function:
//!
//! ```text
//! create its streams
//! while app.storm_begins().await {
//!     while app.acts().await { one random action }
//!     finish what it has begun, and compare its streams with each other
//! }
//! its last checks, while no other workload acts
//! ```
//!
//! The run checks each stream against the model after each round, so a workload has only the rules
//! that are its own. To add one:
//!
//! 1. Copy `republishing.rs`, and give its streams names and subjects that no other workload has.
//!    A stream that gets messages from another one needs `is_fed`.
//! 2. Add its `mod` line here, a variant before `Archive`, a place in `ALL` and an arm in `run`.
//! 3. Give it a variant in `mutant.rs`, and a line in `mutants.rs`.
//! 4. Add what it counts to `CASES`, so that the fixed seeds must meet it. Each seed is another run
//!    now, so search some hundred of them.

pub(super) mod archive;
mod backups;
mod buckets;
mod catalog;
mod copies;
mod dead_letters;
mod fill;
mod key_order;
pub(super) mod mqtt;
mod republishing;
mod streaming;
pub(super) mod streams;

use super::app::App;
use super::plan::Plan;
use super::rules::Checked;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Workload {
    Catalog,
    Buckets,
    KeyOrder,
    DeadLetters,
    Republishing,
    Copies,
    Streaming,
    Backups,
    Fill,
    Mqtt,
    Streams,
    Archive,
}

const _: () = assert!(Workload::ALL.len() == Workload::Archive as usize + 1);

impl Workload {
    /// In the order in which they end. The last ones let hours pass, or look at all streams.
    pub(super) const ALL: [Workload; 12] = [
        Workload::Catalog,
        Workload::Buckets,
        Workload::KeyOrder,
        Workload::DeadLetters,
        Workload::Republishing,
        Workload::Copies,
        Workload::Streaming,
        Workload::Backups,
        Workload::Fill,
        Workload::Mqtt,
        Workload::Streams,
        Workload::Archive,
    ];

    pub(super) async fn run(self, app: App) -> Checked {
        match self {
            Workload::Catalog => catalog::run(app).await,
            Workload::Buckets => buckets::run(app).await,
            Workload::KeyOrder => key_order::run(app).await,
            Workload::DeadLetters => dead_letters::run(app).await,
            Workload::Republishing => republishing::run(app).await,
            Workload::Copies => copies::run(app).await,
            Workload::Streaming => streaming::run(app).await,
            Workload::Backups => backups::run(app).await,
            Workload::Fill => fill::run(app).await,
            Workload::Mqtt => mqtt::run(app).await,
            Workload::Streams => streams::run(app).await,
            Workload::Archive => archive::run(app).await,
        }
    }

    /// The lines that it needs in the servers' configuration.
    pub(super) fn config(self, plan: &Plan, revision: usize) -> String {
        match self {
            Workload::Streaming => {
                format!("streaming {{ store: file, replicas: {} }}\n", plan.replicas)
            }
            Workload::Mqtt => plan.devices.config(plan, revision),
            _ => String::new(),
        }
    }

    /// Those with many cases of their own are in more runs.
    pub(super) fn weight(self) -> u32 {
        match self {
            Workload::Streams => 3,
            Workload::Mqtt => 2,
            _ => 1,
        }
    }
}
