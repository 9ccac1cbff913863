//! What the monitor learns of a cluster: of its catalog, and of each replica. *Control path.*

use crate::api::{ApiCounts, Cluster};
use crate::config::{Retention, Storage};
use crate::json::Time;
use std::time::Duration;

/// The cluster as the coordinator of one server sees it.
#[derive(Clone, Debug, Default)]
pub struct CatalogReport {
    /// The name of the cluster, the catalog's leader, and all other servers.
    pub cluster: Cluster,
    /// The peer id of the catalog's leader. Empty if there is none.
    pub leader_peer: String,
    /// All servers of the catalog, this one too.
    pub servers: Vec<ServerReport>,
    /// `None` until the server has founded or joined a cluster.
    pub group: Option<GroupReport>,
    /// The server votes in the catalog's group, which has a leader, and has applied what is
    /// committed.
    pub is_current: bool,
    /// A rescue was asked for, and is not over.
    pub is_rescuing: bool,
    /// Requests that wait here.
    pub pending_requests: usize,
    /// Streams, as account and name, that are placed here while their account is not available.
    pub unplaced: Vec<(String, String)>,
    pub stranded: Vec<StrandedReport>,
    /// Why the server cannot found or join a cluster, or what else an operator must mend.
    pub trouble: Option<String>,
    /// The servers without which no cluster is founded yet, although enough others are there.
    pub awaited: Option<String>,
    /// It only waits for those, and has no streams. A rollout may go on to the next server.
    pub is_standing_by: bool,
    /// The catalog has lately gone on from this server, without a majority.
    pub was_rescued: bool,
    pub left_out: Vec<LeftOutReport>,
    /// If this server leads the catalog: some of the streams that wait without a leader.
    pub waits: Vec<WaitReport>,
    /// The streams, as account and name, whose replica here has lately been found to have forked.
    pub forked: Vec<(String, String)>,
    /// How long the disk has had work and finished none, once that is too long for a pause.
    pub disk_stuck_for: Option<std::time::Duration>,
    /// How its clock differs from those of the others, as the rest of a sentence about the server.
    pub clock_skew: Option<String>,
}

/// A stream whose files are on this server, and that the cluster does not run from them.
#[derive(Clone, Debug, Default)]
pub struct LeftOutReport {
    pub account: String,
    pub stream: String,
    /// Why, and what an operator can do.
    pub why: String,
    /// The cluster has the same stream, with at least these messages.
    pub is_superseded: bool,
}

/// A stream that has no leader, and gets none by an election.
#[derive(Clone, Debug)]
pub struct WaitReport {
    pub account: String,
    pub stream: String,
    /// What it waits for, as the rest of a sentence.
    pub why: String,
}

/// A stream whose servers are all down.
#[derive(Clone, Debug)]
pub struct StrandedReport {
    pub account: String,
    pub stream: String,
    /// Their names.
    pub servers: Vec<String>,
    /// The first few.
    pub subjects: Vec<String>,
    pub storage: Storage,
    pub retention: Retention,
    pub replicas: usize,
}

/// Some of the subjects for dead letters that the consumers of a cluster have.
#[derive(Clone, Debug, Default)]
pub struct LetterSubjects {
    /// Each with its account before it.
    pub subjects: Vec<(String, String)>,
    /// The state of the catalog with which the next page begins.
    pub next: Option<Box<[u8]>>,
}

/// The usage of an account in the whole cluster.
#[derive(Clone, Copy, Debug)]
pub struct AccountUsage {
    /// The bytes of all replicas.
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
    /// It is no voter yet, or gets a copy.
    pub is_catching_up: bool,
    /// It has no timer, because nothing happens.
    pub is_quiescent: bool,
    /// The peer id of the leader. Empty if there is none.
    pub leader: String,
    /// Only on the leader.
    pub leader_since: Option<Time>,
    pub ever_had_leader: bool,
    pub term: u64,
    /// A peer id, or empty.
    pub voted_for: String,
    pub last_term: u64,
    pub last_index: u64,
    /// The entries in memory: the index of the first one, and their bytes.
    pub first_index: u64,
    pub bytes: u64,
    /// All members but this one.
    pub peers: Vec<MemberReport>,
}

/// Another member of a group.
#[derive(Clone, Debug, Default)]
pub struct MemberReport {
    pub name: String,
    pub peer: String,
    pub is_voter: bool,
    /// Only the leader knows it.
    pub last_replicated_index: u64,
    /// How long ago its last frame came.
    pub last_seen: Option<Duration>,
}

/// One stream that is placed on this server.
#[derive(Clone, Debug, Default)]
pub struct ReplicaReport {
    pub stream: String,
    /// The `num_replicas` of its configuration.
    pub replicas: usize,
    pub consumers: usize,
    /// This server answers for the stream and its consumers.
    pub is_leader: bool,
    pub cluster: Cluster,
    /// `None` for a stream that has always had one replica.
    pub group: Option<GroupReport>,
    /// Since when not all of its messages have been read: the last complete pass of the scrub began
    /// then, or the stream was created. `None` if it is not scrubbed.
    pub scrubbed_at: Option<Time>,

    /// Why the replica is not current, as the end of a sentence. `/healthz` fails then.
    pub trouble: Option<String>,
}
