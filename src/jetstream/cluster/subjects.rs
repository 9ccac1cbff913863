//! The subjects of the system account on which the servers of a cluster talk.
//!
//! All but those of beats have the id of the cluster. So two clusters that are routed together by
//! mistake do not act on each other's frames.

use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::subject::REPLICATION_PREFIX;
use trunkline_consensus::Peer;

/// All of them begin with this.
pub const PREFIX: &str = REPLICATION_PREFIX;

pub const BEATS: &str = "$NRG.TL.beat";

/// Nothing is sent here. The subscription ends with the links of its server, which is how the
/// others notice that at once.
pub fn presence(boot: u64) -> String {
    format!("{PREFIX}up.{boot:x}")
}

pub fn coordinator(cluster: u64, server: Peer) -> String {
    format!("{PREFIX}{cluster:x}.{:x}", server.0)
}

/// For the frames of a stream's group.
pub fn replica(cluster: u64, server: Peer, stream: u64) -> String {
    format!("{PREFIX}{cluster:x}.{:x}.{stream:x}", server.0)
}

/// For requests about a stream. Only its leader subscribes.
pub fn leader(cluster: u64, account: &str, stream: &str) -> String {
    format!(
        "{PREFIX}{cluster:x}.leader.{:x}.{stream}",
        fnv_1a_64(account.as_bytes())
    )
}
