//! The system account subjects on which the servers of a cluster communicate.
//!
//! Apart from those for heartbeats, they contain the cluster's id. So two clusters that are routed
//! together by mistake do not act on each other's frames.

use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::subject::REPLICATION_PREFIX;
use trunkline_consensus::Peer;

/// The common prefix of all these subjects.
pub const PREFIX: &str = REPLICATION_PREFIX;

pub const BEATS: &str = "$NRG.TL.beat";

/// Nothing is published to this subject. The subscription disappears with its server's links, which
/// lets the other servers detect the failure immediately.
pub fn presence(boot: u64) -> String {
    format!("{PREFIX}up.{boot:x}")
}

pub fn coordinator(cluster: u64, server: Peer) -> String {
    format!("{PREFIX}{cluster:x}.{:x}", server.0)
}

/// The subject for the frames of a stream's group.
pub fn replica(cluster: u64, server: Peer, stream: u64) -> String {
    format!("{PREFIX}{cluster:x}.{:x}.{stream:x}", server.0)
}

/// The subject for requests about a stream. Only its leader subscribes.
pub fn leader(cluster: u64, account: &str, stream: &str) -> String {
    format!(
        "{PREFIX}{cluster:x}.leader.{:x}.{stream}",
        fnv_1a_64(account.as_bytes())
    )
}
