//! A record on its way to the log.

use std::time::SystemTime;
use trunkline_base::ids::ShardId;
use trunkline_base::log::Record;

/// A record that waits to be written.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) when: SystemTime,
    /// The shard that has logged it; `None` for other threads.
    pub(super) shard: Option<ShardId>,
    pub(super) record: Record,
}
