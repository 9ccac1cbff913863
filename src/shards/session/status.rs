//! Run-time server state that is not determined by the configuration. *Off the hot path.*

use trunkline_base::clock::WallClock;
use trunkline_base::sequence::Sequence;

/// The server state that every session of a shard can see.
#[derive(Clone, Debug, Default)]
pub struct ServerStatus {
    /// Converts to wall-clock time. In the simulator, which has no real clock, time begins in 1970.
    pub wall: WallClock,
    /// The source of sequence numbers for the server's events. All threads share it.
    pub events: Sequence,
    /// In lame duck mode, `INFO` tells clients to connect to another server.
    pub is_lame_duck: bool,
}
