//! The catalog of an account's streams, and the decisions on the requests that read or change it.
//! *Control path.*
//!
//! One [`Decider`] checks these requests, on a standalone server and in a cluster. It sees the
//! catalog through [`CatalogView`], and returns a [`Decision`] for its caller to commit. A
//! standalone server commits to its `CatalogTable`, and a cluster to its meta group
//! (`coordinator`). See docs/decisions/0032.
//!
//! | file | what it does |
//! |---|---|
//! | `decider` | the checks of each request, in their order |
//! | `mode` | how these differ between a standalone server and a cluster |
//! | `bodies` | parses the bodies of requests |
//! | `claims` | the subjects that streams capture |
//! | `table` | the catalog of a standalone server |
//! | `placement` | the shard of each stream |
//!
//! Invariant: no request can make two streams capture the same message. Only a crash can cause that
//! (see [`ClaimStatus::Shared`]).

mod bodies;
mod claims;
mod decider;
mod mode;
mod placement;
mod table;

pub use bodies::{read, read_options};
pub use claims::Claims;
pub use decider::{CatalogView, Decider, Decision, NAMES_PAGE_SIZE, is_dry_run, success_response};
pub use mode::Mode;
pub use placement::StreamShards;
pub(crate) use placement::{Placement, StreamLocation};
pub use table::ClaimStatus;
pub(crate) use table::{CatalogTable, Usage};

use crate::config::StreamConfig;
use crate::config::channel::channel_of;
use crate::json::Time;
use crate::stream::UnloadedStream;
use std::collections::BTreeMap;
use trunkline_log::SavedState;

/// The catalog's record of a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub config: StreamConfig,
    pub created: Time,
}

impl Entry {
    /// Reads the entry from a log's states (the named values that it stores besides its messages).
    /// Returns `None` if they contain no readable configuration.
    pub fn read(states: &BTreeMap<Box<[u8]>, SavedState>) -> Option<Entry> {
        let (config, created) = UnloadedStream::config_in(states)?;
        Some(Entry { config, created })
    }
}

/// The bytes that a stream reserves. NATS Streaming channels reserve nothing, because their default
/// limits would reserve 102 GB.
pub fn reservation(config: &StreamConfig) -> u64 {
    if channel_of(config).is_some() {
        return 0;
    }
    StreamConfig::limit(config.max_bytes).unwrap_or(0)
}
