//! JetStream in a cluster: which streams there are, and on which servers.
//!
//! The *catalog* is a replicated log with one state for each stream and server. Each server has a
//! *coordinator*, which keeps its copy, and tells the hosts of the server which replicas to run.
//! The coordinator that leads the catalog decides about requests.
//!
//! | file | what it does |
//! |---|---|
//! | `coordinator` | the part of each server: beats, founding, requests, orders for hosts |
//! | `catalog` | the committed states of the catalog |
//! | `assignment` | what the catalog says about one stream |
//! | `definitions` | what the catalog keeps of consumers |
//! | `placement` | chooses servers |
//! | `offers` | which copy of a stream is adopted, and when |
//! | `restart` | whether a group that has lost its majority can begin anew |
//! | `stepdown` | whom a leader hands over to |
//! | `messages` | what coordinators and hosts say to each other |
//! | `subjects` | where they say it, in the system account |
//! | `detach` | makes a replica the stream of a single server |
//! | `report` | what the monitor shows |
//!
//! Invariant: only a committed entry of the catalog deletes a stream.

mod assignment;
mod catalog;
mod coordinator;
mod definitions;
pub mod detach;
pub(crate) mod messages;
mod offers;
mod placement;
pub(crate) mod replica_report;
pub mod report;
mod restart;
pub(crate) mod stepdown;
pub(crate) mod subjects;

pub(crate) use assignment::{Assignment, Phase};
pub(crate) use catalog::place_of;
pub(crate) use coordinator::is_for_stream;
pub use coordinator::{Address, Coordinator, Network, Setup, Wire};
pub use messages::ToCoordinator;
pub use subjects::PREFIX;

use std::time::Duration;

/// How often each server tells the others that it is there.
pub(crate) const BEAT_EVERY: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests;
