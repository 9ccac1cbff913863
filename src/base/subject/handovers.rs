//! System account subjects with which a stream's leader announces a leadership handover. The leader
//! subscribes to them, and nothing is ever published there. The subscription itself is the
//! announcement: it propagates to all shards in the cluster, and disappears with its server.

use crate::fnv::fnv_1a_64;
use std::time::Duration;

/// Has a subscriber while any stream is handing over leadership.
pub const IN_PROGRESS: &str = "$NRG.TL.handover";

/// Maximum time that clients wait for the next leader.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the prefix for `account`. For each subject whose messages must be held back during the
/// handover, the leader subscribes to that subject with this prefix.
pub fn prefix(account: &str) -> String {
    format!("{IN_PROGRESS}.{:x}.", fnv_1a_64(account.as_bytes()))
}
