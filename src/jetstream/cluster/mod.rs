//! Types for clustered JetStream that the stream hosts (`host`) and each server's `coordinator`
//! share.
//!
//! The *catalog* is the replicated log of the meta group, with one record per stream and one per
//! server. Each server has a *coordinator*, which maintains the server's copy of the catalog, and
//! instructs the server's hosts which replicas to run. A *host* runs an account's streams on one
//! shard. The meta leader's coordinator decides API requests.
//!
//! | file | what it does |
//! |---|---|
//! | `assignment` | the catalog's record of one stream |
//! | `messages` | the messages between coordinators and hosts |
//! | `subjects` | their subjects in the system account |
//! | `stepdown` | chooses a leader's successor |
//! | `report` | the reports for the monitor |
//! | `replica_report` | describes a replica for the API and the monitor |
//! | `detach` | converts a replica into a standalone server's stream |
//!
//! Invariant: only a committed catalog entry deletes a stream.

mod assignment;
pub mod detach;
pub mod messages;
pub mod replica_report;
pub mod report;
pub mod stepdown;
pub mod subjects;

pub use assignment::{Assignment, Phase, TailLoss};
pub use messages::{FromCoordinator, ToCoordinator};
pub use subjects::PREFIX;

use crate::api::{Call, Handler};
use crate::config::{Storage, StreamConfig};
use std::time::Duration;

/// Interval between a server's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The highest tier, which is the largest replica count (`REPLICAS_MAX` in `catalog/mode.rs`).
pub(crate) const TIER_MAX: usize = 5;

/// A stream's *tier*: its number of replicas.
#[inline]
pub(crate) fn tier_of(config: &StreamConfig) -> usize {
    usize::try_from(config.num_replicas).map_or(1, |replicas| replicas.clamp(1, TIER_MAX))
}

/// The index of a storage type in a `[memory, files]` pair.
pub fn storage_index(storage: Storage) -> usize {
    usize::from(storage == Storage::File)
}

/// Whether a request is handled by the stream's leader.
pub fn is_for_stream(call: &Call<'_>) -> bool {
    call.handler() == Handler::Host || call.is_stepdown()
}

/// Marks a consumer that was deleted while its stream was offline, by replacing the opening brace
/// of its JSON definition. When the stream comes back online, it deletes the consumer.
pub const DELETED_PREFIX: &[u8] = br#"{"deleted":true,"#;
