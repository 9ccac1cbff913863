//! The vocabulary of JetStream in a cluster, which the hosts of streams (`host`) and the
//! `coordinator` of each server share.
//!
//! The *catalog* is a replicated log with one state for each stream and server. Each server has a
//! *coordinator*, which keeps its copy, and tells the hosts of the server which replicas to run.
//! The coordinator that leads the catalog decides about requests.
//!
//! | file | what it does |
//! |---|---|
//! | `assignment` | what the catalog says about one stream |
//! | `messages` | what coordinators and hosts say to each other |
//! | `subjects` | where they say it, in the system account |
//! | `stepdown` | whom a leader hands over to |
//! | `report` | what the monitor shows |
//! | `replica_report` | a replica as requests and the monitor show it |
//! | `detach` | makes a replica the stream of a single server |
//!
//! Invariant: only a committed entry of the catalog deletes a stream.

mod assignment;
pub mod detach;
pub mod messages;
pub mod replica_report;
pub mod report;
pub mod stepdown;
pub mod subjects;

pub use assignment::{Assignment, LostEnd, Phase};
pub use messages::{FromCoordinator, ToCoordinator};
pub use subjects::PREFIX;

use crate::api::{Call, Handler};
use crate::config::Storage;
use std::time::Duration;

/// How often each server tells the others that it is there.
pub const BEAT_EVERY: Duration = Duration::from_millis(250);

/// The place of a kind of storage in a pair.
pub fn storage_index(storage: Storage) -> usize {
    usize::from(storage == Storage::File)
}

/// Whether the leader of a stream answers a request.
pub fn is_for_stream(call: &Call<'_>) -> bool {
    call.handler() == Handler::Host || call.is_stepdown()
}

/// Takes the place of the opening brace in the definition of a consumer that was deleted while its
/// stream was offline. The stream deletes the consumer when it is back.
pub const DELETED_MARK: &[u8] = br#"{"deleted":true,"#;
