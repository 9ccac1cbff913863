//! An entry in the log's queue.

use std::time::SystemTime;
use trunkline_base::ids::ShardId;
use trunkline_base::log::Record;

/// A record that is queued for writing.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) time: SystemTime,
    /// The shard that logged the record, or `None` for other threads.
    pub(super) shard: Option<ShardId>,
    pub(super) record: Record,
}
