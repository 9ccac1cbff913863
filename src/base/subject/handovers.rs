//! The subjects of the system account by which the leader of a stream announces that it hands over.
//! It subscribes to them, and nothing is ever sent there. So all shards of the cluster learn of the
//! announcement, and it ends with its server.

use crate::fnv::fnv_1a_64;
use std::time::Duration;

/// This subject has a subscriber while any stream hands over.
pub const UNDER_WAY: &str = "$NRG.TL.handover";

/// Clients wait no longer for the next leader.
pub const WAIT_MAX: Duration = Duration::from_secs(2);

/// The tokens in front of each subject whose messages must wait.
pub fn prefix(account: &str) -> String {
    format!("{UNDER_WAY}.{:x}.", fnv_1a_64(account.as_bytes()))
}
