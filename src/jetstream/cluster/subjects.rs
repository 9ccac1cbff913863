//! The system account subjects on which the servers of a cluster communicate.
//!
//! Except for heartbeats and presence, the subjects contain the cluster's id. So two clusters that
//! are routed together by mistake do not act on each other's messages.

use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::subject::REPLICATION_PREFIX;
use trunkline_consensus::Peer;

/// The common prefix of all these subjects.
pub const PREFIX: &str = REPLICATION_PREFIX;

pub const HEARTBEATS: &str = "$NRG.TL.beat";

/// The subject to which a server subscribes to show that it is up. Nothing is published to it. The
/// subscription disappears with its server's links, which lets the other servers detect the failure
/// immediately.
pub fn presence(boot_id: u64) -> String {
    format!("{PREFIX}up.{boot_id:x}")
}

/// The subject for messages to a server's coordinator, which keeps that server in the cluster.
pub fn coordinator(cluster_id: u64, server: Peer) -> String {
    format!("{PREFIX}{cluster_id:x}.{:x}", server.0)
}

/// The subject on which `server` receives the Raft messages of a stream's group.
pub fn replica(cluster_id: u64, server: Peer, stream_number: u64) -> String {
    format!("{PREFIX}{cluster_id:x}.{:x}.{stream_number:x}", server.0)
}

/// The subject for requests about a stream. Only its leader subscribes.
pub fn leader(cluster_id: u64, account: &str, stream: &str) -> String {
    format!(
        "{PREFIX}{cluster_id:x}.leader.{:x}.{stream}",
        fnv_1a_64(account.as_bytes())
    )
}
