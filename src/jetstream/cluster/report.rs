//! The data that the monitoring endpoints show about the meta group and about each replica. The
//! *catalog* is the meta group's replicated state. *Control path.*

use crate::api::{ApiCounts, Cluster};
use crate::config::{Retention, Storage};
use crate::json::Time;
use std::time::Duration;

/// One server's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct CatalogReport {
    /// The cluster's name, the meta leader, and all other servers.
    pub cluster: Cluster,
    /// The meta leader's peer id, or empty if there is none.
    pub leader_peer: String,
    /// All servers in the catalog, including this one.
    pub servers: Vec<ServerReport>,
    /// `None` until the server has founded or joined a cluster.
    pub group: Option<GroupReport>,
    /// The server is a voter in the meta group, the group has a leader, and all committed entries
    /// are applied.
    pub is_current: bool,
    /// A rescue (continuing the catalog without a majority) was requested and has not finished.
    pub is_rescuing: bool,
    /// Number of requests waiting on this server.
    pub pending_requests: usize,
    /// The account and name of each stream that is placed here but whose account is unavailable.
    pub unplaced_streams: Vec<(String, String)>,
    pub stranded_streams: Vec<StrandedReport>,
    /// Why the server cannot found or join a cluster, or any other problem that an operator must
    /// fix.
    pub alert: Option<String>,
    /// The absent servers that are delaying the founding of a cluster, although enough others are
    /// present.
    pub awaited_servers: Option<String>,
    /// Whether the server is only waiting for `awaited_servers`, and has no streams. A rollout may
    /// proceed to the next server.
    pub is_standing_by: bool,
    /// Whether a recent rescue continued the catalog from this server's copy, without a majority.
    pub was_rescued: bool,
    pub excluded_streams: Vec<ExcludedStreamReport>,
    /// On the meta leader: some of the streams that are waiting without a leader.
    pub leaderless_streams: Vec<LeaderlessReport>,
    /// The account and name of each stream whose local replica was recently found to have forked.
    pub forked_streams: Vec<(String, String)>,
    /// How long the disk has had pending work without progress. `None` unless that time is too long
    /// for an ordinary pause.
    pub disk_stuck_for: Option<std::time::Duration>,
    /// How the server's clock differs from the others, as text that follows the server's name in a
    /// message.
    pub clock_skew: Option<String>,
}

/// A stream whose files are on this server, but that the cluster does not run from those files.
#[derive(Clone, Debug, Default)]
pub struct ExcludedStreamReport {
    pub account: String,
    pub stream: String,
    /// The reason, and what an operator can do.
    pub reason: String,
    /// The cluster has the same stream, with at least the same messages.
    pub is_superseded: bool,
}

/// A stream that has no leader and cannot elect one.
#[derive(Clone, Debug)]
pub struct LeaderlessReport {
    pub account: String,
    pub stream: String,
    /// The reason for the stream's wait, as text that follows the stream's name in a message.
    pub reason: String,
}

/// A stream whose servers are all down.
#[derive(Clone, Debug)]
pub struct StrandedReport {
    pub account: String,
    pub stream: String,
    /// The names of its servers.
    pub servers: Vec<String>,
    /// Its first few subjects.
    pub subjects: Vec<String>,
    pub storage: Storage,
    pub retention: Retention,
    pub replicas: usize,
}

/// One page of the dead letter subjects of a cluster's consumers.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterSubjects {
    /// Pairs of account and subject.
    pub subjects: Vec<(String, String)>,
    /// The name of the catalog record at which the next page starts.
    pub next: Option<Box<[u8]>>,
}

/// An account's usage across the whole cluster.
#[derive(Clone, Copy, Debug)]
pub struct AccountUsage {
    /// `memory` and `storage` count the bytes of all replicas.
    pub memory: u64,
    pub storage: u64,
    pub requests: ApiCounts,
}

/// One server of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ServerReport {
    pub name: String,
    pub peer: String,
    pub is_up: bool,
}

/// One member's view of a Raft group.
#[derive(Clone, Debug, Default)]
pub struct GroupReport {
    /// `_meta_` for the catalog.
    pub name: String,
    /// The peer id of this server.
    pub peer: String,
    /// `LEADER`, `FOLLOWER` or `CANDIDATE`.
    pub state: &'static str,
    pub voters: usize,
    pub committed: u64,
    pub applied: u64,
    /// The member is not a voter yet, or is receiving a snapshot.
    pub is_catching_up: bool,
    /// The group is idle and runs no timers.
    pub is_quiescent: bool,
    /// The leader's peer id, or empty if there is none.
    pub leader: String,
    /// Set only on the leader.
    pub leader_since: Option<Time>,
    pub ever_had_leader: bool,
    pub term: u64,
    /// A peer id, or empty.
    pub voted_for: String,
    pub last_term: u64,
    pub last_index: u64,
    /// The index of the first cached entry. `bytes` is the size of the cache.
    pub first_index: u64,
    pub bytes: u64,
    /// All other members.
    pub peers: Vec<MemberReport>,
}

/// Another member of a group.
#[derive(Clone, Debug, Default)]
pub struct MemberReport {
    pub name: String,
    pub peer: String,
    pub is_voter: bool,
    /// Known only on the leader.
    pub last_replicated_index: u64,
    /// Time since the member's last Raft message.
    pub last_seen: Option<Duration>,
}

/// One stream that is placed on this server.
#[derive(Clone, Debug, Default)]
pub struct ReplicaReport {
    pub stream: String,
    /// The `num_replicas` of its configuration.
    pub replicas: usize,
    pub consumers: usize,
    /// This server handles requests for the stream and its consumers.
    pub is_leader: bool,
    pub cluster: Cluster,
    /// `None` for a stream that has always had a single replica.
    pub group: Option<GroupReport>,
    /// When the last complete scrub pass started, or else when the stream was created. `None` if
    /// the stream is not scrubbed.
    pub scrubbed_at: Option<Time>,

    /// Why the replica is not current, as the end of a sentence. If set, `/healthz` fails.
    pub alert: Option<String>,
}
